"""Compress many parameters in one pass, since on a GPU every operation costs a launch.

    x         | a a a a a | b b b b | c c |
    padded    | a a a a | a 0 0 0 | b b b b | c c 0 0 |        no block, here of 4, holds two parameters

A joined compressor takes the concatenation of its parameters and of their states. Its payload is the concatenation of
the payloads that they get one by one, so replicas on CPUs and on GPUs can work together.
"""

from collections.abc import Callable, Mapping, Sequence
from math import ceil
from typing import Any, override

import torch
from torch import Tensor

from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression.cast import BFloat16, Float16, Uncompressed
from pipeline.sync.compression.int8 import BLOCK, Int8, UnbiasedInt8, encode_blocks
from pipeline.sync.compression.ops.rng import JoinedNoise
from pipeline.sync.compression.protocol import Compressor, RandomCompressor, StatelessCompressor
from pipeline.sync.compression.sign import ScaledSign, signs, unit_signs
from pipeline.sync.compression.two_bit import WORD, TwoBit

BITS_PER_BYTE = 8


class Padding:
    """Pads each of several concatenated vectors to a multiple of `block` elements."""

    def __init__(self, lengths: Sequence[int], block: int) -> None:
        self._runs = [0]  # number of elements in each run between two gaps
        self._gaps: list[int] = []
        for length in lengths:
            self._runs[-1] += length
            if length % block:
                self._gaps.append(-length % block)
                self._runs.append(0)
        self._gaps.append(0)

    def add(self, x: Tensor, value: float = 0) -> Tensor:
        """Return x with the padding; x itself if it needs none."""
        if len(self._runs) == 1:
            return x
        filler = x.new_full((max(self._gaps),), value)
        pieces: list[Tensor] = []
        for run, gap in zip(torch.split(x, self._runs), self._gaps, strict=True):
            pieces += [run, filler[:gap]]
        return torch.cat(pieces)

    def remove(self, padded: Tensor) -> Tensor:
        """Invert `add`."""
        if len(self._runs) == 1:
            return padded
        lengths: list[int] = []
        for run, gap in zip(self._runs, self._gaps, strict=True):
            lengths += [run, gap]
        return torch.cat(torch.split(padded, lengths)[::2])

    def like(self, x: Tensor) -> Tensor:
        """Return a tensor with the padded size and the dtype and device of x, which takes no memory."""
        return x.new_empty(1).expand(sum(self._runs) + sum(self._gaps))


class JoinedInt8(StatelessCompressor):
    """`Int8` of several parameters."""

    def __init__(self, lengths: Sequence[int]) -> None:
        self._padding = Padding(lengths, BLOCK)

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        levels, units = encode_blocks(self._padding.add(x), [None])
        return (self._padding.remove(levels), units), memory

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        levels, units = payload
        padding = self._padding
        return padding.remove(Int8().decode((padding.add(levels), units), padding.like(like)))


class JoinedUnbiasedInt8(RandomCompressor, JoinedInt8):
    """`UnbiasedInt8` of several parameters, each with its own random state."""

    def __init__(self, lengths: Sequence[int], device: torch.device) -> None:
        super().__init__(lengths)
        self._noise = JoinedNoise(lengths, BLOCK, device)

    @override
    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        random_bits, after = self._noise.draw(memory[0])
        levels, units = encode_blocks(self._padding.add(x), [random_bits])
        return (self._padding.remove(levels), units), (after,)


class JoinedTwoBit(StatelessCompressor):
    """`TwoBit` of several parameters."""

    def __init__(self, compressor: TwoBit, lengths: Sequence[int]) -> None:
        self._compressor = compressor
        self._padding = Padding(lengths, WORD)

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        return self._compressor.encode(self._padding.add(x), memory)

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        return self._padding.remove(self._compressor.decode(payload, self._padding.like(like)))


class JoinedSign(StatelessCompressor):
    """`ScaledSign` of several parameters, each with its own scale."""

    def __init__(self, lengths: Sequence[int], device: torch.device) -> None:
        self._lengths = list(lengths)
        self._padding = Padding(lengths, BITS_PER_BYTE)
        self._divisors = torch.tensor([max(1, length) for length in lengths], dtype=torch.float64, device=device)
        self._byte_counts = torch.tensor([ceil(length / BITS_PER_BYTE) for length in lengths], device=device)

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        norms = torch._foreach_norm(torch.split(x, self._lengths), 1, dtype=torch.float64)
        scales = torch.stack(norms) / self._divisors
        bits = signs(self._padding.add(x, value=-1))  # the spare bits of a byte are 0
        return (bits, scales.to(torch.float32)), memory

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        bits, scales = payload
        decoded = unit_signs(bits, self._padding.like(like))
        byte_scales = scales.to(like.dtype).repeat_interleave(self._byte_counts, output_size=len(bits))
        decoded.view(-1, BITS_PER_BYTE).mul_(byte_scales[:, None])
        return self._padding.remove(decoded)


# A compressor's exact class (a subclass may compute differently) -> its joined form for given lengths and a device.
JOINED: Mapping[type, Callable[[Any, Sequence[int], torch.device], Compressor]] = {
    Uncompressed: lambda compressor, lengths, device: compressor,
    BFloat16: lambda compressor, lengths, device: compressor,
    Float16: lambda compressor, lengths, device: compressor,
    Int8: lambda compressor, lengths, device: JoinedInt8(lengths),
    UnbiasedInt8: lambda compressor, lengths, device: JoinedUnbiasedInt8(lengths, device),
    TwoBit: lambda compressor, lengths, device: JoinedTwoBit(compressor, lengths),
    ScaledSign: lambda compressor, lengths, device: JoinedSign(lengths, device),
}
