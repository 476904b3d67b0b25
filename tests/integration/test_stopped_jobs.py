"""Real jobs that stop and continue: after a closed terminal or pipe, an upgrade, or a launcher without their work."""

import fcntl
import json
import os
import pty
import re
import shutil
import signal
import subprocess
import termios
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from pipeline.checkpointing import dcp
from pipeline.checkpointing.directory import head_of, is_recovery
from pipeline.checkpointing.job_link import read_link
from pipeline.cluster.version_check import version_string
from tests.conftest import thorough
from tests.helpers.local_hosts import (
    LIMIT_S,
    RESUMED,
    STOPPED,
    Command,
    LocalHosts,
    local_hosts,
    snapshot_steps,
    wait_until,
)
from tests.helpers.scripts import replan_script, without_unpickling
from tests.helpers.scripts.replan_script import FAST, FEWER_STEPS, GLOBAL_BATCH, plain_weights
from tests.releases.stopped_jobs import copy_part, stopped_job

pytestmark = pytest.mark.forkable
TRAINS = r"Batch \["
TRAINS_WITH_GUEST = r"(?s)joined; layout .*Batch \["


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[LocalHosts]:
    script = [replan_script.__file__, "--batch-size", str(GLOBAL_BATCH), "--microbatches", "6"]
    script += ["--export", "weights.safetensors"]
    with local_hosts(tmp_path, script, TERM="xterm", **{FAST: str(tmp_path / "fast")}) as hosts:
        yield hosts


@pytest.fixture
def short_job(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten a job that needs no relaunch to repay. Its sleep alone lasts for 40 s on one worker."""
    monkeypatch.setenv(FEWER_STEPS, "70")


def stop(launcher: Command) -> int:
    """Pre-empt a launcher, and return the step that it has saved."""
    launcher.process.terminate()
    launcher.ends_with(128 + signal.SIGTERM)
    return int(launcher.wait_for(STOPPED)[1])


def finish_like_a_plain_loop(hosts: LocalHosts, launcher: Command) -> None:
    (hosts.folder / "fast").touch()
    launcher.ends_with(0)
    torch.testing.assert_close(load_file(hosts.folder / "weights.safetensors"), plain_weights(), rtol=0, atol=1e-5)


def test_a_job_with_checkpoints_saves_when_its_terminal_closes(hosts: LocalHosts) -> None:
    def take_terminal() -> None:
        signal.signal(signal.SIGHUP, signal.SIG_DFL)  # the tests may run under nohup
        fcntl.ioctl(0, termios.TIOCSCTTY, 0)

    window, terminal = pty.openpty()
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), terminal)
    arguments = ["-w", "1", *hosts.script, "--checkpoint", "saved"]
    launcher = hosts.start("home", *arguments, start_new_session=True, preexec_fn=take_terminal, **streams)
    os.close(terminal)
    with open(window, "rb") as screen:
        assert any(b"Batch [2]" in line for line in screen)
    assert launcher.process.wait(LIMIT_S) == 128 + signal.SIGHUP
    assert 2 <= dcp.read_values(dcp.latest(hosts.folder / "saved"))["updates"] < replan_script.STEPS


@thorough
def test_two_hosts_with_one_home_directory_continue_after_a_closed_pipe_and_end_on_ctrl_c(hosts: LocalHosts) -> None:
    first = hosts.launcher("home", stdout=subprocess.PIPE)
    first.wait_for("hosts can join")
    guest = hosts.join("home")
    with first.process.stdout as pipe:
        assert any(b"resumed from" in line for line in pipe)
        assert any(b"Batch [" in line for line in pipe)
    first.ends_with(128 + signal.SIGPIPE, "ended by SIGPIPE")
    guest.wait_for("lost the launcher; waiting")
    steps = [max(re.findall(r"step-(\d+)", str(list(state.glob("*/*"))))) for state in hosts.states("home")]
    assert steps == [steps[0]] * 2

    second = hosts.launcher("home")
    assert int(second.wait_for(RESUMED)[1]) == int(steps[0])
    second.wait_for(TRAINS)
    second.end()
    guest.ends_with(1, "the job has ended early")

    finish_like_a_plain_loop(hosts, hosts.launcher("home"))
    assert hosts.states("home") == []


@thorough
@pytest.mark.usefixtures("short_job")
def test_the_remedy_of_a_refused_host_continues_its_job(hosts: LocalHosts) -> None:
    first = hosts.launcher("guest")
    first.wait_for(TRAINS)
    step = stop(first)
    (hosts.folder / "job.key.unfinished").unlink()  # only the key is copied to the new machine

    unaware = hosts.launcher("new")
    unaware.wait_for("starts at step 0")
    refused = hosts.join("guest")
    refused.ends_with(2, f"it has step {step} of the unfinished job")
    unaware.wait_for(TRAINS)
    stop(unaware)

    remedy = refused.wait_for("`heturun (.*?)`")[1]
    hosts.start("new", *remedy.split()).ends_with(0, "deleted job")
    hosts.join("guest").wait_for("waiting")
    launcher = hosts.launcher("new")
    assert launcher.wait_for(r"adopted the job (\S+)")[1] == first.wait_for(r"job (\S+) is new")[1]
    assert int(launcher.wait_for(RESUMED)[1]) == step
    finish_like_a_plain_loop(hosts, launcher)


@thorough
def test_a_job_that_has_resumed_an_old_snapshot_moves_on_to_that_of_a_late_host(hosts: LocalHosts) -> None:
    first = hosts.launcher("guest")
    first.wait_for(TRAINS)
    old_step = stop(first)
    shutil.copytree(hosts.folder / "guest", hosts.folder / "stale")
    (hosts.folder / "fast").touch()
    second = hosts.launcher("guest")
    second.wait_for(r"Batch \[150\]")
    (hosts.folder / "fast").unlink()
    late_step = stop(second)

    launcher = hosts.launcher("stale")
    assert int(launcher.wait_for(RESUMED)[1]) == old_step
    hosts.join("guest")
    assert int(launcher.wait_for(f"(?s){RESUMED}.*{RESUMED}")[2]) == late_step
    finish_like_a_plain_loop(hosts, launcher)


@thorough
@pytest.mark.usefixtures("short_job")
def test_a_requeue_on_an_empty_machine_resumes_the_shared_checkpoint_without_waiting(hosts: LocalHosts) -> None:
    hosts.script += ["--checkpoint", "saved", "--resume"]
    first = hosts.launcher("first")
    first.wait_for(TRAINS)
    step = stop(first)
    second = hosts.launcher("second", "--wait-for-hosts", "0")
    assert int(second.wait_for(r"Batch \[(\d+)\]")[1]) == step + 1
    finish_like_a_plain_loop(hosts, second)


def same_command(hosts: LocalHosts, *flags: str) -> Command:
    """Start the README's command, which has no key file."""
    flags = ("--checkpoint", "saved", "--resume", "--snapshot-every", "1s", *flags)
    return hosts.start("home", "--max-restarts", "20", "-w", "2", "--replan", *hosts.script, *flags)


@thorough
@pytest.mark.usefixtures("short_job")
def test_the_same_command_continues_from_its_snapshot_and_deletes_it_only_at_the_end(hosts: LocalHosts) -> None:
    first = same_command(hosts, "--placement", "2x1")
    first.wait_for(TRAINS)
    saved_step = stop(first)
    assert "to continue" not in first.text() and hosts.states("home")

    second = same_command(hosts, "--placement", "2x1")
    assert int(second.wait_for(r"Batch \[(\d+)\]")[1]) == saved_step + 1
    second.wait_for(rf"Batch \[{saved_step + 9}\]")
    second.switch_off()
    (state,) = hosts.states("home")
    assert (state / "job.key").read_text().strip() not in (hosts.folder / "saved/replan-job.json").read_text()

    third = same_command(hosts, "--placement", "2x1")
    assert int(third.wait_for(RESUMED)[1]) > saved_step
    finish_like_a_plain_loop(hosts, third)
    assert "heturun: relaunch" not in third.text()
    assert hosts.states("home") == [] and not (hosts.folder / "saved/replan-job.json").exists()


@thorough
@pytest.mark.usefixtures("short_job")
def test_the_same_command_keeps_the_shares_of_a_slow_replica(hosts: LocalHosts) -> None:
    flags = ("--placement", "1x2", "--hetero", "slow:pipeline=1,factor=3", "--replan-after", "2")
    first = same_command(hosts, *flags)
    shares = first.wait_for(r"(?s)relaunch 1: [^\n]*(layout [^;]*);.*Batch \[")[1]
    stop(first)
    second = same_command(hosts, *flags)
    assert second.wait_for(r"starting with (layout [^;]*);")[1] == shares
    second.wait_for(TRAINS)


@thorough
@pytest.mark.usefixtures("short_job")
def test_an_edited_script_resumes_the_snapshot_of_a_planned_layout(hosts: LocalHosts) -> None:
    script = Path(shutil.copy(replan_script.__file__, hosts.folder))
    hosts.script[1] = str(script)
    flags = ("--placement", "1x2", "--hetero", "slow:pipeline=1,factor=3", "--replan-after", "2")
    first = same_command(hosts, *flags)
    first.wait_for(r"(?s)relaunch 1: .*Batch \[")
    saved_step = stop(first)

    script.write_text(script.read_text().replace(".tanh()", ".relu()"))
    (hosts.folder / "fast").touch()
    second = same_command(hosts, *flags)
    second.wait_for(rf"(?s)own layout, since [^\n]*results differ.*resumed from [^\n]* after {saved_step} updates")
    second.ends_with(0)
    assert hosts.states("home") == []


def killed_after_a_snapshot(hosts: LocalHosts, launcher: Command) -> int:
    """Switch off a job once a snapshot is newer than its recovery checkpoint, and return that snapshot's step."""
    saved = hosts.folder / "saved"

    def has_newer_snapshot() -> bool:
        link = read_link(saved)
        if link is None or not is_recovery(saved / link.checkpoint):
            return False
        return link.step > head_of(saved / link.checkpoint).step

    wait_until(has_newer_snapshot)
    launcher.switch_off()
    return read_link(saved).step


@thorough
@pytest.mark.usefixtures("short_job")
def test_a_refused_command_changes_nothing_and_changed_options_continue_the_snapshot(
    hosts: LocalHosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    step = killed_after_a_snapshot(hosts, same_command(hosts, "--placement", "1x1"))
    (state,) = hosts.states("home")
    record = json.loads((state / "job.json").read_text())

    with monkeypatch.context() as patch:  # as after an edit of the script, so the command is the same
        patch.setenv(replan_script.OTHER_WIDTH, "16")
        refused = same_command(hosts, "--placement", "1x1")
        refused.ends_with(2, "--start-afresh")
    refused.wait_for(r"(?s)16.*snapshots of step \d+ are kept")
    after = json.loads((state / "job.json").read_text())
    assert (after["reference"], after["description"]) == (record["reference"], record["description"])

    other = same_command(hosts, "--placement", "2x1", "--timeout", "600", "--pipeline", "gpipe")
    assert int(other.wait_for(RESUMED)[1]) >= step
    other.wait_for(r"--pipeline gpipe \(was ")
    finish_like_a_plain_loop(hosts, other)


@thorough
@pytest.mark.usefixtures("short_job")
def test_a_run_may_be_shortened_to_its_snapshot_and_keeps_that_as_a_checkpoint(hosts: LocalHosts) -> None:
    step = killed_after_a_snapshot(hosts, same_command(hosts, "--placement", "1x1"))
    too_short = same_command(hosts, "--placement", "1x1", "--max-steps", "1")
    too_short.ends_with(2, "are kept")
    assert "--max-steps 1 (was not given) would have no effect" in too_short.text()
    kept_step = too_short.wait_for(r"snapshots of step (\d+)")[1]
    shorter = same_command(hosts, "--placement", "1x1", "--max-steps", kept_step)
    shorter.ends_with(0)
    resumed = int(shorter.wait_for(RESUMED)[1])
    assert dcp.read_values(dcp.latest(hosts.folder / "saved"))["updates"] == resumed >= step


@thorough
@pytest.mark.usefixtures("short_job")
def test_a_job_with_a_key_file_resumes_with_other_options_and_refuses_a_host_with_the_old(hosts: LocalHosts) -> None:
    hosts.script += ["--checkpoint", "saved", "--resume"]
    first = hosts.launcher("home")
    first.wait_for(TRAINS)
    step = stop(first)

    hosts.script += ["--recompute"]
    hosts.script[hosts.script.index("saved")] = "another"
    hosts.launcher("home").ends_with(2, "belongs to an unfinished job")
    hosts.script[hosts.script.index("another")] = "saved"
    second = hosts.launcher("home")
    assert int(second.wait_for(r"Batch \[(\d+)\]")[1]) == step + 1
    hosts.script.remove("--recompute")
    hosts.join("guest").ends_with(2, "--recompute")
    finish_like_a_plain_loop(hosts, second)


@thorough
@pytest.mark.usefixtures("short_job")
def test_a_job_follows_its_moved_directory_and_a_new_key_file_and_no_other_command_takes_it(hosts: LocalHosts) -> None:
    step = killed_after_a_snapshot(hosts, same_command(hosts, "--placement", "1x1"))
    (hosts.folder / "saved").rename(hosts.folder / "moved")
    script = hosts.script
    hosts.script = [*script, "--checkpoint", "moved", "--resume"]
    journal = (hosts.folder / "moved/journal.txt").read_text()
    hosts.start("home", "-w", "1", *hosts.script).ends_with(2, "add --replan")
    assert (hosts.folder / "moved/journal.txt").read_text() == journal
    hosts.start("home", "export", "moved", "exported").wait_for(r"warning: .*snapshots of step \d+")

    with_key = hosts.launcher("home")
    assert int(with_key.wait_for(RESUMED)[1]) >= step
    with_key.wait_for(TRAINS)
    first_stop = stop(with_key)
    hosts.script = [*script, "--checkpoint", "another"]
    hosts.launcher("home").ends_with(2, f"snapshots of step {first_stop}")

    hosts.script = [*script, "--checkpoint", "moved", "--resume"]
    again = hosts.launcher("home")
    again.wait_for(rf"Batch \[{first_stop + 3}\]")
    stop(again)
    hosts.script.append(f"moved/step-{first_stop:08d}")
    rolled_back = hosts.launcher("home")
    assert int(rolled_back.wait_for(r"Batch \[(\d+)\]")[1]) == first_stop + 1
    finish_like_a_plain_loop(hosts, rolled_back)


@thorough
@pytest.mark.usefixtures("short_job")
def test_a_computed_directory_continues_under_another_tmpdir_and_no_other_experiment_takes_it(
    hosts: LocalHosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = hosts.folder / "computes.py"
    source = Path(replan_script.__file__).read_text()
    script.write_text(source.replace("epochs=1,", 'epochs=1, checkpoint=os.environ["RUN"], resume=True,'))
    hosts.script[1:2] = [str(script), "--snapshot-every", "1s"]
    monkeypatch.setenv("RUN", "saved")
    step = killed_after_a_snapshot(hosts, hosts.start("home", "-w", "1", "--replan", *hosts.script))
    (state,) = hosts.states("home")
    record = (state / "job.json").read_text()

    monkeypatch.setenv("RUN", "another")
    shutil.copy(state / "job.key", hosts.folder)
    hosts.launcher("home").ends_with(2, "one key file per experiment")
    assert (state / "job.json").read_text() == record

    monkeypatch.setenv("RUN", "saved")
    second = hosts.start("other", "-w", "1", "--replan", *hosts.script)
    assert int(second.wait_for(RESUMED)[1]) >= step
    finish_like_a_plain_loop(hosts, second)
    assert "is new" not in second.text()
    assert hosts.states("home") == hosts.states("other") == []


NUMBERED_RUNS = """
import itertools, os
if os.path.exists("outage"):
    os.remove("outage")
    raise ConnectionError("the server did not answer")
run = os.environ.get("RUN") or next(f"run{n}" for n in itertools.count() if not os.path.exists(f"run{n}"))
os.makedirs(run, exist_ok="RUN" in os.environ)
open("pid", "w").write(str(os.getpid()))
"""


@thorough
@pytest.mark.usefixtures("short_job")
def test_a_script_that_numbers_its_directory_runs_once_and_the_link_follows_its_relaunch(
    hosts: LocalHosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = hosts.folder / "numbers.d/train.py"
    script.parent.mkdir()
    source = NUMBERED_RUNS + Path(replan_script.__file__).read_text()
    script.write_text(source.replace("epochs=1,", 'epochs=1, checkpoint=run, resume="RUN" in os.environ,'))
    hosts.script[1:2] = [str(script), "--snapshot-every", "1s"]
    first = hosts.start("home", "-w", "1", "--replan", *hosts.script)
    wait_until(lambda: read_link(hosts.folder / "run0"))
    assert [run.name for run in hosts.folder.glob("run[0-9]")] == ["run0"]
    assert " is new" in (hosts.folder / "run0/journal.txt").read_text()

    os.kill(int((hosts.folder / "pid").read_text()), signal.SIGKILL)
    (hosts.folder / "saved").symlink_to("run1")
    step = killed_after_a_snapshot(hosts, first)

    monkeypatch.setenv("RUN", "run1")
    (hosts.folder / "outage").touch()
    second = hosts.start("home", "-w", "1", "--replan", "--max-restarts", "1", *hosts.script)
    assert int(second.wait_for(RESUMED)[1]) >= step
    finish_like_a_plain_loop(hosts, second)
    assert "the server did not answer" in second.text()
    assert hosts.states("home") == []


@thorough
@pytest.mark.usefixtures("short_job")
def test_the_advised_start_afresh_sets_a_recovery_checkpoint_aside_and_trains_from_the_start(hosts: LocalHosts) -> None:
    hosts.script += ["--checkpoint", "saved", "--snapshot-every", "1s"]
    killed_after_a_snapshot(hosts, hosts.start("home", "-w", "1", "--replan", *hosts.script))
    (recovery,) = (hosts.folder / "saved").glob("step-*")
    journal = (hosts.folder / "saved/journal.txt").read_text()
    hosts.start("home", "-w", "1", "--replan", *hosts.script).ends_with(2, "--start-afresh")
    assert (hosts.folder / "saved/journal.txt").read_text() == journal

    afresh = hosts.start("home", "-w", "1", "--replan", "--start-afresh", *hosts.script)
    assert afresh.wait_for(r"Batch \[(\d+)\]")[1] == "1"
    finish_like_a_plain_loop(hosts, afresh)
    assert recovery.with_name(f"abandoned-{recovery.name}").is_dir()
    assert hosts.states("home") == []


SLOW_TRAINER = """
import os, time, heturun, torch, transformers
class Model(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x) - labels).square().mean()}
class Steps(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        print(f"step {state.global_step} is done", flush=True)
        time.sleep(0.05)
torch.manual_seed(0)
rows = [{"x": x, "labels": x[:1]} for x in torch.randn(64, 4)]
args = transformers.TrainingArguments(os.environ["RUN"], max_steps=9999, save_strategy="no", use_cpu=True)
args.learning_rate = float(os.environ.get("RATE", 0.001))
trainer = heturun.Trainer(Model(4, 1), args, train_dataset=rows, callbacks=[Steps])
if "EVALUATES" in os.environ:
    trainer.evaluate(rows)
trainer.train()
"""


@thorough
@pytest.mark.forkable(transformers=True)
def test_a_trainers_key_file_continues_only_in_its_output_dir_and_a_start_without_it_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "train.py").write_text(SLOW_TRAINER)
    with local_hosts(tmp_path, ["train.py"]) as hosts:
        monkeypatch.setenv("RUN", "first")
        first = hosts.launcher("home")
        first.wait_for("step 5 is done")
        first.process.terminate()
        first.ends_with(128 + signal.SIGTERM)
        step = int(first.wait_for(r"last snapshot: step (\d+)")[1])
        shutil.rmtree(tmp_path / f"first/checkpoint-{step}")

        with monkeypatch.context() as patch:
            patch.setenv("RUN", "second")
            patch.setenv("EVALUATES", "1")
            hosts.launcher("home").ends_with(2, f"belong to output_dir {tmp_path.resolve()}/first")

        without_key = hosts.start("home", "-w", "1", "--replan", *hosts.script)
        without_key.ends_with(2, f"--key-file {tmp_path.resolve()}/job.key")
        assert int(hosts.launcher("home").wait_for(r"step (\d+) is done")[1]) == step + 1


@thorough
@pytest.mark.forkable(transformers=True)
def test_a_trainers_empty_output_dir_stays_empty_and_only_the_same_script_continues_its_snapshots(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "train.py").write_text(SLOW_TRAINER)
    # "out" is also heturun's default for the journal.
    with local_hosts(tmp_path, ["train.py"], RUN="out", HETURUN_ARGS="--snapshot-every 1s") as hosts:
        first = hosts.start("home", "-w", "1", "--replan", *hosts.script)
        wait_until(lambda: len(set(snapshot_steps(tmp_path / "home/heturun"))) > 1)
        first.switch_off()
        step = max(snapshot_steps(tmp_path / "home/heturun"))
        assert list((tmp_path / "out").iterdir()) == []

        with monkeypatch.context() as patch:
            patch.setenv("RATE", "0.5")
            other = hosts.start("home", "-w", "1", "--replan", *hosts.script)
            other.ends_with(2, "--start-afresh")
        assert "learning_rate" in other.text().splitlines()[-1]

        same = hosts.start("home", "-w", "1", "--replan", *hosts.script)
        assert int(same.wait_for(r"step (\d+) is done")[1]) == step + 1


@thorough
@pytest.mark.usefixtures("short_job")
def test_a_repeated_roll_back_continues_its_own_snapshots_below_the_newest_checkpoint(hosts: LocalHosts) -> None:
    first = same_command(hosts, "--placement", "1x1", "--checkpoint-every", "4", "--keep", "9")
    first.wait_for(r"Batch \[18\]")
    stop(first)
    link = hosts.folder / "saved/replan-job.json"
    first_run = json.loads(link.read_text())["run"]

    flags = ("--placement", "1x1", "--resume", "saved/step-00000004")
    rolled_back = same_command(hosts, *flags)
    wait_until(lambda: json.loads(link.read_text())["run"] != first_run)
    step = killed_after_a_snapshot(hosts, rolled_back)

    repeated = same_command(hosts, *flags)
    assert int(repeated.wait_for(RESUMED)[1]) >= step > 4
    finish_like_a_plain_loop(hosts, repeated)
    assert hosts.states("home") == []


@thorough
def test_a_host_joins_a_job_that_another_version_has_begun(hosts: LocalHosts) -> None:
    first = hosts.launcher("first")
    first.wait_for(TRAINS)
    stop(first)
    (state,) = hosts.states("first")
    for record in (state / "job.json", hosts.folder / "job.key.unfinished"):
        assert version_string() in record.read_text()
        record.write_text(record.read_text().replace(version_string(), "0.0.1"))

    launcher = hosts.launcher("first", "-w", "2")
    launcher.wait_for(TRAINS)
    hosts.join("guest").wait_for("joined the job")
    finish_like_a_plain_loop(hosts, launcher)


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    disk = tmp_path / "small"
    disk.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m", "none", disk], capture_output=True).returncode:
        pytest.skip("needs the right to mount a file system")
    yield disk
    subprocess.run(["umount", "--lazy", disk], check=True)


@thorough
def test_a_host_whose_disk_fills_up_stays_in_the_job(small_disk: Path, hosts: LocalHosts) -> None:
    launcher = hosts.launcher("first")
    launcher.wait_for("hosts can join")
    guest = hosts.join(small_disk.name)
    launcher.wait_for(TRAINS_WITH_GUEST)
    with suppress(OSError):
        (small_disk / "filler").write_bytes(bytes(8 << 20))
    stop(launcher)

    # A new attempt changes the job's record, which the guest cannot write.
    launcher = hosts.launcher("first")
    launcher.wait_for("is unused until it can write to disk again: the disk is full")
    guest.wait_for("job.json: cannot be written: the disk is full")
    finish_like_a_plain_loop(hosts, launcher)
    guest.ends_with(0, "the job has finished")


@thorough(except_cases=["fit"])
@pytest.mark.forkable(transformers=True)
@pytest.mark.parametrize("kind", ["fit", "trainer"])
def test_a_job_that_release_7a7ab9a0_has_stopped_continues_at_its_step(kind: str, tmp_path: Path) -> None:
    from tests.releases import lora_script

    with stopped_job(kind, tmp_path) as job:
        # TMP stands in for /tmp: that release kept its state there, and this one only looks there.
        variables = {"TMP": str(job.state.parent), "HETURUN_ARGS": "--placement 2x1 --microbatches 2"}
        with local_hosts(tmp_path, [without_unpickling.__file__, lora_script.__file__, kind], **variables) as hosts:
            hosts.launcher("home", "-w", "2").ends_with(0)
    steps = [int(step) for step in (tmp_path / "steps.txt").read_text().split()]
    assert steps[0] in (job.step, job.step + 1)  # a validation that the signal has prevented comes first
    adapter = load_file(tmp_path / "tuned/adapter_model.safetensors")
    torch.testing.assert_close(adapter, lora_script.plain_adapter(kind), rtol=0, atol=1e-5)
    assert not job.state.exists()


@thorough
@pytest.mark.forkable(transformers=True)
@pytest.mark.parametrize("kind", ["fit", "trainer"])
@pytest.mark.parametrize(
    ("release", "options"),
    [("7a7ab9a0", ()), ("7ddd3acf", ("--relay",)), ("adca23ca", ("--relay",))],
    ids=["0.2.0", "0.3.0", "0.7.0"],
)
def test_two_hosts_continue_a_release_s_job_from_their_parts_and_no_worker_unpickles(
    release: str, options: tuple[str, ...], kind: str, tmp_path: Path
) -> None:
    from tests.releases import lora_script

    script = [without_unpickling.__file__, lora_script.__file__, kind]
    flags = "--placement 2x1 --microbatches 2"
    with stopped_job(kind, tmp_path, release) as job, local_hosts(tmp_path, script, HETURUN_ARGS=flags) as hosts:
        for part, disk in enumerate(("guest", "home")):
            copy_part(job.state, part, tmp_path / disk / "heturun" / job.state.name)
        shutil.rmtree(job.state)
        launcher = hosts.launcher("home", "-w", "2", *options)
        launcher.wait_for("have no complete snapshot")
        hosts.join("guest")
        launcher.ends_with(0)
    assert int((tmp_path / "steps.txt").read_text().split()[0]) in (job.step, job.step + 1)
    adapter = load_file(tmp_path / "tuned/adapter_model.safetensors")
    torch.testing.assert_close(adapter, lora_script.plain_adapter(kind), rtol=0, atol=1e-5)


@thorough
@pytest.mark.forkable(transformers=True)
def test_a_guest_s_old_invitation_continues_the_job_that_release_0_4_0_stopped(tmp_path: Path) -> None:
    from tests.releases import lora_script

    script = [str(shutil.copy(lora_script.__file__, tmp_path)), "fit"]
    flags = "--placement 2x1 --microbatches 2"
    with stopped_job("fit", tmp_path, "4f0b6f8c") as job, local_hosts(tmp_path, script, HETURUN_ARGS=flags) as hosts:
        for part, disk in enumerate(("guest", "home")):
            copy_part(job.state, part, tmp_path / disk / "heturun" / job.state.name)
        shutil.rmtree(job.state)
        # The stored port may be anybody's by now.
        invitation, ports = re.subn(r"(127\.0\.0\.1:|listen/)\d+", rf"\g<1>{hosts.port}", job.key_file.read_text())
        assert ports == 2
        job.key_file.write_text(invitation)
        shutil.copy(job.key_file, tmp_path / "sent.invite")
        launcher = hosts.start("home", "-w", "2", "--invite", "job.key", *hosts.script)
        launcher.wait_for("have no complete snapshot")
        hosts.start("guest", "join", "sent.invite", "--", *hosts.script)
        launcher.ends_with(0)
    assert int((tmp_path / "steps.txt").read_text().split()[0]) in (job.step, job.step + 1)
    adapter = load_file(tmp_path / "tuned/adapter_model.safetensors")
    torch.testing.assert_close(adapter, lora_script.plain_adapter("fit"), rtol=0, atol=1e-5)
