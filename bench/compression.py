"""How fast gradients are made small, and vectors again, as a part of how fast they are copied.

    python bench/compression.py                                 every compressor, the gradient of a ResNet-50, one core
    python bench/compression.py --only sign qsgd:4 --rounds 21  these only, more rounds
    python bench/compression.py --whole                         the same numbers as one single parameter

A gradient of 102 MB is compressed as in training: parameter by parameter, after a look whether all of it is finite,
into one payload; `with feedback` what was left out of the last one is added before, and what is left out now is kept.
Decoding adds it to a vector, as whoever sums up gradients does. Copying is `copy_` from one vector to another that
there is already, before each of them, in every round; a figure is the median of (its time / theirs), and behind it
the smallest and the largest. Time is the processor's, so that other work disturbs less. Bytes are those of the payload,
and what they should be.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from math import ceil
from pathlib import Path

import torch
from torch import Size, Tensor

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from pipeline.cluster.malloc_tuning import keep_freed_memory
from pipeline.models import make_model
from pipeline.models.layered import build_whole
from pipeline.settings import Settings
from pipeline.sync.compression import make_compressor
from pipeline.sync.compression.error_feedback import ErrorFeedbackCodec, is_biased
from pipeline.sync.compression.per_parameter import PerParameterCodec, buckets
from pipeline.sync.compression.registry import COMPRESSORS, read_compressor
from pipeline.sync.protocol import Part

# what is to be reached, as a part of copying: (encode, with feedback, decode)
TARGETS = {
    "sign": (0.30, None, 0.10),
    "2bit": (None, 0.15, 0.10),
    "qsgd": (0.10, None, 0.10),
    "top-k": (0.08, None, 0.10),
    "int8": (0.30, None, 0.10),
}
# name -> bytes of a parameter of n numbers, with the compressor's number
THEORY: dict[str, Callable[[int, float], float]] = {
    "none": lambda n, _: 4 * n,
    "fp16": lambda n, _: 2 * n,
    "bf16": lambda n, _: 2 * n,
    "int8": lambda n, _: n + 4 * ceil(n / 256),
    "int8-unbiased": lambda n, _: n + 4 * ceil(n / 256),
    "top-k": lambda n, part: 8 * max(1, round(part * n)),
    "random-k": lambda n, part: 8 + 4 * max(1, round(part * n)),
    "random-k-unbiased": lambda n, part: 8 + 4 * max(1, round(part * n)),
    "qsgd": lambda n, bits: 4 + n * bits / 8,
    "qsgd-biased": lambda n, bits: 4 + n * bits / 8,
    "natural": lambda n, _: n * 9 / 8,
    "terngrad": lambda n, _: 4 + n / 4,
    "ternary": lambda n, _: 4 + n / 4,
    "2bit": lambda n, _: n / 4,
    "sign": lambda n, _: 4 + n / 8,
    "onebit": lambda n, _: 8 + n / 8,
}


def parts_of(network: str) -> tuple[Part, ...]:
    """The parameters of a network, end to end."""
    parts, start = [], 0
    for name, parameter in build_whole(make_model(network, num_classes=1000), 0).named_parameters():
        parts.append(Part(name, parameter.shape, start))
        start += parameter.numel()
    return tuple(parts)


class Race:
    """Measures what is done to a vector beside a copy of it."""

    def __init__(self, x: Tensor, rounds: int) -> None:
        self._x, self._there, self._rounds = x, x.clone(), rounds
        self.copies: list[float] = []  # seconds

    def against(self, call: Callable[[], object]) -> list[float]:
        """(time to copy / its time) of every round."""
        call()
        found = []
        for _ in range(self._rounds):
            self.copies.append(_seconds(lambda: self._there.copy_(self._x)))
            found.append(self.copies[-1] / _seconds(call))
        return found


def _seconds(call: Callable[[], object]) -> float:
    begin = time.thread_time()
    call()
    return time.thread_time() - begin


def row(given: str, x: Tensor, parts: Sequence[Part], race: Race) -> str:
    """A line of the table."""
    name, number = read_compressor(given)
    compressor, total = make_compressor(given, Settings()), torch.zeros_like(x)
    coder = PerParameterCodec(compressor, x, parts)
    payload = coder.encode(x)
    size = sum(tensor.nbytes for tensor in payload)
    theory = THEORY.get(name)
    expected = sum(theory(part.shape.numel(), number or 0) for part in parts) if theory else None
    encoding = race.against(lambda: coder.encode(x))
    keeper = ErrorFeedbackCodec(compressor, x, parts)
    fed = race.against(lambda: keeper.encode(x)) if is_biased(compressor) else None
    decoding = race.against(lambda: coder.add(payload, total))
    cells = [
        _figure(ratios, target)
        for ratios, target in zip((encoding, fed, decoding), TARGETS.get(name, (None,) * 3), strict=True)
    ]
    bytes_ = f"{size / x.numel():.4f} | {'' if expected is None else f'{expected / x.numel():.4f}'}"
    return f"| {given} | {bytes_} | {' | '.join(cells)} |"


def _figure(ratios: list[float] | None, target: float | None) -> str:
    if ratios is None:
        return ""
    middle = statistics.median(ratios)
    verdict = "" if target is None else f", {'reaches' if middle >= target else 'MISSES'} {target:.2f}"
    return f"{middle:.2f} ({min(ratios):.2f}-{max(ratios):.2f}){verdict}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--only", nargs="+", default=list(COMPRESSORS), metavar="NAME", help="compressors (default: all)"
    )
    parser.add_argument("--network", default="resnet50", help="whose gradient (default: resnet50)")
    parser.add_argument("--whole", action="store_true", help="as one parameter")
    parser.add_argument("--rounds", type=int, default=7)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    keep_freed_memory()  # as whoever trains does
    parts = parts_of(arguments.network)
    count = parts[-1].start + parts[-1].shape.numel()
    if arguments.whole:
        parts = (Part("all", Size((count,)), 0),)
    parts = buckets(parts)
    x = torch.randn(count, generator=torch.Generator().manual_seed(0))
    race = Race(x, arguments.rounds)
    print(f"{x.nbytes / 1e6:.1f} MB in {len(parts)} pieces; parts of the speed of a copy, median (least-most)\n")
    print("| | bytes / number | in theory | encode | with feedback | decode and add |\n|---|---|---|---|---|---|")
    for given in arguments.only:
        print(row(given, x, parts, race), flush=True)
    median = statistics.median(race.copies)
    print(f"\ncopying: {median * 1e3:.1f} ms, {x.nbytes / median / 1e9:.1f} GB/s")


if __name__ == "__main__":
    main()
