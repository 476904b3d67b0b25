"""Sparsification: send k elements of a vector, and treat the rest as zero.

Stich, Cordonnier, Jaggi, "Sparsified SGD with Memory", NeurIPS 2018.

Top-k sends the elements of largest magnitude with their indices: 8 k bytes. Random-k sends random elements with the RNG
state, from which the receiver redraws the indices: 4 k + 8 bytes. Its sampling is stratified, and uniform:

    x   | . o . . | . . . o | o . . . | . . o . |      one of every n / k adjacent elements, from a random offset
"""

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
from pipeline.sync.compression.protocol import Compressor, RandomCompressor, StatelessCompressor

SAMPLE = 1 << 15  # elements sampled to estimate the top-k threshold


@dataclass(frozen=True)
class TopK(StatelessCompressor):
    """Payload: k values and their int32 indices; k is the fraction `part` of the elements, and at least 1."""

    part: float

    def __post_init__(self) -> None:
        if not 0 < self.part <= 1:
            raise UserError(f"--compressor top-k:{self.part:g}: expected the fraction to send, above 0 and at most 1")

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        indices = largest(x, kept(x.numel(), self.part))
        return (x.index_select(0, indices), indices.to(torch.int32)), memory

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        values, indices = payload
        return scattered(values, indices, like)


@dataclass(frozen=True)
class QuantisedTopK(StatelessCompressor):
    """Top-k whose values, in the order of their indices, pass through another stateless compressor."""

    part: float
    values: Compressor

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        indices = largest(x, kept(x.numel(), self.part)).sort().values
        return (*self.values.encode(x.index_select(0, indices), ())[0], indices.to(torch.int32)), memory

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        *values, indices = payload
        return scattered(self.values.decode(tuple(values), like.new_empty(len(indices))), indices, like)


def largest(x: Tensor, k: int) -> Tensor:
    """Return the indices of the k largest |x|, (k,) int64, in any order.

    On a CPU, `topk` takes about 100 times as long as reading x. So a sample gives a threshold that slightly more than k
    elements reach, and `topk` runs on those elements; if they are too few, it runs on all of x.
    """
    if x.device.type == "cpu" and x.numel() > 4 * SAMPLE and k < x.numel() // 8:
        candidates = _indices_at_least(x, _threshold(x, k))
        if len(candidates) >= k:
            return candidates.index_select(0, x.index_select(0, candidates).abs().topk(k, sorted=False).indices)
    return x.abs().topk(k, sorted=False).indices


def _threshold(x: Tensor, k: int) -> float:
    """Return a magnitude that k elements of x reach, unless the sample is off by four standard deviations."""
    sample = x[:: x.numel() // SAMPLE | 1].abs()  # an odd stride, since row lengths are usually even
    expected = k * len(sample) / x.numel()
    reached = sample.topk(round(expected + 4 * sqrt(expected) + 4)).values[-1]
    return max(float(reached), torch.finfo(x.dtype).tiny)


def _indices_at_least(x: Tensor, bound: float) -> Tensor:
    """Return the indices of all |x| >= bound, (m,) int64; scans eight flags at a time, since most are 0."""
    groups = []
    nonempty_words = []
    for number, piece in enumerate(pieces(x)):
        eights = filled(flags(ge, piece.abs(), bound), 8).view(torch.int64)
        nonempty = eights.nonzero().view(-1)
        nonempty_words.append(eights.index_select(0, nonempty))
        groups.append(nonempty.add_(number * (PIECE // 8)))
    hits = torch.cat(nonempty_words).view(torch.uint8).nonzero().view(-1)
    return torch.cat(groups).mul_(8).index_select(0, hits >> 3).add_(hits & 7)


@dataclass(frozen=True)
class RandomK(RandomCompressor):
    """Payload: k values, and the RNG state that gives their indices; k is the fraction `part`, and at least 1.

    If `biased`, the values are unscaled and E|C(x) - x|^2 = (1 - k / n) |x|^2. Otherwise they are scaled by n / k, so
    that E[C(x)] = x and E|C(x) - x|^2 = (n / k - 1) |x|^2.
    """

    part: float
    biased: bool = True

    def __post_init__(self) -> None:
        if not 0 < self.part <= 1:
            raise UserError(
                f"--compressor random-k:{self.part:g}: expected the fraction to send, above 0 and at most 1"
            )

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        (state,) = memory
        k = kept(x.numel(), self.part)
        indices, after = random_indices(state, x.numel(), k)
        return (x[indices] * (1.0 if self.biased else x.numel() / max(1, k)), state), (after,)

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        values, state = payload
        indices, _ = random_indices(state.to(like.device), like.numel(), len(values))
        return scattered(values, indices, like)


def unbiased(part: float) -> RandomK:
    """Return the unbiased variant, which needs no error feedback."""
    return RandomK(part, biased=False)


def random_indices(state: Tensor, count: int, k: int) -> tuple[Tensor, Tensor]:
    """Return k distinct indices below `count`, (k,) int64, and the next RNG state."""
    drawn, after = take(state, k + 1)
    numbers = drawn.bitwise_and_((1 << 63) - 1)
    edges = torch.arange(k + 1, device=state.device).mul_(count).div_(max(1, k), rounding_mode="floor")
    within = numbers[1:] % edges.diff()
    return (edges[:-1] + within + numbers[0] % max(1, count)) % max(1, count), after


def kept(count: int, part: float) -> int:
    """Return k: the fraction `part` of `count` elements, and at least 1.

    >>> kept(1000, 0.01), kept(3, 0.01), kept(0, 0.01)
    (10, 1, 0)
    """
    return min(count, max(1, round(part * count)))


def scattered(values: Tensor, indices: Tensor, like: Tensor) -> Tensor:
    """Return a new vector with these values at these indices, and zeros elsewhere."""
    return torch.zeros_like(like).index_copy_(0, indices.to(like.device, torch.int64), values.to(like))
