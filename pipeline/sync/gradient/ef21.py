"""EF21 with momentum: replicas track each other's gradient estimates by exchanging compressed differences.

Fatkhullin, Tyurin, Richtárik, "Momentum Provably Improves Error Feedback!", NeurIPS 2023, algorithm 1:

    v_i <- (1 - a) v_i + a g_i ;  c_i = C(v_i - h_i) ;  h_i <- h_i + c_i ;  x <- x - lr mean(h_i)

The residual v_i - h_i vanishes as v_i converges, even on non-IID data, where `ef_sgd`'s residual does not. With a = 1
this is the original EF21, for full gradients (Richtárik, Sokolov, Fatkhullin, NeurIPS 2021).

Replicas restart from h_i = v_i, sent uncompressed: at the start, after a sync point, and when membership changes.

Where it runs: `replicas/synchroniser_reducer.py` drives `combine`. Every replica gathers all payloads, and combines
them here.
"""

from collections.abc import Mapping, Sequence
from typing import override

import torch
from torch import Tensor

from pipeline.core.peers import Group
from pipeline.core.stateless_rng import draw
from pipeline.errors import GroupBroken
from pipeline.sync.comm_ops import CommGenerator, ReplicaContext, all_gather, average, locate
from pipeline.sync.compression.error_feedback import Ef21Feedback
from pipeline.sync.compression.per_parameter import PerParameterCodec, part_view
from pipeline.sync.compression.protocol import Compressor
from pipeline.sync.config import SyncConfig
from pipeline.sync.decentralized.motef import GRADIENT
from pipeline.sync.decentralized.neighbor_estimates import contractive_compressor
from pipeline.sync.protocol import GradientSynchroniser, Part

STREAM = "changes of gradients"


class Ef21(GradientSynchroniser):
    """Gives the optimiser the mean of all h_i as its gradient.

    Args:
        follow: a, the weight of a new gradient in v_i.
        afterwards: the optimiser's own momentum, which is applied on top; only reported.
        seed: seeds a random compressor.
    """

    state_keys: frozenset[str] = frozenset({GRADIENT})
    per_replica_keys: frozenset[str] = frozenset({GRADIENT})

    def __init__(self, compressor: Compressor, *, follow: float = 0.1, afterwards: float = 0.0, seed: int = 0) -> None:
        self._compressor = compressor
        self._alpha = follow
        self._optimizer_momentum = afterwards
        self._seed = seed
        self._parts: Sequence[Part] = ()
        self._v: Tensor | None = None  # (weights,)
        self._membership: tuple[Sequence[int], Mapping[int, int]] | None = None  # members and generations
        self._codec: PerParameterCodec  # holds h_i
        self._mean: Tensor  # mean of all h_i, (weights,)

    @override
    def describe(self, stages: int, pipelines: int) -> str:
        return (
            f"--momentum {self._optimizer_momentum:g} in addition to EF21's own (the paper uses 0)"
            if self._optimizer_momentum
            else ""
        )

    @override
    def begin(self, x: Tensor, parts: Sequence[Part] = (), context: ReplicaContext | None = None) -> None:
        self._parts = parts
        self._v = None
        self._membership = None

    @override
    def combine(self, gradient: Tensor, step: int, group: Group | None) -> CommGenerator[Tensor]:
        assert group is not None, "the coordinator forms the group"
        v = gradient.clone() if self._v is None else self._v.lerp(gradient, self._alpha)
        self._v = v
        if len(group.members) == 1:
            self._membership = None
            return v.clone()
        membership = (group.members, dict(group.generations or {}))
        mine = (yield from locate()).pipeline
        try:
            if membership == self._membership:
                payload = self._codec.encode(v)
                payloads = yield from all_gather(group, payload, STREAM, mine=mine)
                changes = torch.zeros_like(v)
                for received in payloads:
                    self._codec.add(received, changes)
                self._mean = self._mean.add(changes, alpha=1 / len(payloads))
            else:
                self._codec = self._make_codec(v, draw(self._seed, group.members.index(mine), step))
                self._mean = v
                self._membership = membership
                self._mean = yield from average(group, v)
        except GroupBroken:
            self._membership = None
            return v.clone()
        return self._mean.clone()

    @override
    def final_average(self, x: Tensor, group: Group) -> CommGenerator[Tensor]:
        # Replicas without a batch for the last update cannot tell that the others restarted without them.
        self._membership = None
        return super().final_average(x, group)

    def _make_codec(self, v: Tensor, seed: int) -> PerParameterCodec:
        codec = PerParameterCodec(self._compressor, v, self._parts, seed=seed, feedback=Ef21Feedback)
        for part, (h, *_) in zip(codec.parts, codec.memories, strict=True):
            h.copy_(part_view(v, part))
        return codec

    @override
    def state(self) -> dict[str, Tensor]:
        return {} if self._v is None else {GRADIENT: self._v}

    @override
    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        v = tensors.get(GRADIENT)
        self._v = None if v is None else v.clone()
        self._membership = None


def ef21(settings: SyncConfig) -> Ef21:
    afterwards = settings.momentum if settings.optimizer == "sgd" else 0.0
    return Ef21(contractive_compressor(settings), afterwards=afterwards, seed=settings.seed)
