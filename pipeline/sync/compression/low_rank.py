"""Low-rank compression: an n x m parameter as the product of two factors with r columns, r (n + m) elements in all.

Vogels, Karimireddy, Jaggi, "PowerSGD: Practical Low-Rank Gradient Compression for Distributed Optimization", NeurIPS
2019, except that each replica computes and sends its own factors, without averaging them:

    P <- orthogonalised(M Q),  Q <- M^T P,  C(M) = P Q^T          a projection of M; Q warm-starts the next step

Vectors, and matrices that would not shrink, are sent uncompressed.
"""

from dataclasses import dataclass
from typing import override

import torch
from torch import Tensor

from pipeline.errors import UserError
from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression.protocol import StatelessCompressor


@dataclass(frozen=True)
class LowRank(StatelessCompressor):
    """Payload: P (n, r) and Q (m, r), or x and an empty Q if it is not compressed. State: Q."""

    rank: float

    def __post_init__(self) -> None:
        if not (self.rank >= 1 and float(self.rank).is_integer()):
            raise UserError(f"--compressor low-rank:{self.rank:g}: expected an integer rank of at least 1")

    @override
    def init(self, x: Tensor, seed: int = 0) -> Payload:
        rows = len(x) if x.dim() > 1 else 0
        columns = x.numel() // max(1, rows)
        r = int(self.rank)
        if r * (rows + columns) >= rows * columns:
            return (x.new_zeros((0, r), dtype=_compute_dtype(x)),)
        generator = torch.Generator().manual_seed(seed)
        return (torch.randn(columns, r, generator=generator).to(x.device, _compute_dtype(x)),)

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        (q,) = memory
        if not len(q):
            return (x.to(q.dtype, copy=True), q), memory
        m = x.view(-1, len(q)).to(q.dtype)
        p, _ = torch.linalg.qr(m @ q)
        q = m.T @ p
        return (p, q), (q,)

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        p, q = (tensor.to(like.device) for tensor in payload)
        if not len(q):
            return p.to(like)
        return product(p, q).flatten().to(like)


def product(p: Tensor, q: Tensor) -> Tensor:
    """Return P Q^T, (..., n, m), summed column by column, since a matrix product's rounding depends on the device."""
    total = p[..., :, None, 0] * q[..., None, :, 0]
    for column in range(1, q.shape[-1]):
        total += p[..., :, None, column] * q[..., None, :, column]
    return total


def _compute_dtype(x: Tensor) -> torch.dtype:
    """Return the dtype to compute in: at least float32."""
    return torch.promote_types(x.dtype, torch.float32)
