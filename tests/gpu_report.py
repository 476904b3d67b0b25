"""`make test-gpu`: run the jobs of gpu_jobs.py on this machine's GPUs, then bench/gpu.py, and write one report.

Each job goes through heturun with TF32 off and a time limit, at which its processes print their stacks. The first
losses of a job that does not depend on timing must be within 1e-3 of the same job's on CPUs. Jobs with more workers
than there are GPUs share two of them, and so do not use NCCL; with one GPU, every other stage runs on CPUs.
"""

from __future__ import annotations

import argparse
import platform
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import torch

from tests.helpers.gpu_jobs import JOBS, GpuJob, difference, problem_of
from tests.simulated_gpu import JobResult, Machine, train_with_heturun
from tests.simulated_gpu.faults import ROOT
from tests.simulated_gpu.jobs import run_command, workers

TOLERANCE = 1e-3
FIRST_LOSSES = 3  # later ones drift apart, as rounding differences grow
BENCHMARK_LIMIT_S = 1800.0
NO_TF32 = ("--tf32", "off")
NO_GPU = "make test-gpu: torch finds no CUDA device here, so nothing was run (`heturun doctor` checks the driver)"


@dataclass(frozen=True)
class Verdict:
    """How one job went; `problem` is None if it passed."""

    job: GpuJob
    problem: str | None
    note: str
    seconds: float
    output: str


class Runner:
    """Runs jobs through heturun, on real GPUs or, given a `machine`, on simulated ones."""

    def __init__(self, gpus: int, limit_s: float, machine: Machine | None) -> None:
        self._gpus, self._limit_s, self._machine = gpus, limit_s, machine
        self._cpu_runs: dict[tuple[str, str, str], JobResult] = {}

    def judge(self, job: GpuJob, folder: Path) -> Verdict:
        if self._gpus == 1:
            job = replace(job, devices="mixed")
        elif workers(job.shape) > self._gpus and job.devices == "gpu":
            job = replace(job, devices="shared")
        began = time.monotonic()
        results = job.run(self._train, folder / "gpu")
        seconds, output = time.monotonic() - began, "".join(result.output for result in results)
        problem, note = problem_of(results), "losses are finite"
        if problem is None and job.repeatable:
            if job.reference_key not in self._cpu_runs:
                self._cpu_runs[job.reference_key] = job.run_on_cpu(self._train, folder / "cpu")
            cpu = self._cpu_runs[job.reference_key]
            if problem := problem_of([cpu]):
                return Verdict(job, f"the run on CPUs failed: {problem}", "", seconds, cpu.output)
            problem, note = compare_losses(job, results, cpu)
        return Verdict(job, problem, note, seconds, output)

    def _train(self, folder: Path, shape: str, *flags: str, **options) -> JobResult:
        flags = (*flags, "--timeout", str(2 * self._limit_s))  # so that a hang lasts until the stacks are printed
        return train_with_heturun(
            folder, shape, *flags, *NO_TF32, machine=self._machine, timeout_s=self._limit_s, **options
        )


def compare_losses(job: GpuJob, results: list[JobResult], cpu: JobResult) -> tuple[str | None, str]:
    """The problem, if any, and a note. After a resume, the first loss of the second part is compared too."""
    found, expected = [loss for result in results for loss in job.losses(result)], job.losses(cpu)
    count = len(results[0].losses) + 1 if job.resumes else FIRST_LOSSES
    distance, tolerance = difference(found[:count], expected[:count]), max(job.tolerance, TOLERANCE)
    if distance > tolerance:
        return f"first losses {found[:count]}, on CPUs {expected[:count]}: more than {tolerance:g} apart", ""
    return None, f"first losses within {distance:.1e} of the CPU's"


def describe_machine(simulated: bool) -> Iterator[str]:
    if simulated:
        yield "SIMULATED GPUs: nothing in this report ran on hardware."
    yield f"{platform.platform()}, Python {platform.python_version()}"
    yield f"torch {torch.__version__}, CUDA {torch.version.cuda}"
    if not simulated:
        yield f"cuDNN {torch.backends.cudnn.version()}, NCCL {torch.cuda.nccl.version()}"
    commands = [["git", "describe", "--always", "--dirty"]]
    if not simulated:
        commands.append(["nvidia-smi", "--query-gpu=index,name,driver_version,memory.total", "--format=csv"])
        commands.append(["nvidia-smi", "topo", "-m"])
    for command in commands:
        if shutil.which(command[0]):
            said = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60)
            yield f"$ {' '.join(command)}\n{(said.stdout or said.stderr).rstrip()}"


def render(machine: str, verdicts: Sequence[Verdict], total: int, benchmark: str) -> str:
    """The report, in Markdown."""
    failed = [verdict for verdict in verdicts if verdict.problem]
    lines = ["# heturun on GPUs", "", f"{len(verdicts) - len(failed)} of {total} jobs passed, {len(failed)} failed."]
    lines += ["", "```", machine, "```", "", "| job | result | seconds | |", "|---|---|---|---|"]
    for each in verdicts:
        result = "FAILED" if each.problem else "passed"
        lines.append(f"| `{each.job.name}` | {result} | {each.seconds:.0f} | {each.problem or each.note} |")
    lines += ["", "## bench/gpu.py", "", "```", benchmark.rstrip(), "```"]
    for each in failed:
        lines += ["", f"## Output of `{each.job.name}`", "", "```", each.output.rstrip(), "```"]
    return "\n".join(lines) + "\n"


def parse(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, default=Path("out/gpu-report.md"), help="default: %(default)s")
    parser.add_argument("--only", default="", metavar="TEXT", help="only the jobs whose name contains TEXT")
    parser.add_argument("--quick", action="store_true", help="leave out most synchronisers and compressors")
    parser.add_argument("--limit", type=float, default=180.0, metavar="S", help="seconds per job (default: 180)")
    parser.add_argument("--no-benchmark", action="store_true", help="leave out bench/gpu.py")
    parser.add_argument("--simulated", action="store_true", help="use simulated GPUs; implies --no-benchmark")
    options = parser.parse_args(argv)
    options.jobs = [job for job in JOBS if options.only in job.name and (job.quick or not options.quick)]
    if not options.jobs:
        parser.error(f"--only {options.only!r} matches no job; names look like {JOBS[2].name!r}")
    if not 0 < options.limit < 1e6:
        parser.error(f"--limit {options.limit:g}: expected a positive number of seconds")
    return options


def main(argv: Sequence[str] | None = None) -> int:
    """The exit status is 1 if a job or the benchmark has failed."""
    options = parse(argv)
    machine = Machine() if options.simulated else None
    gpus = machine.gpus if machine else torch.cuda.device_count() * torch.cuda.is_available()
    if not gpus:
        print(NO_GPU)
        return 0
    options.out.parent.mkdir(parents=True, exist_ok=True)
    runner, described = Runner(gpus, options.limit, machine), "\n".join(describe_machine(options.simulated))
    verdicts, total, status, benchmark = [], len(options.jobs), 0, "not run"
    with tempfile.TemporaryDirectory() as folder:
        for number, job in enumerate(options.jobs, start=1):
            verdict = runner.judge(job, Path(folder, str(number)))
            verdicts.append(verdict)
            result = f"FAILED: {verdict.problem}" if verdict.problem else "passed"
            print(f"[{number}/{total}] {verdict.job.name}: {result}", flush=True)
            options.out.write_text(render(described, verdicts, total, benchmark))  # an interrupted run keeps its part
        if not (options.no_benchmark or options.simulated):
            print("running bench/gpu.py", flush=True)
            command = [sys.executable, "bench/gpu.py"]
            status, benchmark = run_command(command, Path(folder, "benchmark.txt"), {}, BENCHMARK_LIMIT_S)
            if status != 0:
                benchmark += "FAILED: it did not end in time" if status is None else f"FAILED: exit status {status}"
    options.out.write_text(render(described, verdicts, total, benchmark))
    print(f"report: {options.out}")
    return int(status != 0 or any(verdict.problem for verdict in verdicts))


if __name__ == "__main__":
    sys.exit(main())
