"""PowerSGD: replicas average two low-rank factors in place of each gradient matrix, with error feedback.

Vogels, Karimireddy, Jaggi, "PowerSGD: Practical Low-Rank Gradient Compression for Distributed Optimization", NeurIPS
2019, algorithms 1 and 2. For an n x m matrix, r (n + m) elements are averaged instead of n m:

    M_i <- g_i + e_i                            (n, m)
    P <- orthonormal(mean(M_i Q))               (n, r)
    Q_i <- M_i^T P ;  Q <- mean(Q_i)            (m, r), the warm start of the next step
    x <- x - lr P Q^T ;  e_i <- M_i - P Q_i^T

The authors' code keeps M_i - P Q^T as the residual. That has the same mean, which is all that x depends on, but its
per-replica values drift apart without bound. Vectors, and matrices that would not shrink, are averaged uncompressed. If
a member is lost during a step, a replica uses g_i and keeps e_i.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from math import isfinite

import torch
from torch import Tensor
from typing_extensions import override

from pipeline.core.peers import Group
from pipeline.core.stateless_rng import draw
from pipeline.errors import GroupBroken, UserError
from pipeline.sync.comm_ops import CommGenerator, ReplicaContext, average
from pipeline.sync.compression import make_compressor
from pipeline.sync.compression.low_rank import LowRank
from pipeline.sync.compression.per_parameter import check_finite, part_view
from pipeline.sync.config import SyncConfig
from pipeline.sync.protocol import ERROR, GradientSynchroniser, Part

START = "powersgd_q"  # state key: each Q in column-major order, at its parameter's offset
DEPENDENT = 1e-10  # relative norm below which a column counts as linearly dependent


@dataclass(frozen=True)
class PowerSgdState:
    """The residual e_i, (weights,), and each parameter's Q; Q has no rows if the parameter is not compressed."""

    error: Tensor
    starts: Mapping[Part, Tensor]


class PowerSgd(GradientSynchroniser):
    """PowerSGD's `combine`. The residuals are per replica; P, Q and the resulting gradient are bit-identical on all.

    Args:
        factors: holds the rank r, and decides which parameters are compressed.
        seed: seeds the first Q.
    """

    def __init__(self, factors: LowRank, *, seed: int = 0) -> None:
        self._factors = factors
        self._seed = seed
        self._parts: Sequence[Part] = ()
        self._loaded: Mapping[str, Tensor] = {}  # loaded state, until the first step
        self._memory: PowerSgdState | None = None

    @property
    @override
    def state_keys(self) -> frozenset[str]:
        return frozenset({ERROR, START})

    @override
    def begin(self, x: Tensor, parts: Sequence[Part] = (), context: ReplicaContext | None = None) -> None:
        self._parts = parts
        self._loaded = {}
        self._memory = None

    @override
    def combine(self, gradient: Tensor, step: int, group: Group | None) -> CommGenerator[Tensor]:
        assert group is not None, "the coordinator forms the group"
        if self._memory is None:
            self._memory = self._initial_state(gradient)
        memory = self._memory
        m = gradient + memory.error
        if len(group.members) == 1:  # nothing is sent, so nothing is compressed
            self._memory = replace(memory, error=torch.zeros_like(m))
            return m.to(gradient.dtype)
        if not isfinite(m.sum()):  # a cheap test first; a sum of finite values can overflow too
            check_finite(m, tuple(memory.starts))
        try:
            used, self._memory = yield from self._averaged(m, memory.starts, group)
        except GroupBroken:
            return gradient
        return used.to(gradient.dtype)

    def _averaged(
        self, m: Tensor, starts: Mapping[Part, Tensor], group: Group
    ) -> CommGenerator[tuple[Tensor, PowerSgdState]]:
        """Return the common gradient that replaces m, and this replica's next state."""
        matrices = {part: part_view(m, part).view(-1, len(q)) for part, q in starts.items() if len(q)}
        first = {part: matrices[part] @ q if len(q) else part_view(m, part) for part, q in starts.items()}
        means = _unflatten((yield from average(group, _flatten(first))), first)
        p = all_orthonormal({part: means[part] for part in matrices})
        local_q = {part: matrix.T @ p[part] for part, matrix in matrices.items()}
        q = _unflatten((yield from average(group, _flatten(local_q), part=1)), local_q) if local_q else {}
        used = torch.zeros_like(m)
        error = torch.zeros_like(m)
        for part, mean in means.items():
            place = part_view(used, part)
            place.copy_(self._factors.decode((p[part], q[part]), place) if part in q else mean)
        for part, matrix in matrices.items():
            part_view(error, part).copy_((matrix - p[part] @ local_q[part].T).flatten())
        return used, PowerSgdState(
            error, {part: refill_zero_columns(q[part], old) if part in q else old for part, old in starts.items()}
        )

    def _initial_state(self, g: Tensor) -> PowerSgdState:
        error = self._loaded.get(ERROR)
        known = self._loaded.get(START)
        starts = {}
        for at, part in enumerate(self._parts or (Part("x", g.shape, 0),)):
            (q,) = self._factors.init(part_view(g, part).view(part.shape), draw(self._seed, at))
            if known is not None:
                q = refill_zero_columns(part_view(known, part)[: q.numel()].view(q.T.shape).T.to(q).contiguous(), q)
            starts[part] = q
        precise = torch.promote_types(g.dtype, torch.float32)
        return PowerSgdState(torch.zeros_like(g, dtype=precise) if error is None else error.to(precise), starts)

    @override
    def state(self) -> dict[str, Tensor]:
        if self._memory is None:
            return dict(self._loaded)
        start = torch.zeros_like(self._memory.error)
        for part, q in self._memory.starts.items():
            part_view(start, part)[: q.numel()] = q.T.flatten()
        return {ERROR: self._memory.error, START: start}

    @override
    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        self._loaded = {name: tensors[name].clone() for name in self.state_keys if name in tensors}
        self._memory = None


def refill_zero_columns(q: Tensor, start: Tensor) -> Tensor:
    """Return Q, (m, r), with its zero columns taken from `start`; power iteration would leave them zero forever."""
    return torch.where(q.any(0), q, start)


def all_orthonormal(matrices: Mapping[Part, Tensor]) -> dict[Part, Tensor]:
    """Apply `orthonormal` to each matrix, batching those with equally many rows."""
    by_rows: defaultdict[int, list[Part]] = defaultdict(list)
    for part, p in matrices.items():
        by_rows[len(p)].append(part)
    done: dict[Part, Tensor] = {}
    for parts in by_rows.values():
        done |= zip(parts, orthonormal(torch.stack([matrices[part] for part in parts])), strict=True)
    return done


def orthonormal(p: Tensor) -> Tensor:
    """Orthonormalise the columns of p, (..., n, r); a column that depends on earlier ones becomes 0.

    This is Gram-Schmidt in operations that round identically on every device. Matrix products and reductions sum in a
    device-specific order, which would let replicas drift apart.
    """
    done: list[Tensor] = []
    for column in p.double().unbind(-1):
        left = column
        for other in done:
            left = left - other * _sum(other * left)
        before = _sum(column * column).sqrt()
        after = _sum(left * left).sqrt()
        done.append(torch.where(after > DEPENDENT * before, left / after, 0.0))
    return torch.stack(done, -1).to(p.dtype)


def _sum(x: Tensor) -> Tensor:
    """Sum over the last dimension, to (..., 1), pairwise in a fixed order. Overwrites x."""
    while x.shape[-1] > 1:
        half = x.shape[-1] // 2
        x[..., :half] += x[..., -half:]
        x = x[..., :-half]
    return x


def _flatten(tensors: Mapping[Part, Tensor]) -> Tensor:
    return torch.cat([tensor.flatten() for tensor in tensors.values()])


def _unflatten(x: Tensor, like: Mapping[Part, Tensor]) -> dict[Part, Tensor]:
    """Invert `_flatten`, for tensors of these shapes."""
    pieces = torch.split(x, [tensor.numel() for tensor in like.values()])
    return {part: piece.view(tensor.shape) for (part, tensor), piece in zip(like.items(), pieces, strict=True)}


def powersgd(settings: SyncConfig) -> PowerSgd:
    factors = make_compressor(settings.compressor or "low-rank", settings)
    if not isinstance(factors, LowRank):
        raise UserError(
            f"--compressor {settings.compressor} with --sync powersgd: it sends low-rank factors; give low-rank:RANK"
        )
    return PowerSgd(factors, seed=settings.seed)
