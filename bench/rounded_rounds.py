"""What --compressor saves in the rounds of partial reduce, in real jobs over a real link. Needs root.

    python bench/rounded_rounds.py
    python bench/rounded_rounds.py --hosts 3 --bandwidth 500mbit none int8

Each host is a network namespace, and trains one replica of ResNet-50 with train_resnet.py. The images are tiny, so that
the computation leaves the cores to the round. All replicas meet after every update, and their traffic is encrypted.

A round lasts from the forming of its group until the first replica has its result. Traffic is what that replica's host
sends from one round to the next, by the kernel's count. Both are medians, without the first rounds.
"""

import argparse
import json
import os
import signal
import sys
import tempfile
import time
from contextlib import ExitStack
from itertools import pairwise
from multiprocessing.context import ForkProcess
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import torch

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))

import train_resnet  # noqa: E402
from bench import netns  # noqa: E402
from heturun.agent.main import die_with_parent  # noqa: E402
from pipeline.replicas.p2p.communicator import Communicator  # noqa: E402
from pipeline.torch_internals import import_dynamo  # noqa: E402

WARM_UP = 2  # rounds
TIMEOUT_S = 300
JOB = (
    "--dataset synthetic --image-size 32 --batch-size 2 --learning-rate 0.001 --validate-every 0 "
    "--no-plots --pipeline dp --preduce --no-overlap-sync --connect-within 1 --heartbeat-timeout 60"
)


class Result(NamedTuple):
    """The seconds of each timed round, and the bytes that a host sends for one."""

    seconds: list[float]
    sent_bytes: float


def sent_bytes() -> int:
    interfaces = Path("/proc/self/net/dev").read_text().splitlines()
    counters = next(line.partition(":")[2].split() for line in interfaces if "cable:" in line)
    return int(counters[8])


def note_rounds() -> None:
    """Append to the file `marks` the bytes sent before each average, and its seconds."""
    average_slices = Communicator.average_slices

    def timed(*arguments: Any, **keywords: Any) -> None:
        sent = sent_bytes()
        began = time.perf_counter()
        average_slices(*arguments, **keywords)
        with Path("marks").open("a") as marks:
            print(json.dumps([sent, time.perf_counter() - began]), file=marks)

    Communicator.average_slices = timed


def run_replica(flags: str, hosts: list[netns.Host], rank: int, folder: str) -> None:
    """Train in a forked process, whose output goes to the folder's log."""
    die_with_parent(signal.SIGKILL)
    hosts[rank].move_here()
    os.chdir(folder)
    os.environ.update(
        OMP_NUM_THREADS="1",
        GLOO_SOCKET_IFNAME="cable",
        MASTER_ADDR=hosts[0].address,
        MASTER_PORT="29500",
        WORLD_SIZE=str(len(hosts)),
        RANK=str(rank),
        LOCAL_WORLD_SIZE="1",
        LOCAL_RANK="0",
        GROUP_RANK=str(rank),
    )
    with Path("log").open("a") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    torch.set_num_threads(1)
    if rank == 0:
        note_rounds()
    sys.argv = ["train_resnet.py", *flags.split()]
    train_resnet.main()


def measure(compressor: str, options: argparse.Namespace) -> Result:
    """Run one job; exit if it fails."""
    rounds = WARM_UP + options.rounds
    flags = f"{JOB} --model {options.model} --placement 1x{options.hosts} --max-steps {rounds + 1}"
    flags += f" --compressor {compressor}"
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        add_host = stack.enter_context(netns.network())
        hosts = [add_host(options.bandwidth) for _ in range(options.hosts)]
        processes = [ForkProcess(target=run_replica, args=(flags, hosts, rank, folder)) for rank in range(len(hosts))]
        for process in processes:
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
        for process in processes:
            process.join(TIMEOUT_S)
            if process.exitcode != 0:
                output = Path(folder, "log").read_text()
                sys.exit(f"--compressor {compressor} failed, or took over {TIMEOUT_S} s:\n{output[-3000:]}")
        marks = [json.loads(line) for line in Path(folder, "marks").read_text().splitlines()]
    counts, seconds = zip(*marks[WARM_UP:rounds], strict=True)
    return Result(list(seconds), median(after - before for before, after in pairwise(counts)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("compressors", nargs="*", default=["none", "bf16", "int8"], help="compressors, baseline first")
    parser.add_argument("--hosts", type=int, default=2)
    parser.add_argument("--bandwidth", default="1gbit", help="link rate, in tc's notation")
    parser.add_argument("--model", default="resnet50")
    parser.add_argument("--rounds", type=int, default=7)
    options = parser.parse_args()
    if reason := netns.why_not():
        sys.exit(reason)
    import_dynamo()  # or the optimiser of every replica would

    results = {compressor: measure(compressor, options) for compressor in options.compressors}
    baseline = results[options.compressors[0]]
    print("| `--compressor` | MB per round | traffic | a round, s | times shorter |\n|---|---:|---:|---:|---:|")
    for compressor, (seconds, sent) in results.items():
        duration = f"{median(seconds):.2f} ({min(seconds):.2f} to {max(seconds):.2f})"
        gain = median(baseline.seconds) / median(seconds)
        print(f"| `{compressor}` | {sent / 1e6:.1f} | {sent / baseline.sent_bytes:.2f} | {duration} | {gain:.1f} |")


if __name__ == "__main__":
    main()
