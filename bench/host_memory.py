"""The memory of a whole job on one host, with and without shared memory.

    python bench/host_memory.py
    python bench/host_memory.py --variants preduce --replicas 4

The jobs are those of bench/data_parallel.py, which train a perceptron of 67 MB. A process's resident size includes the
pages of its peers that it has touched, so this adds up proportional set sizes (PSS), which count a shared page once.
The table gives the highest sum over workers and servers, divided by the number of workers.
"""

from __future__ import annotations

import argparse
import shlex
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import psutil

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench import data_parallel
from bench.fault_injection import FaultyJob

VARIANTS = ("allreduce", "preduce", "hetpipe")
SERVER = "pipeline.replicas.parameter_server.main"
SAMPLE_S = 0.05


def total_pss(pids: list[int]) -> int:
    """Return the bytes of those processes that are still alive."""
    total = 0
    for pid in pids:
        with suppress(psutil.Error):
            total += psutil.Process(pid).memory_full_info().pss
    return total


def peak_per_worker(variant: str, replicas: int, *flags: str) -> float:
    """Run one job, and return the peak of its memory per worker, in bytes."""
    command = [data_parallel.__file__, "--worker", variant, *shlex.split(data_parallel.OURS[variant]), *flags]
    servers = ["-s", "1"] if variant == "hetpipe" else []
    with (
        tempfile.TemporaryDirectory() as folder,
        FaultyJob(Path(folder), stages=1, pipelines=replicas, command=command, more=servers) as job,
    ):
        peak = 0
        deadline = time.monotonic() + data_parallel.TIMEOUT_S
        while job.process.poll() is None and time.monotonic() < deadline:
            peak = max(peak, total_pss([*job.ranks().values(), *job.running(SERVER)]))
            time.sleep(SAMPLE_S)
        if job.finish(within_s=0):
            raise SystemExit(f"{variant} failed:\n{job.tail()}")
    return peak / replicas


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--variants", nargs="+", choices=VARIANTS, default=VARIANTS)
    parser.add_argument("--replicas", type=int, default=2)
    options = parser.parse_args()
    print("| | MB per worker, sockets | shared memory | ratio |\n|---|---:|---:|---:|")
    for variant in options.variants:
        sockets = peak_per_worker(variant, options.replicas, "--no-shared-memory")
        shared = peak_per_worker(variant, options.replicas)
        print(f"| {variant} | {sockets / 1e6:.0f} | {shared / 1e6:.0f} | {shared / sockets:.2f} |", flush=True)


if __name__ == "__main__":
    main()
