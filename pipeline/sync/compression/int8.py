"""Block-wise 8-bit quantisation, with one scale per 256 elements, so that an outlier affects only its own block.

    C(x) = round(x / u) u        u = max |x| / 127 of the block; n + 4 ceil(n / 256) bytes

Dettmers, Lewis, Shleifer, Zettlemoyer, "8-bit Optimizers via Block-wise Quantization", ICLR 2022, use it for momenta.
"""

from collections.abc import Iterable
from itertools import repeat
from math import ceil
from typing import override

import torch
from torch import Tensor

from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression.ops.bit_packing import filled
from pipeline.sync.compression.ops.chunking import chunk_size, max_abs_along, pieces
from pipeline.sync.compression.ops.dispatch import numba_kernels_for
from pipeline.sync.compression.ops.rng import noise, rounded
from pipeline.sync.compression.ops.stochastic_rounding import quantisation_step
from pipeline.sync.compression.protocol import RandomCompressor, StatelessCompressor

BLOCK = 256
MAX_LEVEL = 127


class Int8(StatelessCompressor):
    """Rounds to nearest. Payload: (n,) int8, and the blocks' scales u as float32."""

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        if kernels := numba_kernels_for(x):
            levels, units = _empty_payload(x)
            kernels.nearest_levels(x.numpy(), BLOCK, MAX_LEVEL, levels.numpy(), units.numpy())
            return (levels, units), memory
        return encode_blocks(x, repeat(None)), memory

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        levels, units = (tensor.to(like.device) for tensor in payload)
        decoded = torch.empty_like(like)
        for piece, level, unit in zip(pieces(decoded), pieces(levels), _units_of(units, decoded), strict=True):
            piece.copy_(_blocks(level).mul_(unit[:, None]).view(-1)[: piece.numel()])
        return decoded


class UnbiasedInt8(RandomCompressor, Int8):
    """Rounds stochastically, so that E[C(x)] = x."""

    @override
    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        random_bits, after = noise(memory[0], x)
        return encode_blocks(x, random_bits), (after,)


def _empty_payload(x: Tensor) -> Payload:
    return torch.empty_like(x, dtype=torch.int8), x.new_empty(ceil(x.numel() / BLOCK), dtype=torch.float32)


def encode_blocks(x: Tensor, random_bits: Iterable[Tensor | None]) -> Payload:
    """Return the payload of x. `random_bits` yields each chunk's random bits, or None to round a chunk to nearest."""
    levels, units = _empty_payload(x)
    for piece, level, unit, bits in zip(pieces(x), pieces(levels), _units_of(units, x), random_bits, strict=False):
        blocks = _blocks(piece)
        unit.copy_(quantisation_step(max_abs_along(blocks, 1), MAX_LEVEL))
        scaled = (blocks * unit.reciprocal()[:, None]).view(-1)[: piece.numel()]
        level.copy_(scaled.round_() if bits is None else rounded(scaled, bits).clamp_(-MAX_LEVEL, MAX_LEVEL))
    return levels, units


def _blocks(piece: Tensor) -> Tensor:
    """Return the chunk as (blocks, 256) float32, zero-padded."""
    return filled(piece.to(torch.float32), BLOCK).view(-1, BLOCK)


def _units_of(units: Tensor, x: Tensor) -> tuple[Tensor, ...]:
    """Split the scales by chunk of x."""
    return torch.split(units, chunk_size(x) // BLOCK)
