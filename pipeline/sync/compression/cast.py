"""Compression by casting to a 16-bit float, and the identity compressor as a baseline."""

import torch
from torch import Tensor

from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression.protocol import StatelessCompressor


class BFloat16(StatelessCompressor):
    """Casts to bfloat16 (float32's range, 8 bits of precision): rounds to nearest even, and saturates."""

    dtype = torch.bfloat16

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        limit = torch.finfo(self.dtype).max
        return (x.to(self.dtype, copy=True).clamp_(-limit, limit),), memory

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        return payload[0].to(like)


class Uncompressed(StatelessCompressor):
    """The identity, C(x) = x."""

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        return (x.clone(),), memory

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        return payload[0].to(like)


class Float16(BFloat16):
    """Casts to float16 (11 bits of precision): saturates at 65504, and flushes magnitudes below 3e-8 to zero."""

    dtype = torch.float16
