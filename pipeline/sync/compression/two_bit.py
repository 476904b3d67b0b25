"""MXNet's `2bit` gradient compression: each element becomes +T, -T or 0.

    C(x) = T where x >= T, -T where x <= -T, else 0        codes 11, 10 and 00

The compressor needs error feedback, which sends a large value over several steps. 16 codes form a 32-bit word: code i
is in byte i // 4, and the first code of a byte is in its highest bits.
"""

from dataclasses import dataclass
from math import ceil
from operator import ge, le

import torch
from torch import Tensor

from pipeline.errors import UserError
from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression.ops.bit_packing import decode_bytes, filled, flags, table
from pipeline.sync.compression.ops.chunking import chunk_size, pieces
from pipeline.sync.compression.ops.dispatch import numba_kernels_for
from pipeline.sync.compression.protocol import StatelessCompressor

WORD = 16  # codes per word
_GATHER = 0x40100401  # multiplying four one-code bytes by this packs them into the top byte, first code highest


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
        """Encode x + error and write the new residual to `left`, in one pass; see `ErrorFeedback`."""
        if not (kernels := numba_kernels_for(x)):
            return None
        words = _zero_words(x)
        kernels.two_bits_with_error(
            x.numpy(), error.numpy(), self.threshold, _GATHER, left.numpy(), words.numpy().view("B")
        )
        return (words,)

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        return decode_signs(payload[0], torch.full((), self.threshold, device=like.device), like)


def _zero_words(x: Tensor) -> Tensor:
    return x.new_zeros(ceil(x.numel() / WORD), dtype=torch.int32)


def encode_signs(x: Tensor, threshold: float) -> Tensor:
    """Encode the signs of the elements whose magnitude reaches the threshold, as (ceil(n / 16),) int32."""
    words = _zero_words(x)
    packed = torch.split(words.view(torch.uint8), chunk_size(x) // 4)
    for piece, place in zip(pieces(x), packed, strict=True):
        above = flags(ge, piece, threshold)
        below = flags(le, piece, -threshold)
        codes = filled(above.mul_(3).add_(below, alpha=2), WORD)
        place.copy_(codes.view(torch.int32) * _GATHER >> 24)
    return words


def decode_signs(words: Tensor, scale: Tensor, like: Tensor) -> Tensor:
    """Decode the words of `encode_signs` to plus or minus `scale`, (), and 0."""
    scale = scale.to(like)
    byte_values = table(torch.stack([0 * scale, 0 * scale, -scale, scale]), torch.arange(6, -1, -2, device=like.device))
    return decode_bytes(words.to(like.device).view(torch.uint8), byte_values, like)
