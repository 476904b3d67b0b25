"""Two bits per number: +T, -T or nothing, as MXNet's gradient compression of type 2bit.

    C(x) = T where x >= T, -T where x <= -T, else 0        codes 11, 10 and 00

What is left out has to be added to the next x (error feedback), so that a large number is sent in several steps. 16
codes are a 32-bit word: number i of it lies in byte i // 4, and in that the first one in the highest bits.
"""

from __future__ import annotations

from dataclasses import dataclass
from operator import ge, le

import torch
from torch import Tensor

from pipeline.errors import UserError
from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression.ops.bit_packing import filled, flags, looked_up, table
from pipeline.sync.compression.ops.chunking import chunk_size, pieces
from pipeline.sync.compression.ops.dispatch import numba_kernels_for
from pipeline.sync.compression.protocol import StatelessCompressor

WORD = 16  # numbers
_GATHER = 0x40100401  # times 4 bytes that are codes: the highest byte has them side by side, the first one highest


@dataclass(frozen=True)
class TwoBit(StatelessCompressor):
    """Payload: (ceil(n / 16),) int32."""

    threshold: float

    def __post_init__(self) -> None:
        if not self.threshold > 0:
            raise UserError(f"--compressor 2bit:{self.threshold:g}: expected a threshold above 0")

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        return (encode_signs(x, self.threshold),), memory

    def encode_with_error(self, x: Tensor, error: Tensor, left: Tensor) -> Payload | None:
        """See `ErrorFeedback`."""
        if not (loops := numba_kernels_for(x)):
            return None
        words = _no_codes(x)
        loops.two_bits_with_error(
            x.numpy(), error.numpy(), self.threshold, _GATHER, left.numpy(), words.numpy().view("B")
        )
        return (words,)

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        return decode_signs(payload[0], torch.full((), self.threshold, device=like.device), like)


def _no_codes(x: Tensor) -> Tensor:
    return x.new_zeros(-(-x.numel() // WORD), dtype=torch.int32)


def encode_signs(x: Tensor, threshold: float) -> Tensor:
    """Which numbers are at least this large, and their signs: the words, (ceil(n / 16),) int32."""
    words = _no_codes(x)
    packed = torch.split(words.view(torch.uint8), chunk_size(x) // 4)
    for piece, place in zip(pieces(x), packed, strict=True):
        above, below = flags(ge, piece, threshold), flags(le, piece, -threshold)
        codes = filled(above.mul_(3).add_(below, alpha=2), WORD)
        place.copy_(codes.view(torch.int32) * _GATHER >> 24)
    return words


def decode_signs(words: Tensor, size: Tensor, like: Tensor) -> Tensor:
    """This size, (), with the signs of the large numbers, and 0 for the others."""
    size = size.to(like)
    each = table(torch.stack([0 * size, 0 * size, -size, size]), torch.arange(6, -1, -2, device=like.device))
    return looked_up(words.to(like.device).view(torch.uint8), each, like)
