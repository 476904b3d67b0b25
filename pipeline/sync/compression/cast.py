"""Numbers rounded to bfloat16: the range of float32 with 8 bits of precision, in 2 bytes.

No compression: C(x) = x, to compare others with.

Numbers rounded to float16: 11 bits of precision between 6e-5 and 65504, in 2 bytes.
"""

from __future__ import annotations

import torch
from torch import Tensor

from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression.protocol import StatelessCompressor


class BFloat16(StatelessCompressor):
    """To the nearest, ties to even; beyond the largest, to the largest."""

    dtype = torch.bfloat16

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        most = torch.finfo(self.dtype).max
        return (x.to(self.dtype, copy=True).clamp_(-most, most),), memory

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        return payload[0].to(like)


class Uncompressed(StatelessCompressor):
    """x itself."""

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        return (x.clone(),), memory

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        return payload[0].to(like)


class Float16(BFloat16):
    """The same with that type: larger numbers become 65504, and those below 3e-8 nothing, until enough are left out."""

    dtype = torch.float16
