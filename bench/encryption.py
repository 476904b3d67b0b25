"""What encryption costs on the sockets between elastic replicas.

    python bench/encryption.py                                   about 1 minute; needs root and Linux
    python bench/encryption.py --bandwidth none --against DIR    on unlimited links, beside another checkout

Two hosts, which are network namespaces with rate-limited links, average a vector with and without encryption in turn.
"""

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import fmean, median
from typing import Any, NamedTuple

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from bench.netns import Host, network, why_not  # noqa: E402


class RoundTime(NamedTuple):
    """The seconds of one average: on the slowest replica's clock, and of a replica's CPU time on average."""

    wall_s: float
    cpu_s: float


class Replicas:
    """Connected processes of `averaging_replica.py`."""

    def __init__(self, processes: list[subprocess.Popen[str]]) -> None:
        self._processes = processes
        self._rounds = 0
        self._tell(list(zip(*self._listen(), strict=True)))

    def average(self, *, encrypt: bool, codec: str | None = None) -> RoundTime:
        self._rounds += 1
        self._tell([encrypt, self._rounds, codec])
        wall_times, cpu_times = zip(*self._listen(), strict=True)
        return RoundTime(max(wall_times), fmean(cpu_times))

    def _tell(self, message: Any) -> None:
        for process in self._processes:
            print(json.dumps(message), file=process.stdin, flush=True)

    def _listen(self) -> list[Any]:
        return [json.loads(process.stdout.readline()) for process in self._processes]


@contextmanager
def replicas_on(hosts: Mapping[str, Host], layout: str, megabytes: int, checkout: Path = ROOT) -> Iterator[Replicas]:
    """Start a replica for each letter of `layout`, on the host of that name."""
    script = Path(__file__).with_name("averaging_replica.py")
    pipe = subprocess.PIPE
    environment = {**os.environ, "PYTHONPATH": str(checkout)}
    processes = []
    with ExitStack() as stack:
        for pipeline, name in enumerate(layout):
            argv = [sys.executable, str(script), json.dumps([pipeline, layout, hosts[name].address, megabytes])]
            process = hosts[name].start(argv, stdin=pipe, stdout=pipe, text=True, env=environment)
            stack.callback(process.communicate, timeout=60)
            processes.append(process)
        yield Replicas(processes)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bandwidth", default="1gbit", help="link rate in tc's notation, or none")
    parser.add_argument("--megabytes", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument(
        "--against", type=Path, metavar="DIR", help="another checkout to compare with, in alternating rounds"
    )
    options = parser.parse_args()
    if reason := why_not():
        sys.exit(reason)
    checkouts = [ROOT, options.against] if options.against else [ROOT]
    seconds: dict[tuple[Path, bool], list[float]] = {(tree, on): [] for tree in checkouts for on in (False, True)}
    with network() as add_host, ExitStack() as stack:
        hosts = {name: add_host(None if options.bandwidth == "none" else options.bandwidth) for name in "ab"}
        replicas = {tree: stack.enter_context(replicas_on(hosts, "ab", options.megabytes, tree)) for tree in checkouts}
        for _ in range(1 + options.rounds):  # the first warms up
            for (tree, encrypt), times in seconds.items():
                times.append(replicas[tree].average(encrypt=encrypt).wall_s)
    for (tree, encrypt), times in seconds.items():
        rate = options.megabytes * 8 / median(times[1:])
        ratio = median(seconds[tree, False][1:]) / median(times[1:])
        print(f"{'encrypted' if encrypt else 'unencrypted':12} {rate:6.0f} Mbit/s each way, {ratio:.2f} x    {tree}")
    if options.against:
        pairs = zip(seconds[options.against, True][1:], seconds[ROOT, True][1:], strict=True)
        gains = [theirs / ours for theirs, ours in pairs]
        print(f"encrypted, over the other checkout: {median(gains):.2f} x ({min(gains):.2f} to {max(gains):.2f})")


if __name__ == "__main__":
    main()
