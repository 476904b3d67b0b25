"""The commands that the launcher gives its workers under --trainer, and for a script that imports heturun late."""

import sys

import pytest

from heturun.commands import join
from heturun.commands.run import main, planned
from pipeline.errors import UserError

ENTRY = "-m heturun.trainer"


@pytest.fixture(autouse=True)
def in_a_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("HETURUN_ARGS", raising=False)
    (tmp_path / "sft.py").write_text("from transformers import Trainer\nfrom options import parser\nTrainer()\n")
    (tmp_path / "options.py").write_text("parser.add_argument('--wait')\n")


def plan_of(line):
    _, plan = planned(["-w", "2", *line.split()])
    return plan


@pytest.mark.parametrize(
    ("typed", "started"),
    [
        ("python3 sft.py --wait 3", f"python3 {ENTRY} sft.py --wait 3"),
        ("-- python3 -W ignore -u sft.py", f"python3 -W ignore -u {ENTRY} sft.py"),
        ("python3 -m only.on_the_hosts", f"python3 {ENTRY} -m only.on_the_hosts"),
        ("python3 -um sft", f"python3 -u {ENTRY} -m sft"),
        ("env A=1 python3.11 sft.py", f"env A=1 python3.11 {ENTRY} sft.py"),
        ("trl sft --name python", f"{sys.executable} {ENTRY} --executable trl sft --name python"),
        (f"python3 {ENTRY} sft.py", f"python3 {ENTRY} sft.py"),
    ],
)
def test_the_program_runs_behind_the_entry_and_gets_only_its_own_flags(typed, started):
    plan = plan_of(f"--trainer {typed} --placement 2x1 --replan")
    assert " ".join(plan.command) == started
    assert plan.env["HETURUN_ARGS"] == "--placement 2x1"
    assert plan.placement.depths == (2,)


def test_placement_auto_without_a_profile_is_one_pipeline_through_all_workers():
    _, plan = planned(["-w", "3", "--trainer", "python3", "sft.py", "--placement", "auto"])
    assert plan.placement.depths == (3,)
    assert "one pipeline across all 3 devices" in " ".join(plan.notes)


def test_without_the_option_a_stock_program_is_started_as_typed():
    assert plan_of("python3 sft.py --timeout 3").command == ("python3", "sft.py", "--timeout", "3")


def test_a_host_that_joins_runs_the_same_command():
    options = join.parser().parse_args(["w0:7000", "--key-file", "job.key", "--trainer"])
    config = join._config(options, ["python3", "sft.py", "--local-sgd"])
    assert tuple(config.command) == plan_of("--trainer python3 sft.py").command
    assert config.env["HETURUN_ARGS"] == "--local-sgd"


@pytest.mark.parametrize(("scheduler", "python"), [("slurm", sys.executable), ("k8s", "python3")])
def test_a_scheduler_gets_the_entry_and_leaves_the_programs_checkpoint_flag_alone(scheduler, python, capsys):
    assert main(f"-w 2 --trainer --print {scheduler} tune --checkpoint gpt2 --placement 2x1".split()) == 0
    printed = capsys.readouterr().out
    assert f" {python} {ENTRY} --executable tune --checkpoint gpt2" in printed
    assert "--resume" not in printed


@pytest.mark.parametrize(
    ("typed", "message"),
    [
        ("torchrun sft.py", "its own launcher"),
        ("accelerate launch sft.py", "its own launcher"),
        ("python3 -m torch.distributed.run sft.py", "its own launcher"),
        ("python3 -c pass", "needs a script or module"),
        ("--launcher threads python3 sft.py", "--trainer needs one per worker"),
    ],
)
def test_a_command_that_cannot_be_adapted_is_refused(typed, message):
    with pytest.raises(UserError, match=message):
        plan_of(f"--trainer {typed}")


@pytest.mark.parametrize(
    ("source", "is_late"),
    [
        ("from heturun import Trainer\nTrainer(args=parse())", False),
        ("import sys\nsys.path.append('..')\nfrom heturun import Trainer\nTrainer()", False),
        ("args = parse()\nfrom heturun import Trainer\nTrainer()", True),
        ("import transformers\ntransformers.TrainingArguments()\nimport heturun\nheturun.fit()", True),
        ("print()\nimport heturun\nheturun.fit()", False),
    ],
)
def test_heturun_is_imported_first_only_for_a_script_that_needs_it(tmp_path, source, is_late):
    (tmp_path / "my.py").write_text(source)
    assert ("heturun.preload" in plan_of("python3 my.py").command) == is_late
