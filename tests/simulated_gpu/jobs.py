"""Running train_resnet.py and train_bert.py, unchanged and with a tiny model, or gpu_fit.py on the simulated GPU."""

import atexit
import contextlib
import faulthandler
import importlib
import json
import os
import pickle
import runpy
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.helpers.heturun_jobs import HETURUN, clean_environment
from tests.simulated_gpu.faults import ROOT, Counters, counters
from tests.simulated_gpu.fork_server import skip_reports
from tests.simulated_gpu.machine import DEFAULT, Machine
from tests.simulated_gpu.processes import launch
from tests.simulated_gpu.support import require_support

_DATA = Path(__file__).with_name("small_data.py")
_BERT = {
    "hidden_size": 16,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "intermediate_size": 32,
    "vocab_size": 64,
    "max_position_embeddings": 16,
    "hidden_dropout_prob": 0.0,
    "attention_probs_dropout_prob": 0.0,
}
_SMALL = {
    "resnet": ("--dataset", f"{_DATA}:images", "--model", "resnet8", "--image-size", "8", "--learning-rate", "0.01"),
    "bert": ("--dataset", f"{_DATA}:tokens", "--bert-config", json.dumps(_BERT), "--sequence-length", "16"),
    "fit": (),
}
_MODULES = {"resnet": "train_resnet", "bert": "train_bert", "fit": "tests.helpers.scripts.gpu_fit"}
_DEVICES = {  # of even and of odd stages; a layout merges neighbouring stages on the same devices
    "gpu": ("gpu({rank})", "gpu({rank})"),
    "shared": ("gpu(0, shared=True)", "gpu(1, shared=True)"),
    "mixed": ("gpu(0, shared=True)", "cpu({rank})"),
    "cpu": ("cpu({rank})", "cpu({rank})"),
}
_DUMP_S = 3.0  # for the processes of a job that hangs to print their stacks


@dataclass(frozen=True)
class JobResult:
    """The outcome of a training job.
    Attributes:
        status: 0, the first failed rank's or heturun's exit status, or None if the job hung.
        events: the lines of --metrics. ranks: the counters of each process that ended by itself.
    """

    status: int | None
    output: str
    events: list[dict]
    ranks: list[Counters]

    @property
    def losses(self) -> list[float]:
        """The training loss of every --disp-batches batches (by default, of each)."""
        return [event["loss"] for event in self.events if event["event"] == "window"]

    @property
    def validation_losses(self) -> list[float]:
        return [event["loss"] for event in self.events if event["event"] == "validation"]

    @property
    def waits(self) -> Counter[str]:
        """Host waits of all ranks, by "file:line reason"."""
        return sum((rank.waits for rank in self.ranks), Counter())

    @property
    def pcie(self) -> Counter[str]:
        """Bytes over PCIe of all ranks, by "file:line H2D|D2H pinned|pageable compute|side"."""
        return sum((rank.pcie for rank in self.ranks), Counter())

    @property
    def faults(self) -> list[str]:
        return sorted({fault for rank in self.ranks for fault in rank.faults})

    def check(self) -> JobResult:
        """Assert that the job succeeded and left no fault."""
        assert self.status == 0 and not self.faults, "\n".join([f"status {self.status}", self.output, *self.faults])
        return self


def workers(shape: str) -> int:
    stages, pipelines = map(int, shape.split("x"))
    return stages * pipelines


def arguments(folder: Path, script: str, shape: str, devices: str | None, flags: Sequence[str]) -> list[str]:
    """The flags of a tiny job that writes into `folder`, where its layout file is put. Later flags win."""
    folder.mkdir(parents=True, exist_ok=True)
    placement = shape
    if devices is not None:
        stages, pipelines = map(int, shape.split("x"))
        rows = [
            ", ".join(_DEVICES[devices][stage % 2].format(rank=stages * each + stage) for each in range(pipelines))
            for stage in range(stages)
        ]
        placement = str(folder / "layout.py")
        Path(placement).write_text(f"from pipeline.placement import cpu, gpu\nmy_device = [[{'], ['.join(rows)}]]\n")
    outputs = ("--out", str(folder), "--runs", str(folder), "--metrics", str(folder / "metrics.jsonl"))
    length = ("--epochs", "1", "--batch-size", "8", "--disp-batches", "1", "--timeout", "60")
    return ["--placement", placement, *outputs, *length, *_SMALL[script], *map(str, flags)]


def read_events(folder: Path) -> list[dict]:
    path = folder / "metrics.jsonl"
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


def train(
    folder: Path,
    shape: str,
    *flags: str,
    script: str = "resnet",
    devices: str | None = "gpu",
    machine: Machine | None = DEFAULT,
    env: Mapping[str, str] | None = None,
    timeout_s: float = 150.0,
) -> JobResult:
    """Train for one epoch of 64 samples in batches of 8, with forked ranks that meet as under torchrun.

    Args:
        folder: for this job's files alone. shape: "2x3" is 2 stages x 3 pipelines. script: "resnet", "bert" or "fit".
        devices: "gpu" (one each), "shared" (two GPUs for all), "mixed" (one GPU, and CPUs for odd stages), "cpu",
            or None to pass the shape as --placement.
        machine: None runs without the simulated GPU, as do devices="cpu".
    """
    (result,) = train_in_turn(
        {folder: flags}, shape, script=script, devices=devices, machine=machine, env=env, timeout_s=timeout_s
    )
    return result


def train_in_turn(
    flags_by_folder: Mapping[Path, Sequence[str]],
    shape: str,
    *,
    script: str,
    devices: str | None,
    machine: Machine | None = DEFAULT,
    env: Mapping[str, str] | None = None,
    timeout_s: float,
) -> list[JobResult]:
    """Make several runs of `train` on the ranks of one launch. Only the events of their results differ."""
    outcomes = launch(
        workers(shape),
        _run_main,
        script,
        *(arguments(folder, script, shape, devices, flags) for folder, flags in flags_by_folder.items()),
        machine=None if devices == "cpu" else machine,
        env=env,
        timeout_s=timeout_s,
        stop_on_failure=True,
        preload=(_MODULES[script], *(("pipeline.zoo.bert",) if script == "bert" else ())),
    )
    statuses = [outcome.status for outcome in outcomes]
    status = next(filter(None, statuses), None if None in statuses else 0)
    output = "".join(f"[{rank}] {line}\n" for rank, each in enumerate(outcomes) for line in each.output.splitlines())
    ranks = [outcome.counters for outcome in outcomes]
    return [JobResult(status, output, read_events(folder), ranks) for folder in flags_by_folder]


def _run_main(script: str, *runs: list[str]) -> None:
    for flags in runs:
        sys.argv = [f"train_{script}.py", *flags]
        importlib.import_module(_MODULES[script]).main()


def wrap_script(folder: Path, script: Path, machine: Machine | None = DEFAULT, timeout_s: float = 600.0) -> Path:
    """Write a script into `folder` that runs `script` on the simulated GPU (`machine` None: on real devices).

    Each of its processes leaves its counters in `folder`, and prints its stacks if it still runs after `timeout_s`.
    """
    if machine is not None:
        require_support()
    wrapper = folder / script.name
    wrapper.write_text(
        f"import sys\nsys.path[:0] = {[str(ROOT)]!r}\n"
        "from tests.simulated_gpu.jobs import Machine, run_script\n"
        f"run_script({str(script)!r}, {machine!r}, {str(folder)!r}, {time.time() + timeout_s})\n"
    )
    return wrapper


def run_script(script: str, machine: Machine | None, folder: str, deadline: float) -> None:
    """The body of the script that `wrap_script` writes."""
    faulthandler.enable()
    faulthandler.dump_traceback_later(max(deadline - time.time(), 0.1))
    if machine is not None:
        machine.install()
        atexit.register(lambda: Path(folder, f"{os.getpid()}.counters").write_bytes(pickle.dumps(counters)))
    skip_reports()
    runpy.run_path(script, run_name="__main__")


def read_result(folder: Path, status: int | None, output: str) -> JobResult:
    """The result of a job whose script `wrap_script` wrote."""
    ranks = [pickle.loads(path.read_bytes()) for path in sorted(folder.glob("*.counters"))]
    return JobResult(status, output, read_events(folder), ranks)


def run_command(command: Sequence[str], log: Path, env: Mapping[str, str], timeout_s: float) -> tuple[int | None, str]:
    """The exit status (None if it had to be stopped) and the output of a command, which also goes to `log`."""
    with log.open("w") as output:
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
        process = subprocess.Popen(command, cwd=ROOT, env=clean_environment(**env), start_new_session=True, **streams)
    try:
        status = process.wait(timeout_s)
    except subprocess.TimeoutExpired:
        status = None
    finally:
        for number in (signal.SIGTERM, signal.SIGKILL):
            if process.poll() is None:
                os.killpg(process.pid, number)
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(15)
    return status, log.read_text(errors="replace")


def train_with_heturun(
    folder: Path,
    shape: str,
    *flags: str,
    launcher: Sequence[str] = ("--launcher", "local"),
    script: str = "resnet",
    devices: str | None = "gpu",
    machine: Machine | None = DEFAULT,
    env: Mapping[str, str] | None = None,
    timeout_s: float = 200.0,
) -> JobResult:
    """Like `train`, but through heturun with the options `launcher`. Every process imports torch, so it is slow."""
    given = arguments(folder, script, shape, devices, flags)
    wrapper = wrap_script(
        folder, ROOT / f"{_MODULES[script].replace('.', '/')}.py", None if devices == "cpu" else machine, timeout_s
    )
    command = [*HETURUN, "-w", str(workers(shape)), *launcher, sys.executable, str(wrapper), *given]
    return read_result(folder, *run_command(command, folder / "output.txt", env or {}, timeout_s + _DUMP_S))
