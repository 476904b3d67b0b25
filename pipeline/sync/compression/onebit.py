"""1-bit SGD: one sign bit per element, and one reconstruction value for each sign.

Seide, Fu, Droppo, Li, Yu, "1-Bit Stochastic Gradient Descent and its Application to Data-Parallel Distributed Training
of Speech DNNs", Interspeech 2014, with threshold 0, and per parameter instead of per column:

    C(x) = mean of all x_i >= 0 where x >= 0, mean of all x_i < 0 elsewhere       ceil(n / 8) + 8 bytes

These two values minimise the squared error.
"""

from operator import ge

import torch
from torch import Tensor

from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression.ops.bit_packing import decode_bytes, flags, pack, table
from pipeline.sync.compression.ops.chunking import pieces
from pipeline.sync.compression.protocol import StatelessCompressor


class OneBit(StatelessCompressor):
    """Payload: the bits as for `sign`, and the negative and the positive mean, (2,) float32."""

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        sums, counts = torch.zeros(2, 2, dtype=torch.float64, device=x.device)
        codes = [flags(ge, piece, 0.0) for piece in pieces(x)]
        for piece, code in zip(pieces(x), codes, strict=True):
            above = code.sum(dtype=torch.float64)
            counts += torch.stack([piece.numel() - above, above])
            sums += torch.stack([half.sum(dtype=torch.float64) for half in (piece.clamp(max=0), piece.clamp(min=0))])
        return (pack(codes, 1, x), (sums / counts.clamp_(min=1)).to(torch.float32)), memory

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        bits, means = (tensor.to(like.device) for tensor in payload)
        return decode_bytes(bits, table(means.to(like.dtype), torch.arange(8, device=like.device)), like)
