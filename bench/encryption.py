"""What encryption costs on the sockets between elastic replicas.

    python bench/encryption.py                        about 1 minute; needs root and Linux
    python bench/encryption.py --bandwidth 10gbit

Two hosts, which are network namespaces with rate-limited links, average a vector with and without encryption in turn.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path
from statistics import median

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from bench.netns import network, why_not  # noqa: E402

KEY = b"a key for this benchmark"


def replica(pipeline: int, address: str, megabytes: int, rounds: int) -> None:
    """Print this replica's addresses, read those of both replicas, and print the seconds of each round."""
    import torch

    from pipeline.replicas.p2p.tcp import TcpCommunicator

    torch.set_num_threads(1)
    x = torch.randn(megabytes * 250_000)
    with (
        closing(TcpCommunicator(pipeline, KEY, address=address, timeout_s=120, encrypt=False)) as plain,
        closing(TcpCommunicator(pipeline, KEY, address=address, timeout_s=120)) as encrypted,
    ):
        print(json.dumps([plain.address, encrypted.address]), flush=True)
        seconds: dict[TcpCommunicator, list[float]] = {plain: [], encrypted: []}
        for p2p, addresses in zip(seconds, json.loads(input()), strict=True):
            p2p.set_peers(dict(enumerate(addresses)), {0: 0, 1: 0}, 0)
        for number in range(rounds + 1):
            for p2p, times in seconds.items():
                began = time.perf_counter()
                p2p.average(x, (0, 1), number)
                times.append(time.perf_counter() - began)
        print(json.dumps([times[1:] for times in seconds.values()]), flush=True)
        sys.stdin.read()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bandwidth", default="1gbit", help="a rate of tc")
    parser.add_argument("--megabytes", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--replica", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.replica:
        return replica(int(options.replica[0]), options.replica[1], options.megabytes, options.rounds)
    if reason := why_not():
        sys.exit(reason)
    with network() as add_host:
        hosts = [add_host(options.bandwidth) for _ in range(2)]
        pipes = subprocess.PIPE
        commands = [[sys.executable, *sys.argv, "--replica", str(i), host.address] for i, host in enumerate(hosts)]
        jobs = [
            host.start(argv, stdin=pipes, stdout=pipes, text=True) for host, argv in zip(hosts, commands, strict=True)
        ]
        addresses = list(zip(*(json.loads(job.stdout.readline()) for job in jobs), strict=True))
        for job in jobs:
            print(json.dumps(addresses), file=job.stdin, flush=True)
        results = [json.loads(job.stdout.readline()) for job in jobs]
        plain, encrypted = (median(times) for times in results[0])
        for job in jobs:
            job.communicate(timeout=60)
    for name, seconds in (("unencrypted", plain), ("encrypted", encrypted)):
        print(f"{name:12} {options.megabytes * 8 / seconds:6.0f} Mbit/s each way, {plain / seconds:.2f} x")
    return None


if __name__ == "__main__":
    main()
