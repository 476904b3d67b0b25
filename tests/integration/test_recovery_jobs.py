"""Real jobs under the recovery policy: all pipelines lost, an edited script, and a broken GPU."""

import json
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from bench import all_faults
from pipeline.checkpointing.directory import checkpoints, head_of
from tests.conftest import search, thorough
from tests.helpers.faulty_jobs import tiny_job
from tests.helpers.heturun_jobs import HETURUN, ROOT, clean_environment, heturun, program
from tests.helpers.local_hosts import local_hosts
from tests.integration.test_elastic_launcher import needs_mpi


@thorough
@pytest.mark.forkable
def test_a_job_resumes_without_pipelines_and_keeps_out_an_edited_script(tmp_path: Path) -> None:
    script = ["train.py", "--epochs", "8", "--workers", "0", "--checkpoint-every", "3s"]
    with all_faults.DigitsJob(tmp_path, stages=1, script=script) as job:
        job.wait_until(lambda: list(tmp_path.glob("checkpoints/step-*[0-9]")), within_s=all_faults.LIMIT_S)
        job.kill(0)
        job.kill(1)
        job.says(r"(?s)the job starts again from .*\(1 of 20 restarts\).*resumed from")
        job.trains_on(0, 1)
        job.edit("tanh", "relu")
        job.kill(0)
        job.says("pipeline 0 stays out: .*train.py changed .* results differ")
        assert job.final_accuracy() > 0.9
    assert job.text().count("train.py changed") == 1


@search
@pytest.mark.forkable
@pytest.mark.timeout(1800)
def test_two_hosts_reach_the_accuracy_of_an_undisturbed_job_through_all_faults(tmp_path: Path) -> None:
    undisturbed = all_faults.run(tmp_path / "undisturbed", disturbed=False)
    assert all_faults.run(tmp_path / "disturbed", disturbed=True) >= undisturbed - all_faults.TOLERANCE > 0.9


@thorough
@pytest.mark.forkable(transformers=True)
@pytest.mark.parametrize("front_end", ["loop", "trainer"])
def test_a_restarted_loop_or_trainer_resumes_until_its_script_is_edited(tmp_path: Path, front_end: str) -> None:
    shutil.copy(ROOT / "tests/helpers/scripts/edited_loop.py", tmp_path / "train.py")
    script = [sys.executable, "train.py", front_end, "--placement", "2x1"]
    done = heturun("-w", "2", "--launcher", "local", "--max-restarts", "3", *script, cwd=tmp_path)
    output = done.stdout + done.stderr
    assert done.returncode == 2, output
    assert "train.py changed since the job's start, and the model's results differ" in output
    assert (tmp_path / "epochs").read_text().split() == ["1", "2"], output
    assert ("(frozen) where the job has" in output) == (front_end == "loop")


@thorough
def test_a_job_whose_gpu_is_broken_from_the_start_gives_up_after_three_attempts(tmp_path: Path) -> None:
    script = [*program("sys.exit('CUDA error: uncorrectable ECC error encountered')"), "--checkpoint", "ck"]
    done = heturun("-w", "1", "--max-restarts", "9", *script, cwd=tmp_path)
    assert done.returncode == 1 and done.stderr.count("the job starts again") == 2, done.stderr
    assert re.match("heturun: gave up, since 3 attempts .*ECC", done.stderr.splitlines()[-1])


@thorough
def test_a_kernels_assertion_ends_the_job_with_a_remedy(tmp_path: Path) -> None:
    done = heturun("-w", "2", *program("raise RuntimeError('CUDA error: device-side assert triggered')"), cwd=tmp_path)
    assert done.returncode == 1, done.stderr
    assert re.match("heturun: .*a token id or a label that is out of range", done.stderr.splitlines()[-1])


FAILING_VALIDATION = """
import heturun, torch
class Fails:
    def on_evaluate(self, *args, **_):
        raise KeyError("label")
data = torch.ones(32, 4), torch.zeros(32).long()
model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 2))
heturun.fit(model, data, val=data, callbacks=[Fails()], batch_size=8, epochs=3, no_plots=True)
"""


@thorough
@pytest.mark.forkable
@pytest.mark.parametrize(
    ("launcher_flags", "flags"),
    [("-w 2", "2x1"), ("-w 2", "1x2 --preduce"), ("-w 2 --replan", "2x1"), ("-w 1 --replan", "1x1")],
)
def test_a_validation_that_always_fails_ends_the_job(tmp_path: Path, launcher_flags: str, flags: str) -> None:
    (tmp_path / "train.py").write_text(FAILING_VALIDATION)
    command = f"--max-restarts 20 {launcher_flags} python3 train.py --placement {flags} --checkpoint ck --resume"
    done = heturun(*command.split(), cwd=tmp_path)
    assert done.returncode == 1 and re.search("gave up, since 3 attempts .*KeyError", done.stderr), done.stderr
    assert (tmp_path / "ck/journal.txt").read_text().count(" start ") == 3


NIGHT = """
import os, time, heturun, torch
class Night:
    def on_log(self, args, state, control, **_):
        time.sleep(0.05)
        with open("steps", "a") as file:
            print(state.global_step, file=file)
        while state.global_step == 22 and not os.path.exists("disk/ck/step-00000020"):
            time.sleep(0.05)
        if state.global_step == 25 and not os.path.exists("crashed"):
            open("crashed", "w").close()
            os.rename("disk", "unmounted")
            os.kill(os.getpid(), 9)
        if state.global_step == 43 and not os.path.exists("orphaned"):
            open("orphaned", "w").close()
            time.sleep(3)
torch.manual_seed(0)
data = torch.randn(80, 6), torch.arange(80) % 3
heturun.fit(torch.nn.Linear(6, 3), data, batch_size=8, epochs=6, disp_batches=1, callbacks=[Night()])
"""


@thorough
@pytest.mark.parametrize("launcher", ["local", pytest.param("mpi", marks=needs_mpi)])
def test_a_job_waits_for_its_disk_saves_without_its_launcher_and_keeps_one_journal(
    tmp_path: Path, launcher: str
) -> None:
    (tmp_path / "train.py").write_text(NIGHT)
    command = ["-w", "1", "--launcher", launcher, "--max-restarts", "1", sys.executable, "train.py"]
    command += ["--checkpoint", "disk/ck", "--resume", "--no-plots"]
    log = tmp_path / "log"
    with log.open("w") as file:
        first = subprocess.Popen([*HETURUN, *command], cwd=tmp_path, stdout=file, stderr=file, env=clean_environment())
    try:
        wait_for(lambda: "cannot see disk/ck/step-00000020" in log.read_text(), first, log)
        shutil.rmtree(tmp_path / "disk", ignore_errors=True)
        (tmp_path / "unmounted").rename(tmp_path / "disk")
        wait_for((tmp_path / "orphaned").exists, first, log)
    finally:
        first.kill()
        first.wait()
    done = heturun(*command, cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    steps = [int(step) for step in (tmp_path / "steps").read_text().split()]
    assert steps == [*range(1, 26), *range(21, 61)]
    topics = [line.split()[2] for line in (tmp_path / "disk/ck/journal.txt").read_text().splitlines()]
    assert [topic for topic in topics if topic in ("command", "restart", "wait", "resume", "end")] == [
        "command", "restart", "wait", "resume", "command", "resume", "end",
    ]  # fmt: skip
    assert json.loads((tmp_path / "out/summary.json").read_text())["totals"]["samples"] == 480


STOPS_ITSELF = """
import os, signal, heturun, torch
class Stop:
    def on_log(self, args, state, control, **_):
        if state.global_step == 3:
            os.kill(os.getpid(), signal.SIGTERM)
torch.manual_seed(int(open("seed").read()))
data = torch.randn(80, 6), torch.arange(80) % 3
model = torch.nn.Sequential(torch.nn.Linear(6, 6), torch.nn.Linear(6, 3))
heturun.fit(model, data, batch_size=8, epochs=1000, disp_batches=1, callbacks=[Stop()])
"""


@thorough
def test_a_stopped_job_that_is_repeated_on_other_data_is_refused_and_not_retried(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(STOPS_ITSELF)
    command = "-w 2 --max-restarts 1 python3 train.py --placement 2x1 --checkpoint ck --resume --no-plots"
    (tmp_path / "seed").write_text("0")
    assert heturun(*command.split(), cwd=tmp_path).returncode == 143
    saved = checkpoints(tmp_path / "ck")
    (tmp_path / "seed").write_text("1")
    done = heturun(*command.split(), cwd=tmp_path)
    assert done.returncode == 2 and "was trained on other data" in done.stderr, done.stderr
    assert "tried again" not in done.stderr and checkpoints(tmp_path / "ck") == saved


@thorough
@pytest.mark.parametrize("sync", ["preduce", "hetpipe"])
def test_an_elastic_job_saves_without_its_launcher(tmp_path: Path, sync: str) -> None:
    saves = {"checkpoint": str(tmp_path / "ck"), "checkpoint_every": "1h"}
    with tiny_job(tmp_path, pipelines=2, sync=sync, epoch_s=250.0, **saves) as job:
        job.wait_for_updates(20, within_s=200)
        assert checkpoints(tmp_path / "ck") == []
        job.process.kill()
        deadline = time.monotonic() + 90
        while job.processes():
            assert time.monotonic() < deadline, job.processes()
            time.sleep(0.2)
    (saved,) = checkpoints(tmp_path / "ck")
    assert head_of(saved).step >= 20


def wait_for(condition: Callable[[], bool], launcher: subprocess.Popen[bytes], log: Path) -> None:
    deadline = time.monotonic() + 300
    while not condition():
        assert launcher.poll() is None and time.monotonic() < deadline, log.read_text()
        time.sleep(0.05)


THREE_GPUS = """
import os, time
from tests.simulated_gpu import Machine
Machine(gpus=3, patience_s=200).install()
import heturun, torch
from torch import nn

class Layer(nn.Linear):
    def forward(self, x):
        time.sleep(0.01 * len(x))
        if x.device.index == 1 and os.path.exists("broken"):
            raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
        return super().forward(x)

torch.manual_seed(0)
data = torch.randn(80000, 8), torch.arange(80000) % 8
heturun.fit(nn.Sequential(Layer(8, 8), Layer(8, 8)), data, batch_size=8, microbatches=2, epochs=1, disp_batches=2)
"""


@thorough
def test_replan_leaves_out_a_broken_gpu_and_uses_the_rest_of_its_pipeline(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(THREE_GPUS)
    script = ["train.py", "--placement", "2+1", "--device", "cuda", "--preduce", "--backend", "gloo"]
    with local_hosts(tmp_path, script) as hosts:
        launcher = hosts.start("home", "-w", "3", "--replan", *hosts.script)
        launcher.wait_for(r"(?s)(samples/s, .*?){4}")
        (tmp_path / "broken").touch()
        launcher.wait_for(r"(?s)device localhost:gpu1 is excluded for 600 s.*; layout (1x2|2x1) (.*?samples/s, ){2}")
    assert "relaunch 3" not in launcher.text()
