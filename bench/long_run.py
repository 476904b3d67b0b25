"""Whether memory, descriptors, the coordinator's journal or the time per step grow during a long job.

    python bench/long_run.py --steps 100000

A tiny perceptron trains through `heturun.fit` on two pipelines, with validation and checkpoints: first under
all-reduce, then under --preduce. Each worker samples itself every 100 of its steps, and the coordinator is sampled
twice a second. The table compares the first tenth of each series with the second and the last; the first includes
warm-up. Memory is the resident anonymous memory. On a busy machine, CPU time is steadier than the time per step.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path

SYNCHRONISERS = ("allreduce", "preduce")
PIPELINES = 2
BATCH = 4
STEPS_PER_EPOCH = 1000
SAMPLE_EVERY = 100
Sample = dict[str, float]


def usage(process: Path) -> Sample:
    """Return the memory and the open descriptors of a process, given its folder in /proc."""
    status = dict(line.split(":", 1) for line in (process / "status").read_text().splitlines())
    return {
        "memory, MB": int(status["RssAnon"].split()[0]) * 1024 / 1e6,
        "descriptors": len(os.listdir(process / "fd")),
    }


def worker(steps: int, flags: list[str]) -> None:
    """Train as one rank, and write its samples into the current directory."""
    import torch

    import heturun

    torch.manual_seed(0)
    inputs = torch.randn(PIPELINES * BATCH * STEPS_PER_EPOCH, 8)
    data = torch.utils.data.TensorDataset(inputs, inputs[:, :3].argmax(1))
    model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 3))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    counter = count()
    before = (0.0, 0.0)

    def sample(*_: object) -> None:
        nonlocal before
        step = next(counter)
        if step % SAMPLE_EVERY:
            return
        now = time.perf_counter(), time.process_time()
        wall_ms, cpu_ms = (1000 * (new - old) / SAMPLE_EVERY for new, old in zip(now, before, strict=True))
        before = now
        if step:
            row = {"step": step, **usage(Path("/proc/self")), "ms per step": wall_ms, "CPU ms per step": cpu_ms}
            with Path(f"worker {os.environ['HETURUN_PIPELINE']}.samples").open("a") as file:
                print(json.dumps(row), file=file)

    optimizer.register_step_post_hook(sample)
    options = {"batch_size": BATCH, "epochs": -(-steps // STEPS_PER_EPOCH), "checkpoint": "checkpoints"}
    heturun.fit(model, data, val=torch.utils.data.Subset(data, range(32)), optimizer=optimizer, argv=flags, **options)


def descendants(process: Path) -> Iterator[Path]:
    for children in process.glob("task/*/children"):
        for pid in children.read_text().split():
            yield Path("/proc", pid)
            yield from descendants(Path("/proc", pid))


def coordinator_sample(launcher: int) -> Sample | None:
    """Sample the job's coordinator; None while there is none."""
    with suppress(OSError, KeyError):  # a process may end while it is read
        for process in descendants(Path("/proc", str(launcher))):
            if b"pipeline.coordination.server" in (process / "cmdline").read_bytes():
                for descriptor in (process / "fd").iterdir():
                    if descriptor.readlink().name == "journal":
                        return {**usage(process), "journal, kB": descriptor.stat().st_size / 1e3}
    return None


def run(sync: str, steps: int, limit_s: float, folder: Path) -> dict[str, list[Sample]]:
    """Run one job in `folder`, and return the samples of each process."""
    launcher = [sys.executable, "-m", "heturun", "-w", str(PIPELINES), "--launcher", "local"]
    script = [sys.executable, str(Path(__file__).resolve()), "--worker", "--steps", str(steps)]
    flags = ["--sync", sync, "--placement", f"1x{PIPELINES}", "--checkpoint-every", "10s"]
    if sync == "preduce":
        flags.append("--overlap-sync")  # the hook that samples a worker would make its rounds block
    deadline = time.monotonic() + limit_s
    coordinator = []
    with (folder / "log").open("w") as log:
        job = subprocess.Popen([*launcher, *script, *flags], cwd=folder, stdout=log, stderr=log)
        try:
            while job.poll() is None and time.monotonic() < deadline:
                if sample := coordinator_sample(job.pid):
                    coordinator.append(sample)
                time.sleep(0.5)
        finally:
            status = job.poll()
            job.terminate()
            job.wait()
    if status:
        raise SystemExit(f"{sync}: the job failed:\n{(folder / 'log').read_text()[-3000:]}")
    files = sorted(folder.glob("*.samples"))
    workers = {path.stem: [json.loads(line) for line in path.read_text().splitlines()] for path in files}
    return {**workers, "coordinator": coordinator} if coordinator else workers


def report(sync: str, process: str, samples: list[Sample]) -> None:
    """Print a row per quantity: the median of three tenths, or for the journal, which is a sawtooth, the maximum."""
    tenth = max(1, len(samples) // 10)
    parts = samples[:tenth], samples[tenth : 2 * tenth] or samples, samples[-tenth:]
    for name in samples[0]:
        summarise = max if name in ("step", "journal, kB") else statistics.median
        cells = " | ".join(f"{round(summarise([row[name] for row in part]), 2):g}" for part in parts)
        print(f"| {sync} | {process} | {name} | {cells} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=100_000, help="steps per pipeline, rounded up to whole thousands")
    parser.add_argument("--only", choices=SYNCHRONISERS, help="run one synchroniser")
    parser.add_argument("--limit", type=float, default=float("inf"), help="stop each job after this many seconds")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    args, flags = parser.parse_known_args()
    if args.worker:
        worker(args.steps, flags)
        return
    if flags:
        parser.error(f"unrecognised arguments: {' '.join(flags)}")
    print("| synchroniser | process | quantity | first tenth | second tenth | last tenth |\n" + "|---" * 6 + "|")
    for sync in [args.only] if args.only else SYNCHRONISERS:
        with tempfile.TemporaryDirectory() as folder:
            for process, samples in run(sync, args.steps, args.limit, Path(folder)).items():
                report(sync, process, samples)


if __name__ == "__main__":
    main()
