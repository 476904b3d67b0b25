"""PowerSGD: replicas average two thin matrices in place of every gradient matrix; what those leave out comes later.

Vogels, Karimireddy, Jaggi, "PowerSGD: Practical Low-Rank Gradient Compression for Distributed Optimization", NeurIPS
2019, algorithms 1 and 2. For a matrix of n rows and m columns r (n + m) numbers are averaged instead of n m:

    M_i <- g_i + e_i                            (n, m)
    P <- orthonormal(mean(M_i Q))               (n, r)
    Q_i <- M_i^T P ;  Q <- mean(Q_i)            (m, r), with which the next step begins
    x <- x - lr P Q^T ;  e_i <- M_i - P Q_i^T

The paper's program keeps M_i - P Q^T. The mean of the e_i, on which alone x depends, is the same; but those grow apart
for ever, and these stay as small as what is left out. Vectors, and matrices that would not become smaller, are averaged
as they are. Whoever misses a step, because a member was lost, uses g_i and keeps e_i.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from math import isfinite

import torch
from torch import Tensor

from pipeline.core.peers import Group
from pipeline.core.stateless_rng import draw
from pipeline.errors import GroupBroken, UserError
from pipeline.sync.comm_ops import CommGenerator, ReplicaContext, average
from pipeline.sync.compression import make_compressor
from pipeline.sync.compression.low_rank import LowRank
from pipeline.sync.compression.per_parameter import check_finite, part_view
from pipeline.sync.config import SyncConfig
from pipeline.sync.protocol import ERROR, GradientSynchroniser, Part

START = "powersgd_q"  # each Q, column after column, from where its parameter begins
NOTHING = 1e-10  # what is left of a column, as a part of it, when it was a sum of others


@dataclass(frozen=True)
class PowerMemory:
    """error: e_i, (weights,). starts: the Q of every parameter; without rows where it is averaged as it is."""

    error: Tensor
    starts: Mapping[Part, Tensor]


class PowerSgd(GradientSynchroniser):
    """The e_i are each replica's own; P and Q are equal on all, bit for bit, and so is the gradient that they make.

    factors: has r, and knows which parameters are worth it. seed: of the first Q.
    """

    def __init__(self, factors: LowRank, *, seed: int = 0) -> None:
        self._factors, self._seed = factors, seed
        self._parts: Sequence[Part] = ()
        self._given: Mapping[str, Tensor] = {}  # what to begin with
        self._memory: PowerMemory | None = None

    @property
    def remembers(self) -> frozenset[str]:
        return frozenset({ERROR, START})

    def begin(self, x: Tensor, parts: Sequence[Part] = (), standing: ReplicaContext | None = None) -> None:
        self._parts, self._given, self._memory = parts, {}, None

    def combine(self, gradient: Tensor, step: int, group: Group | None) -> CommGenerator[Tensor]:
        assert group is not None, "the coordinator forms the group"
        memory = self._memory = self._memory or self._begun(gradient)
        m = gradient + memory.error
        if len(group.members) == 1:  # nobody needs it small
            self._memory = replace(memory, error=torch.zeros_like(m))
            return m.to(gradient.dtype)
        if not isfinite(m.sum()):  # if it is, all are; the sum of large ones may not be
            check_finite(m, tuple(memory.starts))
        try:
            used, self._memory = yield from self._averaged(m, memory.starts, group)
        except GroupBroken:
            return gradient
        return used.to(gradient.dtype)

    def _averaged(
        self, m: Tensor, starts: Mapping[Part, Tensor], group: Group
    ) -> CommGenerator[tuple[Tensor, PowerMemory]]:
        """The gradient that all use instead of m, and what this replica remembers of the rest."""
        matrices = {part: part_view(m, part).view(-1, len(q)) for part, q in starts.items() if len(q)}
        first = {part: matrices[part] @ q if len(q) else part_view(m, part) for part, q in starts.items()}
        means = _apart((yield from average(group, _end_to_end(first))), first)
        p = all_orthonormal({part: means[part] for part in matrices})
        own = {part: matrix.T @ p[part] for part, matrix in matrices.items()}
        q = _apart((yield from average(group, _end_to_end(own), part=1)), own) if own else {}
        used, error = torch.zeros_like(m), torch.zeros_like(m)
        for part, mean in means.items():
            place = part_view(used, part)
            place.copy_(self._factors.decode((p[part], q[part]), place) if part in q else mean)
        for part, matrix in matrices.items():
            part_view(error, part).copy_((matrix - p[part] @ own[part].T).flatten())
        return used, PowerMemory(
            error, {part: refill_zero_columns(q[part], old) if part in q else old for part, old in starts.items()}
        )

    def _begun(self, g: Tensor) -> PowerMemory:
        error, known = self._given.get(ERROR), self._given.get(START)
        starts = {}
        for at, part in enumerate(self._parts or (Part("x", g.shape, 0),)):
            (q,) = self._factors.init(part_view(g, part).view(part.shape), draw(self._seed, at))
            if known is not None:
                q = refill_zero_columns(part_view(known, part)[: q.numel()].view(q.T.shape).T.to(q).contiguous(), q)
            starts[part] = q
        precise = torch.promote_types(g.dtype, torch.float32)
        return PowerMemory(torch.zeros_like(g, dtype=precise) if error is None else error.to(precise), starts)

    def state(self) -> dict[str, Tensor]:
        if self._memory is None:
            return dict(self._given)
        start = torch.zeros_like(self._memory.error)
        for part, q in self._memory.starts.items():
            part_view(start, part)[: q.numel()] = q.T.flatten()
        return {ERROR: self._memory.error, START: start}

    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        self._given = {name: tensors[name].clone() for name in self.remembers if name in tensors}
        self._memory = None


def refill_zero_columns(q: Tensor, start: Tensor) -> Tensor:
    """Q, (m, r), with columns of `start` where its own are 0, as after a gradient of 0: they would stay so for ever."""
    return torch.where(q.any(0), q, start)


def all_orthonormal(matrices: Mapping[Part, Tensor]) -> dict[Part, Tensor]:
    """`orthonormal` of each; those of as many rows at once, for a few large steps cost less than many small ones."""
    alike: defaultdict[int, list[Part]] = defaultdict(list)
    for part, p in matrices.items():
        alike[len(p)].append(part)
    done: dict[Part, Tensor] = {}
    for parts in alike.values():
        done |= zip(parts, orthonormal(torch.stack([matrices[part] for part in parts])), strict=True)
    return done


def orthonormal(p: Tensor) -> Tensor:
    """The columns of p, (..., n, r), at right angles and of length 1; 0 for one that is a sum of those before it.

    This is the Gram-Schmidt process in steps that every device rounds alike: products of matrices, and sums, are added
    up in another order on each, and replicas would drift apart.
    """
    done: list[Tensor] = []
    for column in p.double().unbind(-1):
        left = column
        for other in done:
            left = left - other * _sum(other * left)
        before, after = _sum(column * column).sqrt(), _sum(left * left).sqrt()
        done.append(torch.where(after > NOTHING * before, left / after, 0.0))
    return torch.stack(done, -1).to(p.dtype)


def _sum(x: Tensor) -> Tensor:
    """Over the last dimension, (..., 1): its second half is added to the first until it has one number. Writes x."""
    while x.shape[-1] > 1:
        half = x.shape[-1] // 2
        x[..., :half] += x[..., -half:]
        x = x[..., :-half]
    return x


def _end_to_end(tensors: Mapping[Part, Tensor]) -> Tensor:
    return torch.cat([tensor.flatten() for tensor in tensors.values()])


def _apart(x: Tensor, like: Mapping[Part, Tensor]) -> dict[Part, Tensor]:
    """The inverse of `_end_to_end`, for tensors of these shapes."""
    pieces = torch.split(x, [tensor.numel() for tensor in like.values()])
    return {part: piece.view(tensor.shape) for (part, tensor), piece in zip(like.items(), pieces, strict=True)}


def powersgd(settings: SyncConfig) -> PowerSgd:
    factors = make_compressor(settings.compressor or "low-rank", settings)
    if not isinstance(factors, LowRank):
        raise UserError(
            f"--compressor {settings.compressor} with --sync powersgd: it sends thin matrices; give low-rank:RANK"
        )
    return PowerSgd(factors, seed=settings.seed)
