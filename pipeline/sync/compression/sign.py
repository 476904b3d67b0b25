"""The scaled sign: one bit per element, and one scale for the whole vector.

Karimireddy, Rebjock, Stich, Jaggi, "Error Feedback Fixes SignSGD and other Gradient Compression Schemes", ICML 2019:

    C(x) = |x|_1 / n  sign(x)          sign(0) = 1, since one bit cannot encode 0; ceil(n / 8) + 4 bytes
"""

from functools import cache
from operator import ge

import torch
from torch import Tensor

from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression.ops.bit_packing import decode_bytes, flags, pack, table
from pipeline.sync.compression.ops.chunking import l1_norm, pieces
from pipeline.sync.compression.protocol import StatelessCompressor


class ScaledSign(StatelessCompressor):
    """Payload: the bits, 8 per byte and lowest first, and the mean magnitude as a float32."""

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        scale = l1_norm(x) / max(1, x.numel())
        return (signs(x), scale.to(torch.float32)), memory

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        bits, scale = (tensor.to(like.device) for tensor in payload)
        return decode_bytes(bits, _signs_of_bytes(like.dtype, like.device) * scale.to(like.dtype), like)


@cache
def _signs_of_bytes(dtype: torch.dtype, device: torch.device) -> Tensor:
    return table(torch.tensor([-1, 1], dtype=dtype, device=device), torch.arange(8, device=device))


def signs(x: Tensor) -> Tensor:
    """Pack one bit per element, 1 where x >= 0: (ceil(n / 8),) uint8."""
    return pack((flags(ge, piece, 0.0) for piece in pieces(x)), 1, x)


def unit_signs(bits: Tensor, like: Tensor) -> Tensor:
    """Unpack `signs` to a new vector of 1 and -1."""
    return decode_bytes(bits, _signs_of_bytes(like.dtype, like.device), like)
