"""Natural compression: stochastic rounding to a power of two, which keeps only a float32's sign and exponent.

Horvath, Ho, Horvath, Sahu, Canini, Richtarik, "Natural Compression for Distributed Deep Learning", 2019:

    x = 1.25 * 2^e ──► 2^e with probability 0.75, 2^(e+1) with 0.25        E|C(x) - x|^2 <= |x|^2 / 8

    sign | exponent | mantissa + 23 random bits         the carry into the exponent does the rounding
"""

import torch
from torch import Tensor

from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression.ops.bit_packing import pack, unpack
from pipeline.sync.compression.ops.chunking import pieces
from pipeline.sync.compression.ops.rng import noise
from pipeline.sync.compression.protocol import RandomCompressor

MANTISSA = 23  # bits
CODE = 9  # bits
LARGEST = 2.0**127


class Natural(RandomCompressor):
    """Payload: 9 bits per element, packed."""

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        random_bits, after = noise(memory[0], x)

        def codes(piece: Tensor, random: Tensor) -> Tensor:
            bits = piece.to(torch.float32).clamp(-LARGEST, LARGEST).view(torch.int32)
            return bits.add_(random.bitwise_and_((1 << MANTISSA) - 1)) >> MANTISSA

        return (pack(map(codes, pieces(x), random_bits), CODE, x),), (after,)

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        decoded = torch.empty_like(like)
        for piece, codes in zip(pieces(decoded), unpack(payload[0], CODE, decoded), strict=True):
            piece.copy_((codes << MANTISSA).view(torch.float32))
        return decoded
