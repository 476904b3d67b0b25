"""How long a relaunch takes to its first step, against what the same script needs without heturun.

    python bench/relaunch.py                            both scenarios, three rounds
    python bench/relaunch.py --only worker --rounds 1
    python bench/relaunch.py --pause                    from the last step before a join to the first after it

worker    one of the two workers of a host is killed
host      a second host joins a job of one worker, and is then killed

The script is `lora_script.py`, and for --pause also `fit_script.py`. Each event waits until the job's standby is ready.
All processes run on this machine, with one thread each.
"""

from __future__ import annotations

import argparse
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench.fault_injection import ROOT
from bench.replan import LIMIT_S, ReplanJob

STEP = r"process (\d+) has made step"
SNAPSHOTS = ("--snapshot-every", "2s")
SAVED_S = 6.0  # of training, after which there is a snapshot
Timings = Iterator[tuple[str, float]]  # what was timed, and its seconds


@contextmanager
def running(arguments: Sequence[str], folder: Path, *, stdout: int) -> Iterator[subprocess.Popen[str]]:
    """Run Python in a new directory, which also gets its state."""
    folder.mkdir()
    environment = {"PYTHONPATH": str(ROOT), **os.environ, "OMP_NUM_THREADS": "1", "TMPDIR": str(folder)}
    command = [sys.executable, *arguments]
    with subprocess.Popen(
        command, cwd=folder, env=environment, stdout=stdout, stderr=subprocess.STDOUT, text=True
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def alone_s(folder: Path, script: Sequence[str]) -> float:
    """Return the seconds until the script's first step without heturun."""
    started = time.monotonic()
    output = ""
    with running(script, folder / "alone", stdout=subprocess.PIPE) as process:
        for line in process.stdout or ():
            if re.search(STEP, line):
                return time.monotonic() - started
            output += line
    raise RuntimeError(f"the script has made no step:\n{output}")


def first_step_s(job: ReplanJob, attempt: int) -> float:
    """Return the seconds from the announcement of an attempt, or from now for attempt 0, to its first step."""
    job.wait_until(lambda: len(job.relaunches()) >= attempt, within_s=LIMIT_S, what=f"relaunch {attempt}")
    announced = time.monotonic()
    job.wait_until(lambda: job.numbers(STEP, attempt), within_s=LIMIT_S, what=f"a step of attempt {attempt}")
    seconds = time.monotonic() - announced
    if attempt:
        print(f"    {job.relaunches()[attempt - 1]}")
    return seconds


def wait_for_standby(job: ReplanJob) -> None:
    def is_pending() -> bool:
        return any(path.name in ("recording", "claimed") for path in job.folder.glob("tmp/heturun.standby.*/*"))

    job.wait_until(lambda: not is_pending(), within_s=LIMIT_S, what="the standby")


def pause_s(job: ReplanJob) -> float:
    """Return the seconds from the last step of the first attempt to the first step of the second."""
    first_seen: dict[int, float] = {}  # when each number of reported steps was

    def has_resumed() -> bool:
        assert "the layout stays" not in job.text(), job.tail()
        first_seen.setdefault(len(job.numbers(STEP, 0)), time.monotonic())
        return bool(job.numbers(STEP, 1))

    job.wait_until(has_resumed, within_s=LIMIT_S, what="a step after the relaunch")
    print(f"    {job.relaunches()[0]}")
    return time.monotonic() - max(first_seen.values())


def worker(folder: Path, script: Sequence[str]) -> Timings:
    with ReplanJob(folder, [*script, *SNAPSHOTS], [["localhost"]] * 2, more=["--trainer"]) as job:
        yield "first start on two stages", first_step_s(job, 0)
        time.sleep(SAVED_S)
        wait_for_standby(job)
        os.kill(int(job.numbers(STEP, 0)[-1]), signal.SIGKILL)
        yield "a worker is killed", first_step_s(job, 1)


def joinable(folder: Path, script: Sequence[str], options: Sequence[str]) -> tuple[ReplanJob, list[str]]:
    """Return a job of one worker, and the arguments of Python for a host that joins it."""
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = str(unused.getsockname()[1])
    address = f"127.0.0.1:{port}"
    common = [*options, "--key-file", str(folder / "key")]
    join = ["-m", "heturun", "join", address, "-w", "1", *common, "--", sys.executable, *script, *SNAPSHOTS]
    return ReplanJob(folder, [*script, *SNAPSHOTS], [["localhost"]], more=[*common, "--listen", port]), join


def host(folder: Path, script: Sequence[str]) -> Timings:
    job, join = joinable(folder, script, ["--trainer"])
    with job:
        yield "first start on one worker", first_step_s(job, 0)
        wait_for_standby(job)
        with running(join, folder / "joined", stdout=subprocess.DEVNULL):
            yield "a host joins", first_step_s(job, 1)
        yield "that host is killed", first_step_s(job, 2)


def print_pause(script: Sequence[str], options: Sequence[str]) -> None:
    with tempfile.TemporaryDirectory(prefix="relaunch-", ignore_cleanup_errors=True) as folder:
        job, join = joinable(Path(folder), script, options)
        with job:
            first_step_s(job, 0)
            wait_for_standby(job)
            with running(join, Path(folder, "joined"), stdout=subprocess.DEVNULL):
                print(f"the pause at a join, {Path(script[0]).name}: {pause_s(job):.1f} s", flush=True)


SCENARIOS = {"worker": worker, "host": host}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=SCENARIOS, help="run one scenario")
    parser.add_argument("--pause", action="store_true", help="measure the pause at a join instead")
    parser.add_argument("--rounds", type=int, default=3, help="default: %(default)s")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="default: %(default)s")
    options = parser.parse_args()
    print(f"`python bench/relaunch.py {' '.join(sys.argv[1:])}`: {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")
    script = [str(ROOT / "bench" / "lora_script.py"), options.model]
    if options.pause:
        for _ in range(options.rounds):
            print_pause([str(ROOT / "bench" / "fit_script.py")], [])
            print_pause(script, ["--trainer"])
        return
    names = [options.only] if options.only else list(SCENARIOS)
    ratios = defaultdict(list)
    for name in names * options.rounds:
        with tempfile.TemporaryDirectory(prefix="relaunch-", ignore_cleanup_errors=True) as folder:
            reference_s = alone_s(Path(folder), script)
            print(f"without heturun: {reference_s:.1f} s", flush=True)
            for what, seconds in SCENARIOS[name](Path(folder), script):
                ratios[what].append(seconds / reference_s)
                print(f"{what}: {seconds:.1f} s, {seconds / reference_s:.2f} times that", flush=True)
    for what, values in ratios.items():
        print(f"median, {what}: {median(values):.2f} times the script alone")


if __name__ == "__main__":
    main()
