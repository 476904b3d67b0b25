"""When the launcher of --replan asks a worker for the job's directory, and what it makes of the answer."""

import os
import sys
from pathlib import Path

import psutil
import pytest

from heturun.commands.run import planned
from heturun.replan import naming
from heturun.replan.host import state as host_state
from heturun.replan.host.state import StateDirectory
from heturun.replan.host.stored_job import StoredJob, record_beside, write_record
from heturun.replan.naming import ask_for_directory, shows_directory
from heturun.replan.saved_work import StartRefused
from pipeline.core.named_directory import NamedDirectory
from tests.helpers.heturun_jobs import ROOT
from tests.helpers.local_hosts import wait_until, write_snapshot

BOTH = "--checkpoint ck --resume"
RECIPE = "from heturun.recipes import parse_resnet\nsettings = parse_resnet(sys.argv[1:])\n"
NAMES = """
import os, types
from pipeline.core.named_directory import name_checkpoint
config = types.SimpleNamespace(checkpoint=f"rank-{os.environ['RANK']}-of-{os.environ['WORLD_SIZE']}", resume="")
name_checkpoint(config, evaluates=False)
"""


@pytest.fixture(autouse=True)
def _site(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("MASTER_PORT", raising=False)
    monkeypatch.setattr(host_state, "state_roots", lambda environment: [tmp_path / "state"])


def plan_of(source, flags="", launcher="-w 2"):
    Path("my.py").write_text(source)
    return planned([*launcher.split(), "--replan", sys.executable, "my.py", "--placement", "1x2", *flags.split()])[1]


@pytest.mark.parametrize(
    ("source", "flags", "shows"),
    [
        ("heturun.fit(model, data)", "", True),
        ("heturun.fit(model, data, checkpoint='ck', resume=True, argv=rest)", "", True),
        ("heturun.fit(model, data, checkpoint=args.out, argv=rest)", BOTH, True),
        ("heturun.fit(model, data, checkpoint=args.out)", "--resume", False),
        ("heturun.fit(model, data, resume=args.again)", "--checkpoint ck", False),
        ("heturun.fit(model, data, **options)", "", False),
        ("heturun.fit(model, data, argv=[*rest, '--checkpoint', path])", "", False),
        ("heturun.fit(model, data, checkpoint=path, argv=[])", BOTH, False),
        ("parser.add_argument('--checkpoint')\nheturun.fit(checkpoint=args.checkpoint + seed, argv=rest)", BOTH, False),
        ("heturun.Trainer(model, args).train()", "--output_dir out", False),
        ("heturun.fit(model, data) if fits else heturun.Trainer(model, args).train()", "", False),
        (RECIPE, "", True),
        (f"{RECIPE}settings = replace(settings, checkpoint=path)", "", False),
        ("train_in_a_library()", "", False),
        ("train_in_a_library()", BOTH, True),
    ],
)
def test_a_worker_is_asked_unless_the_text_decides(source, flags, shows):
    assert shows_directory(plan_of(f"import heturun\n{source}", flags)) == shows


@pytest.mark.parametrize("script", ["train_resnet.py", "train_bert.py"])
def test_the_built_in_scripts_start_only_once(script):
    assert shows_directory(planned(["-w", "1", "--replan", "python3", str(ROOT / script), "--placement", "1x1"])[1])


def test_a_launcher_without_workers_runs_no_script():
    plan = plan_of("open('ran', 'w')", launcher="-w 0 --listen 7000 --key-file job.key")
    assert ask_for_directory(plan, pytest.fail, afresh=False) is None
    assert not Path("ran").exists()


@pytest.mark.integration
@pytest.mark.parametrize(("launcher", "name"), [("-w 2", "rank-0-of-2"), ("-w 2 --env MASTER_PORT=1", "rank-0-of-1")])
def test_the_worker_is_rank_0_of_the_layout_unless_the_script_may_wait_for_other_ranks(launcher, name):
    named = ask_for_directory(plan_of(NAMES, launcher=launcher), print, afresh=False)
    assert named == NamedDirectory(os.path.abspath(name), resumes=True)


@pytest.mark.integration
def test_nothing_of_the_command_runs_on_after_the_answer(monkeypatch):
    monkeypatch.setattr(naming, "GRACE_S", 0.1)
    child = "import subprocess, threading\nchild = subprocess.Popen(['sleep', '100'])\n"
    child += "open('pid', 'w').write(str(child.pid))\nthreading.Thread(target=child.wait).start()\n"
    assert ask_for_directory(plan_of(child + NAMES), print, afresh=False).resumes

    def has_ended():
        try:
            return psutil.Process(int(Path("pid").read_text())).status() == psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return True

    wait_until(has_ended, 30)


@pytest.mark.integration
def test_a_script_that_fails_is_left_to_the_workers_unless_saved_work_may_depend_on_its_answer(capsys):
    plan = plan_of("raise OSError('the data is not mounted')")
    notes = []
    assert ask_for_directory(plan, notes.append, afresh=False) is None
    assert notes[-1].startswith("warning: the script exited with status 1")

    state = StateDirectory(bytes(32), None, warn=pytest.fail)
    state.store(StoredJob(run="aaaa", directory="/runs/a"))
    write_snapshot(state.path, 5)
    state.close(finished=False)
    with pytest.raises(StartRefused, match="--start-afresh"):
        ask_for_directory(plan, notes.append, afresh=False)
    assert "the data is not mounted" in capsys.readouterr().err
    assert ask_for_directory(plan, notes.append, afresh=True) is None


@pytest.mark.integration
def test_a_script_that_fails_does_not_continue_the_key_files_job_from_another_host(tmp_path):
    plan = plan_of("raise OSError('the data is not mounted')")
    key_file = tmp_path / "job.key"
    assert ask_for_directory(plan, print, afresh=False, key_file=key_file) is None
    write_record(record_beside(key_file), StoredJob(run="aaaa", directory="/runs/a", host="other"), "0" * 64)
    with pytest.raises(StartRefused, match="an unfinished job; fix the error above"):
        ask_for_directory(plan, print, afresh=False, key_file=key_file)
