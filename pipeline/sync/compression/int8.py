"""One byte per number, and one size for every 256 of them, so that a large number spoils no others but these.

    C(x) = round(x / u) u        u = max |x| / 127 of the block; n + 4 ceil(n / 256) bytes

Dettmers, Lewis, Shleifer, Zettlemoyer, "8-bit Optimizers via Block-wise Quantization", ICLR 2022, keep momentum so.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import repeat

import torch
from torch import Tensor

from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression.ops.bit_packing import filled
from pipeline.sync.compression.ops.chunking import chunk_size, max_abs_along, pieces
from pipeline.sync.compression.ops.dispatch import numba_kernels_for
from pipeline.sync.compression.ops.rng import noise, rounded
from pipeline.sync.compression.ops.stochastic_rounding import quantisation_step
from pipeline.sync.compression.protocol import RandomCompressor, StatelessCompressor

BLOCK, MOST = 256, 127


class Int8(StatelessCompressor):
    """To the nearest. Payload: (n,) int8; u of the blocks, float32."""

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        if loops := numba_kernels_for(x):
            levels, units = _empty_payload(x)
            loops.nearest_levels(x.numpy(), BLOCK, MOST, levels.numpy(), units.numpy())
            return (levels, units), memory
        return _encode(x, repeat(None)), memory

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        levels, units = (tensor.to(like.device) for tensor in payload)
        found = torch.empty_like(like)
        for piece, level, unit in zip(pieces(found), pieces(levels), _units_of(units, found), strict=True):
            piece.copy_(_blocks(level).mul_(unit[:, None]).view(-1)[: piece.numel()])
        return found


class UnbiasedInt8(RandomCompressor, Int8):
    """Up or down by chance, so that E[C(x)] = x."""

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        chance, after = noise(memory[0], x)
        return _encode(x, chance), (after,)


def _empty_payload(x: Tensor) -> Payload:
    return torch.empty_like(x, dtype=torch.int8), x.new_empty(-(-x.numel() // BLOCK), dtype=torch.float32)


def _encode(x: Tensor, chance: Iterable[Tensor | None]) -> Payload:
    levels, units = _empty_payload(x)
    for piece, level, unit, drawn in zip(pieces(x), pieces(levels), _units_of(units, x), chance, strict=False):
        blocks = _blocks(piece)
        unit.copy_(quantisation_step(max_abs_along(blocks, 1), MOST))
        scaled = (blocks * unit.reciprocal()[:, None]).view(-1)[: piece.numel()]
        level.copy_(scaled.round_() if drawn is None else rounded(scaled, drawn).clamp_(-MOST, MOST))
    return levels, units


def _blocks(piece: Tensor) -> Tensor:
    """(blocks, 256) float32; zeros fill the last one."""
    return filled(piece.to(torch.float32), BLOCK).view(-1, BLOCK)


def _units_of(units: Tensor, x: Tensor) -> tuple[Tensor, ...]:
    """Those of the blocks of each of x's pieces."""
    return torch.split(units, chunk_size(x) // BLOCK)
