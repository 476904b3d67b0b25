"""How long a relaunch takes to its first step, against what the same script needs without heturun.

    python bench/relaunch.py                            both scenarios, three rounds
    python bench/relaunch.py --only worker --rounds 1

worker    one of the two workers of a host is killed
host      a second host joins a job of one worker, and is then killed

The script is `lora_script.py`. All processes run on this machine, with one thread each.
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


def worker(folder: Path, script: Sequence[str]) -> Timings:
    with ReplanJob(folder, [*script, *SNAPSHOTS], [["localhost"]] * 2, more=["--trainer"]) as job:
        yield "first start on two stages", first_step_s(job, 0)
        time.sleep(SAVED_S)
        os.kill(int(job.numbers(STEP, 0)[-1]), signal.SIGKILL)
        yield "a worker is killed", first_step_s(job, 1)


def host(folder: Path, script: Sequence[str]) -> Timings:
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = str(unused.getsockname()[1])
    address = f"127.0.0.1:{port}"
    common = ["--trainer", "--key-file", str(folder / "key")]
    join = ["-m", "heturun", "join", address, "-w", "1", *common, "--", sys.executable, *script, *SNAPSHOTS]
    with ReplanJob(folder, [*script, *SNAPSHOTS], [["localhost"]], more=[*common, "--listen", port]) as job:
        yield "first start on one worker", first_step_s(job, 0)
        with running(join, folder / "joined", stdout=subprocess.DEVNULL):
            yield "a host joins", first_step_s(job, 1)
        yield "that host is killed", first_step_s(job, 2)


SCENARIOS = {"worker": worker, "host": host}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=SCENARIOS, help="run one scenario")
    parser.add_argument("--rounds", type=int, default=3, help="default: %(default)s")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="default: %(default)s")
    options = parser.parse_args()
    print(f"`python bench/relaunch.py {' '.join(sys.argv[1:])}`: {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")
    script = [str(ROOT / "bench" / "lora_script.py"), options.model]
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
