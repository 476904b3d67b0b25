"""PowerSGD: replicas average two low-rank factors in place of each gradient matrix, with error feedback.

Vogels, Karimireddy, Jaggi, "PowerSGD: Practical Low-Rank Gradient Compression for Distributed Optimization", NeurIPS
2019, algorithms 1 and 2. For an n x m matrix, r (n + m) elements are averaged instead of n m:

    M_i <- g_i + e_i                            (n, m)
    P <- orthonormal(mean(M_i Q))               (n, r)
    Q_i <- M_i^T P ;  Q <- mean(Q_i)            (m, r), the warm start of the next step
    x <- x - lr P Q^T ;  e_i <- M_i - P Q_i^T

The authors' code keeps M_i - P Q^T as the residual. That residual has the same mean, which is all that x depends on,
but its per-replica values drift apart without bound. Vectors, and matrices that would not shrink, are averaged
uncompressed. If a member is lost during a step, a replica uses g_i and keeps e_i.

A GPU multiplies matrices of one shape as a batch, to save launches. The products with M_i and Q_i may round differently
on each device, since they are averaged or stay local. P and P Q^T have the same bits on any device and in any batch.

Where it runs: `replicas/synchroniser_reducer.py` drives `combine` before each update, and `replicas/p2p/allreduce.py`
averages the factors.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from math import isfinite
from typing import override

import torch
from torch import Tensor

from pipeline.core.peers import Group
from pipeline.core.stateless_rng import draw
from pipeline.errors import GroupBroken, UserError
from pipeline.sync.comm_ops import CommGenerator, ReplicaContext, average
from pipeline.sync.compression import make_compressor
from pipeline.sync.compression.low_rank import LowRank, product
from pipeline.sync.compression.ops.gram_schmidt import all_orthonormal
from pipeline.sync.compression.per_parameter import check_finite, part_view
from pipeline.sync.config import SyncConfig
from pipeline.sync.protocol import ERROR, GradientSynchroniser, Part

START = "powersgd_q"  # state key: each Q in column-major order, at its parameter's offset
MIN_BATCHES = 3  # a batch has at most a third of the weights, which bounds the temporaries of its products

Batch = tuple[Part, ...]


@dataclass(frozen=True)
class PowerSgdState:
    """The residual e_i, (weights,), and each parameter's Q; Q has no rows if the parameter is not compressed."""

    error: Tensor
    starts: Mapping[Part, Tensor]


class PowerSgd(GradientSynchroniser):
    """PowerSGD's `combine`. Residuals are per replica; P, Q and the resulting gradient are bit-identical everywhere.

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
        """Return the common gradient that replaces m, and this replica's next state, whose residual overwrites m."""
        batches = _batches(starts, max_elements=0 if m.is_cpu else len(m) // MIN_BATCHES)
        views = {part: part_view(m, part) for part in starts}
        vectors = [part for part, q in starts.items() if not len(q)]
        matrix_views = {part: views[part].view(-1, len(q)) for part, q in starts.items() if len(q)}
        matrices = {batch: _stack(batch, matrix_views) for batch in batches}
        old_q = {batch: _stack(batch, starts) for batch in batches}

        # Messages are in the order of the parameters, since other replicas may have other batches.
        first = views | _unstack({batch: matrices[batch] @ old_q[batch] for batch in batches})
        means = _unflatten((yield from average(group, _flatten(first))), first)
        p_by_part = dict(zip(matrix_views, all_orthonormal([means[part] for part in matrix_views]), strict=True))
        p = {batch: _stack(batch, p_by_part) for batch in batches}
        local_q = {batch: matrices[batch].mT @ p[batch] for batch in batches}
        if batches:
            local_q_by_part = _unstack(local_q)
            second = {part: local_q_by_part[part] for part in matrix_views}
            means |= _unflatten((yield from average(group, _flatten(second), part=1)), second)

        for batch in batches:
            matrices[batch].sub_(p[batch] @ local_q[batch].mT)
        _write(m, _unstack({batch: residuals for batch, residuals in matrices.items() if len(batch) > 1}))
        matrices.clear()  # free the stacked copies, to make room for the result

        used = torch.zeros_like(m)
        next_q = {}
        for batch in batches:
            q = _stack(batch, means)
            _write(used, _unstack({batch: product(p[batch], q)}))
            next_q[batch] = refill_zero_columns(q, old_q[batch])
        if vectors:
            _write(used, {part: means[part] for part in vectors})
            torch._foreach_zero_([views[part] for part in vectors])
        return used, PowerSgdState(m, {**starts, **_unstack(next_q)})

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
    """Return Q, (..., m, r), with its zero columns taken from `start`; power iteration would leave them zero."""
    return torch.where(q.any(-2, keepdim=True), q, start)


def _batches(starts: Mapping[Part, Tensor], *, max_elements: int) -> list[Batch]:
    """Group the compressed parameters by their shape as matrices. A matrix above `max_elements` stays alone."""
    by_shape: defaultdict[tuple[int, int], list[Part]] = defaultdict(list)
    for part, q in starts.items():
        if len(q):
            by_shape[part.shape[0], len(q)].append(part)
    batches: list[Batch] = []
    for (rows, columns), parts in by_shape.items():
        size = max(1, max_elements // (rows * columns))
        batches += [tuple(parts[at : at + size]) for at in range(0, len(parts), size)]
    return batches


def _stack(batch: Batch, matrices: Mapping[Part, Tensor]) -> Tensor:
    """Return a stacked copy of a batch's matrices, or its only matrix itself."""
    if len(batch) == 1:
        return matrices[batch[0]]
    return torch.stack([matrices[part] for part in batch])


def _unstack(stacks: Mapping[Batch, Tensor]) -> dict[Part, Tensor]:
    """Return a view of each matrix in results of `_stack`."""
    matrices: dict[Part, Tensor] = {}
    for batch, stack in stacks.items():
        matrices |= zip(batch, [stack] if len(batch) == 1 else stack.unbind(), strict=True)
    return matrices


def _write(x: Tensor, tensors: Mapping[Part, Tensor]) -> None:
    """Copy tensors to their parameters' places in x, in a few launches."""
    if tensors:
        places = [part_view(x, part) for part in tensors]
        torch._foreach_copy_(places, [tensor.flatten() for tensor in tensors.values()])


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
            f"--compressor {settings.compressor} is not supported with --sync powersgd, which sends low-rank factors; "
            "use low-rank:RANK"
        )
    return PowerSgd(factors, seed=settings.seed)
