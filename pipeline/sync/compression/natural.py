"""Natural compression: a power of two beside each number, by chance; what stays of a float32 is sign and exponent.

Horvath, Ho, Horvath, Sahu, Canini, Richtarik, "Natural Compression for Distributed Deep Learning", 2019:

    x = 1.25 * 2^e ──► 2^e with probability 0.75, 2^(e+1) with 0.25        E|C(x) - x|^2 <= |x|^2 / 8

    sign | exponent | mantissa + 23 random bits         what is carried over is the chance
"""

from __future__ import annotations

import torch
from torch import Tensor

from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression.ops.bit_packing import pack, unpack
from pipeline.sync.compression.ops.chunking import pieces
from pipeline.sync.compression.ops.rng import noise
from pipeline.sync.compression.protocol import RandomCompressor

MANTISSA, CODE = 23, 9  # bits
LARGEST = 2.0**127


class Natural(RandomCompressor):
    """Payload: 9 bits per number, packed."""

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        chance, after = noise(memory[0], x)

        def codes(piece: Tensor, drawn: Tensor) -> Tensor:
            bits = piece.to(torch.float32).clamp(-LARGEST, LARGEST).view(torch.int32)
            return bits.add_(drawn.bitwise_and_((1 << MANTISSA) - 1)) >> MANTISSA

        return (pack(map(codes, pieces(x), chance), CODE, x),), (after,)

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        found = torch.empty_like(like)
        for piece, codes in zip(pieces(found), unpack(payload[0], CODE, found), strict=True):
            piece.copy_((codes << MANTISSA).view(torch.float32))
        return found
