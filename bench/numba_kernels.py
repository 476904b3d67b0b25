"""The CPU time of a round of 100 MB, with the Numba kernels and with the tensor operations that they replace.

    python bench/numba_kernels.py
    python bench/numba_kernels.py --pairs 15 'weights int8' 'gradients 2bit'

Two replicas are threads of this process, and talk over encrypted TCP, as between two hosts. `weights` is a round of
partial reduce or local SGD under that --compressor, and `gradients` is an exchange of `--sync ef_sgd`.

The two ways alternate, and each pair of rounds gives one saving. Times are the process's CPU time per replica, which
other load affects less than the time on the clock.
"""

import argparse
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path
from statistics import median
from types import SimpleNamespace
from typing import Any
from unittest import mock

import torch
from torch import Size

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench.averaging_replica import KEY, MATRIX, rounding_of
from pipeline.cluster.malloc_tuning import keep_freed_memory
from pipeline.core.peers import Group
from pipeline.replicas.p2p.tcp import TcpCommunicator
from pipeline.replicas.sync_driver import CommContext, MixStats, drive_generator
from pipeline.settings import Settings
from pipeline.sync.compression import make_compressor
from pipeline.sync.compression.ops import dispatch
from pipeline.sync.gradient.ef_sgd import EfSgd
from pipeline.sync.protocol import Part

NUMEL = 25_000_000
MEMBERS = (0, 1)
ROUNDS = ("weights int8", "gradients 2bit", "gradients qsgd", "gradients sign")
Round = Callable[[Group], object]  # one replica's share of a round
round_numbers = count(1)


def connect(stack: ExitStack) -> list[CommContext]:
    """Return the contexts of two replicas on two hosts."""
    groups: Any = SimpleNamespace(fenced=False, live=MEMBERS, generations=dict.fromkeys(MEMBERS, 0))
    p2ps = [TcpCommunicator(member, KEY, address="127.0.0.1", timeout_s=120, encrypt=True) for member in MEMBERS]
    for p2p in p2ps:
        stack.enter_context(closing(p2p))
        p2p.hosts = "ab"
        p2p.set_peers({peer.pipeline: peer.address for peer in p2ps}, {}, 0)
    return [CommContext(groups, p2p, MixStats(), 0, p2p.pipeline) for p2p in p2ps]


def make_round(name: str, context: CommContext) -> Round:
    what, compressor = name.split()
    x = torch.randn(NUMEL, generator=torch.Generator().manual_seed(context.pipeline))
    if what == "weights":
        return partial(replace(context, rounding=rounding_of(compressor, NUMEL)).average, x=x)
    sync = EfSgd(make_compressor(compressor, Settings()))
    sync.begin(x, [Part(str(start), Size((min(MATRIX, NUMEL - start),)), start) for start in range(0, NUMEL, MATRIX)])
    return lambda group: drive_generator(sync.combine(x, group.round, group), context)


def cpu_seconds(rounds: Sequence[Round], threads: ThreadPoolExecutor) -> float:
    """Run one round on all replicas, and return its CPU time per replica."""
    group = Group(next(round_numbers), MEMBERS)
    began = time.process_time()
    for done in [threads.submit(each, group) for each in rounds]:
        done.result()
    return (time.process_time() - began) / len(rounds)


def row(name: str, first: Callable[[], float], second: Callable[[], float], pairs: int) -> str:
    """Return the median times of two ways, and what the second saves; each goes first in every other pair."""
    times: dict[Callable[[], float], list[float]] = {first: [], second: []}
    for number in range(-1, pairs):  # one pair warms up
        for way in (first, second) if number % 2 else (second, first):
            times[way].append(way())
    before = times[first][1:]
    after = times[second][1:]
    saved = [100 * (1 - new / old) for old, new in zip(before, after, strict=True)]
    cells = [f"{1e3 * median(seconds):.0f}" for seconds in (before, after)]
    return f"| {name} | {' | '.join(cells)} | {median(saved):.0f} ({min(saved):.0f} to {max(saved):.0f}) |"


def without_kernels(work: Callable[[], float]) -> float:
    with mock.patch.object(dispatch, "import_module", lambda name: None):
        return work()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rounds", nargs="*", default=ROUNDS, metavar="ROUND")
    parser.add_argument("--pairs", type=int, default=9)
    options = parser.parse_args()
    torch.set_num_threads(1)
    keep_freed_memory()  # as in training
    print("| round | tensor operations, ms | kernels, ms | saved, % |\n|---|---:|---:|---:|")
    with ExitStack() as stack, ThreadPoolExecutor(len(MEMBERS)) as threads:
        contexts = connect(stack)
        for name in options.rounds:
            timed = partial(cpu_seconds, [make_round(name, context) for context in contexts], threads)
            print(row(name, partial(without_kernels, timed), timed, options.pairs), flush=True)


if __name__ == "__main__":
    main()
