"""Low rank: a parameter of n rows and m columns as the product of two matrices with r columns: r (n + m) numbers.

Vogels, Karimireddy, Jaggi, "PowerSGD: Practical Low-Rank Gradient Compression for Distributed Optimization", NeurIPS
2019, where every replica has factors of its own, and sends them, for they are not averaged in between:

    P <- orthogonalised(M Q),  Q <- M^T P,  C(M) = P Q^T          a projection of M; the next M begins with this Q

Vectors, and matrices that would not become smaller, go as they are.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from pipeline.errors import UserError
from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression.protocol import StatelessCompressor


@dataclass(frozen=True)
class LowRank(StatelessCompressor):
    """Payload: P (n, r) and Q (m, r); or x and nothing. Memory: Q; without rows where x goes as it is."""

    rank: float

    def __post_init__(self) -> None:
        if not (self.rank >= 1 and float(self.rank).is_integer()):
            raise UserError(f"--compressor low-rank:{self.rank:g}: expected a whole number of columns, 1 or more")

    def init(self, x: Tensor, seed: int = 0) -> Payload:
        rows = len(x) if x.dim() > 1 else 0
        columns, r = x.numel() // max(1, rows), int(self.rank)
        if r * (rows + columns) >= rows * columns:
            return (x.new_zeros((0, r), dtype=_precise(x)),)
        chance = torch.Generator().manual_seed(seed)
        return (torch.randn(columns, r, generator=chance).to(x.device, _precise(x)),)

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        (q,) = memory
        if not len(q):
            return (x.to(q.dtype, copy=True), q), memory
        m = x.view(-1, len(q)).to(q.dtype)
        p, _ = torch.linalg.qr(m @ q)
        q = m.T @ p
        return (p, q), (q,)

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        """Sums the products in the order of the columns, as a multiplication of matrices does not on every device."""
        p, q = (tensor.to(like.device) for tensor in payload)
        if not len(q):
            return p.to(like)
        total = p[:, :1] * q[:, 0]
        for column in range(1, q.shape[1]):
            total += p[:, column : column + 1] * q[:, column]
        return total.flatten().to(like)


def _precise(x: Tensor) -> torch.dtype:
    """The type in which to multiply."""
    return torch.promote_types(x.dtype, torch.float32)
