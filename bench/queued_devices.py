"""Run partial reduce and AD-PSGD on the CUDA stand-in, which has a queue, beside CPUs that sleep for the same times.

    python bench/queued_devices.py
    python bench/queued_devices.py slow-preduce uneven-passes --devices cuda --runs 1

The devices are slow by themselves; --hetero only emulates a link. Each figure is the runs' median, with their range:

    limit     the throughput, as a share of that of devices that never wait, from the first pass to the last
    age       the mean number of updates between reading weights and adding their average
    rounds    the first replica's rounds or swaps, per update
    batches   the last replica's, which is the slow one if there is one

It needs idle cores, and g++ to compile the stand-in.
"""

import argparse
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench.moving_straggler import with_range
from tests.cuda_stand_in.timed_jobs import TimedJob, run_job

SLOW = TimedJob(flags="--preduce", replicas=4, pass_s=0.15, slowdown=3)
EQUAL = TimedJob(flags="--preduce", pass_s=0.1, batches=50)
SLOW_LINK = "--hetero link:between=replicas,bandwidth=16Mbit"  # a round of 0.2 MB takes 100 ms
READING = replace(EQUAL, flags=f"--preduce {SLOW_LINK}", pass_s=0.3, megabytes=0.2, reads=True)
PRESETS = "--preduce --accumulate 8 --extra-in-flight 2 --predict-weights"
JOBS = {
    "slow-preduce": SLOW,
    "slow-adpsgd": replace(SLOW, flags="--adpsgd"),
    "6ms": replace(EQUAL, pass_s=0.006, batches=500),
    "3ms": replace(EQUAL, pass_s=0.003, batches=800),
    "loading": replace(EQUAL, load_s=0.08),
    "uneven-passes": replace(EQUAL, spread=0.5),
    "uneven-loading": replace(EQUAL, load_s=0.06, spread=0.5),
    "reading": READING,
    "reading-adpsgd": replace(READING, flags=f"--adpsgd {SLOW_LINK}"),
    "presets": replace(EQUAL, flags=PRESETS, stages=4, pass_s=0.06, batches=96),
}


def measure(job: TimedJob, runs: int) -> list[str]:
    """Return the cells of a job's row."""
    outcomes = []
    for _ in range(runs):
        with tempfile.TemporaryDirectory() as folder:
            outcomes.append(run_job(job, Path(folder)))
    return [
        with_range([100 * outcome.share_of_limit for outcome in outcomes], 0),
        with_range([outcome.mean_age for outcome in outcomes], 1),
        with_range([outcome.rounds_per_update for outcome in outcomes], 2),
        with_range([outcome.batches[-1] for outcome in outcomes], 0),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("jobs", nargs="*", default=list(JOBS), metavar="JOB", help=f"any of: {', '.join(JOBS)}")
    parser.add_argument("--devices", nargs="+", choices=("cpu", "cuda"), default=("cpu", "cuda"))
    parser.add_argument("--runs", type=int, default=3)
    options = parser.parse_args()
    for name in options.jobs:
        if name not in JOBS:
            parser.error(f"unknown job {name}; choose from {', '.join(JOBS)}")
    print("| job | device | limit, % | age | rounds | batches |\n|---|---|---:|---:|---:|---:|")
    for name in options.jobs:
        for device in options.devices:
            cells = measure(replace(JOBS[name], device=device), options.runs)
            print("|", " | ".join([name, device, *cells]), "|", flush=True)


if __name__ == "__main__":
    main()
