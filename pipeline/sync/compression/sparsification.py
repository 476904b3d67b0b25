"""Top-k: the k largest numbers as they are, zero for the rest.

Stich, Cordonnier, Jaggi, "Sparsified SGD with Memory", NeurIPS 2018. 8 bytes for each of the k.

Random-k: k numbers that chance chooses, zero for the rest; their places are drawn again where they arrive.

Stich, Cordonnier, Jaggi, "Sparsified SGD with Memory", NeurIPS 2018. 4 bytes for each of the k, and 8. Every
place is as likely as any other:

    x   | . o . . | . . . o | o . . . | . . o . |      one of every n / k neighbours, where chance begins to count

A few numbers of a vector, and zeros for the rest.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import sqrt
from operator import ge

import torch
from torch import Tensor

from pipeline.errors import UserError
from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression.ops.bit_packing import filled, flags
from pipeline.sync.compression.ops.chunking import PIECE, pieces
from pipeline.sync.compression.ops.rng import take
from pipeline.sync.compression.protocol import RandomCompressor, StatelessCompressor

SAMPLE = 1 << 15  # numbers


@dataclass(frozen=True)
class TopK(StatelessCompressor):
    """Payload: k values and their int32 places; k is this part of all, and one at least."""

    part: float

    def __post_init__(self) -> None:
        if not 0 < self.part <= 1:
            raise UserError(f"--compressor top-k:{self.part:g}: expected the part that is sent, above 0 and at most 1")

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        places = largest(x, kept(x.numel(), self.part))
        return (x.index_select(0, places), places.to(torch.int32)), memory

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        values, places = payload
        return scattered(values, places, like)


def largest(x: Tensor, k: int) -> Tensor:
    """Where the k largest of |x| stand, (k,) int64, in any order.

    A selection among all numbers takes a CPU a hundred times as long as reading them. So a few of them tell a bound
    that some more than k will reach, and the selection is among those; if they are fewer after all, among all.
    """
    if x.device.type == "cpu" and x.numel() > 4 * SAMPLE and k < x.numel() // 8:
        places = _not_below(x, _bound(x, k))
        if len(places) >= k:
            return places.index_select(0, x.index_select(0, places).abs().topk(k, sorted=False).indices)
    return x.abs().topk(k, sorted=False).indices


def _bound(x: Tensor, k: int) -> float:
    """A size that k numbers of x reach, unless a sample of them is off by four standard deviations."""
    sample = x[:: x.numel() // SAMPLE | 1].abs()  # an odd step: the rows of a matrix are even as a rule
    expected = k * len(sample) / x.numel()
    reached = sample.topk(round(expected + 4 * sqrt(expected) + 4)).values[-1]
    return max(float(reached), torch.finfo(x.dtype).tiny)


def _not_below(x: Tensor, bound: float) -> Tensor:
    """The places of all |x| >= bound, (m,) int64: looked for among eight numbers at a time, for most have none."""
    groups, found = [], []
    for number, piece in enumerate(pieces(x)):
        eights = filled(flags(ge, piece.abs(), bound), 8).view(torch.int64)
        having = eights.nonzero().view(-1)
        found.append(eights.index_select(0, having))
        groups.append(having.add_(number * (PIECE // 8)))
    hits = torch.cat(found).view(torch.uint8).nonzero().view(-1)
    return torch.cat(groups).mul_(8).index_select(0, hits >> 3).add_(hits & 7)


@dataclass(frozen=True)
class RandomK(RandomCompressor):
    """Payload: k values, and the state of chance from which their places follow; k is this part of all, at least one.

    They are as they are, and E|C(x) - x|^2 = (1 - k / n) |x|^2; or, unless `biased`, n / k times that, so that
    E[C(x)] = x and E|C(x) - x|^2 = (n / k - 1) |x|^2.
    """

    part: float
    biased: bool = True

    def __post_init__(self) -> None:
        if not 0 < self.part <= 1:
            raise UserError(f"--compressor random-k:{self.part:g}: expected the part that is sent, above 0, at most 1")

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        (state,) = memory
        k = kept(x.numel(), self.part)
        places, after = random_indices(state, x.numel(), k)
        return (x[places] * (1.0 if self.biased else x.numel() / max(1, k)), state), (after,)

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        values, state = payload
        places, _ = random_indices(state.to(like.device), like.numel(), len(values))
        return scattered(values, places, like)


def unbiased(part: float) -> RandomK:
    """The form that needs no error feedback."""
    return RandomK(part, biased=False)


def random_indices(state: Tensor, count: int, k: int) -> tuple[Tensor, Tensor]:
    """k different places of so many, (k,) int64; and the state after them."""
    drawn, after = take(state, k + 1)
    numbers = drawn.bitwise_and_((1 << 63) - 1)
    edges = torch.arange(k + 1, device=state.device).mul_(count).div_(max(1, k), rounding_mode="floor")
    within = numbers[1:] % edges.diff()
    return (edges[:-1] + within + numbers[0] % max(1, count)) % max(1, count), after


def kept(count: int, part: float) -> int:
    """How many of so many numbers are this part, and one at least.

    >>> kept(1000, 0.01), kept(3, 0.01), kept(0, 0.01)
    (10, 1, 0)
    """
    return min(count, max(1, round(part * count)))


def scattered(values: Tensor, places: Tensor, like: Tensor) -> Tensor:
    """The vector that has these values at these places, in new memory."""
    return torch.zeros_like(like).index_copy_(0, places.to(like.device, torch.int64), values.to(like))
