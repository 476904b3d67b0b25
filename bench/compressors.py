"""Encoding and decoding speed of the gradient compressors, relative to a memory copy.

    python bench/compressors.py                                 all compressors, a ResNet-50 gradient, one core
    python bench/compressors.py --only sign qsgd:4 --rounds 21  selected compressors, more rounds
    python bench/compressors.py --whole                         the same elements as a single parameter

A 102 MB gradient is compressed as in training: checked for non-finite values, then encoded parameter by parameter into
one payload. With error feedback, the previous residual is added first and the new one is stored. Decoding adds the
result to a vector, as gradient aggregation does.

The baseline is `copy_` into a preallocated vector, timed before every measurement. Each cell is the median of (copy
time / codec time), followed by its range. Times are CPU times, which other load affects less. The first two columns
give the measured and the theoretical payload size.
"""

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
from pipeline.models.layered import build_whole
from pipeline.settings import Settings
from pipeline.sync.compression import make_compressor
from pipeline.sync.compression.error_feedback import ErrorFeedbackCodec, is_biased
from pipeline.sync.compression.per_parameter import PerParameterCodec, buckets
from pipeline.sync.compression.registry import COMPRESSORS, read_compressor
from pipeline.sync.protocol import Part
from pipeline.zoo import make_model

# compressor -> payload bytes for a parameter of n elements, given the compressor's argument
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
    """Return the layout of a network's parameters in one flat vector."""
    parts = []
    start = 0
    for name, parameter in build_whole(make_model(network, num_classes=1000), 0).named_parameters():
        parts.append(Part(name, parameter.shape, start))
        start += parameter.numel()
    return tuple(parts)


class CopyBaseline:
    """Times an operation on a vector against a copy of that vector."""

    def __init__(self, x: Tensor, rounds: int) -> None:
        self._x = x
        self._destination = x.clone()
        self._rounds = rounds
        self.copies: list[float] = []  # seconds

    def speed_ratios(self, call: Callable[[], object]) -> list[float]:
        """Return (copy time / time of `call`) for each round."""
        call()
        found = []
        for _ in range(self._rounds):
            self.copies.append(_seconds(lambda: self._destination.copy_(self._x)))
            found.append(self.copies[-1] / _seconds(call))
        return found


def _seconds(call: Callable[[], object]) -> float:
    begin = time.thread_time()
    call()
    return time.thread_time() - begin


def row(spec: str, x: Tensor, parts: Sequence[Part], baseline: CopyBaseline) -> str:
    """Return the table row of one compressor."""
    name, number = read_compressor(spec)
    compressor = make_compressor(spec, Settings())
    total = torch.zeros_like(x)
    coder = PerParameterCodec(compressor, x, parts)
    payload = coder.encode(x)
    size = sum(tensor.nbytes for tensor in payload)
    theory = THEORY.get(name)
    expected = sum(theory(part.shape.numel(), number or 0) for part in parts) if theory else None
    encoding = baseline.speed_ratios(lambda: coder.encode(x))
    with_feedback = ErrorFeedbackCodec(compressor, x, parts)
    feedback_encoding = baseline.speed_ratios(lambda: with_feedback.encode(x)) if is_biased(compressor) else None
    decoding = baseline.speed_ratios(lambda: coder.add(payload, total))
    cells = [_format_ratios(ratios) for ratios in (encoding, feedback_encoding, decoding)]
    bytes_ = f"{size / x.numel():.4f} | {'' if expected is None else f'{expected / x.numel():.4f}'}"
    return f"| {spec} | {bytes_} | {' | '.join(cells)} |"


def _format_ratios(ratios: list[float] | None) -> str:
    if ratios is None:
        return ""
    median_ratio = statistics.median(ratios)
    return f"{median_ratio:.2f} ({min(ratios):.2f}-{max(ratios):.2f})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--only", nargs="+", default=list(COMPRESSORS), metavar="NAME", help="compressors (default: all)"
    )
    parser.add_argument(
        "--network", default="resnet50", help="model whose parameter shapes are used (default: resnet50)"
    )
    parser.add_argument("--whole", action="store_true", help="compress the gradient as a single parameter")
    parser.add_argument("--rounds", type=int, default=7)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    keep_freed_memory()  # as in training
    parts = parts_of(arguments.network)
    count = parts[-1].start + parts[-1].shape.numel()
    if arguments.whole:
        parts = (Part("all", Size((count,)), 0),)
    parts = buckets(parts)
    x = torch.randn(count, generator=torch.Generator().manual_seed(0))
    baseline = CopyBaseline(x, arguments.rounds)
    print(f"{x.nbytes / 1e6:.1f} MB in {len(parts)} buckets; speed relative to a copy, median (min-max)\n")
    print("| | bytes per element | in theory | encode | encode with error feedback | decode and add |")
    print("|---|---|---|---|---|---|")
    for spec in arguments.only:
        print(row(spec, x, parts, baseline), flush=True)
    median = statistics.median(baseline.copies)
    print(f"\ncopying: {median * 1e3:.1f} ms, {x.nbytes / median / 1e9:.1f} GB/s")


if __name__ == "__main__":
    main()
