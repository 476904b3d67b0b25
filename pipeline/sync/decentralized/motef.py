"""MoTEF and BEER: compressed gossip with gradient tracking, so that each replica follows the global gradient.

Islamov, Gao, Stich, "Towards Faster Decentralized Stochastic Optimization with Communication Compression", ICLR 2025;
BEER (Zhao et al., NeurIPS 2022) is the case lambda = 1. With y and s as in CHOCO-SGD, kept for both x and v:

    m' <- (1 - lambda) m + lambda g ;  v <- v + gamma (s_v - y_v) + m' - m ;  m <- m'        v and m have the same mean
    x  <- x - lr v + gamma (s_x - y_x) ;  y_x and y_v follow x and v by C(x - y_x) and C(v - y_v), in one message

m starts at 0; starting at the first gradient would weight one batch like the next 1 / lambda together. After a restart,
and for a single replica, v = m.

Unlike the authors' code, this module scales `sign` by the mean magnitude, starts the tracked gradient at 0, and sends
the first messages uncompressed. A parameter without a gradient is skipped only while its tracked gradient is zero.

Where it runs: `Mixer` (`replicas/mixers.py`) drives this file's gossip, and `replicas/synchroniser_reducer.py` gives it
the gradients.
"""

from collections.abc import Mapping, Sequence
from typing import ClassVar, override

from torch import Tensor

from pipeline.core.peers import Group
from pipeline.core.topologies.matrices import Trait
from pipeline.core.topologies.topology import Topology
from pipeline.errors import UserError
from pipeline.sync.comm_ops import CommGenerator, ReplicaContext
from pipeline.sync.compression.protocol import Compressor
from pipeline.sync.config import SyncConfig
from pipeline.sync.decentralized.base import Gossip, Neighbours, topology_of
from pipeline.sync.decentralized.neighbor_estimates import (
    HEARD,
    OWN,
    NeighbourEstimates,
    contractive_compressor,
    default_stepsize,
    fixed_stepsize,
)
from pipeline.sync.protocol import ActsOn, Part

GRADIENT = "followed_gradient"  # m
COMMON = "common_gradient"  # v
V_SUFFIX = "_of_gradient"


class Motef(Gossip):
    """Gives the optimiser the tracked gradient v, and gossips after the update.

    Args:
        follow: lambda, the weight of a new gradient in m.
        stepsize: gamma; None derives it from the compressor.
        afterwards: the optimiser's own momentum, which is applied on top; only reported.
    """

    acts_on: frozenset[ActsOn] = frozenset({"gradients", "parameters"})
    requests_own_group: bool = True  # `combine` needs no group
    needs: ClassVar[frozenset[Trait]] = frozenset({"balanced", "symmetric", "static"})
    paper: ClassVar[str] = "MoTEF"
    state_keys: frozenset[str] = frozenset({GRADIENT, COMMON, OWN, HEARD, OWN + V_SUFFIX, HEARD + V_SUFFIX})

    def __init__(
        self,
        topology: Topology,
        compressor: Compressor,
        *,
        follow: float = 0.1,
        stepsize: float | None = None,
        afterwards: float = 0.0,
    ) -> None:
        super().__init__(topology)
        self._compressor = compressor
        self._lambda = follow
        self._afterwards = afterwards
        self._stepsize = default_stepsize(compressor) if stepsize is None else stepsize
        self._x_estimates = NeighbourEstimates(compressor)
        self._v_estimates = NeighbourEstimates(compressor)
        self._m: Tensor | None = None  # m, (weights,); v has the same shape
        self._v: Tensor

    @override
    def describe(self, stages: int, pipelines: int) -> str:
        text = super().describe(stages, pipelines)
        more = f", plus --momentum {self._afterwards:g} (the paper uses 0)" if self._afterwards else ""
        return f"{text}, consensus step size {self._stepsize:g}{more}" if text else ""

    @override
    def begin(self, x: Tensor, parts: Sequence[Part] = (), context: ReplicaContext | None = None) -> None:
        super().begin(x, parts, context)
        self._m = None

    @override
    def known(self) -> Mapping[str, Tensor]:
        return {COMMON: self._v, **self._x_estimates.known(), **self._v_estimates.known(V_SUFFIX)}

    @override
    def know(self, known: Mapping[str, Tensor]) -> None:
        self._v = known[COMMON]
        self._x_estimates, self._v_estimates = (
            NeighbourEstimates.as_known(known, self._compressor, self._parts, of) for of in ("", V_SUFFIX)
        )

    @override
    def state(self) -> dict[str, Tensor]:
        return {} if self._m is None else {GRADIENT: self._m, **super().state()}

    @override
    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        super().load_state(tensors)
        m = tensors.get(GRADIENT)
        self._m = None if m is None else m.clone()

    @override
    def combine(self, gradient: Tensor, step: int, group: Group | None) -> CommGenerator[Tensor]:
        before = self._m
        m = self._lambda * gradient if before is None else before.lerp(gradient, self._lambda)
        self._m = m
        if before is None or not (self._named or self._resumed):
            self._v = m
        else:
            self._v = self._v + (m - before)
            if self._whole:
                self._v.add_(self._v_estimates.heard - self._v_estimates.own, alpha=self._stepsize)
        return self._v.clone()
        yield

    @override
    def gossip(self, x: Tensor, near: Neighbours, learning_rate: float) -> CommGenerator[Tensor]:
        assert self._m is not None, "combine() must be called before mix()"
        if near.first:
            self._x_estimates, self._v_estimates = (NeighbourEstimates(self._compressor, self._parts) for _ in range(2))
            self._v = self._m
        elif self._whole:
            x = x + self._stepsize * (self._x_estimates.heard - self._x_estimates.own)
        x_payload = self._x_estimates.advance(x, near)
        v_payload = self._v_estimates.advance(self._v, near)
        theirs = yield from near.exchange((*x_payload, *v_payload))
        self._x_estimates.receive({peer: payload[: len(x_payload)] for peer, payload in theirs.items()}, near)
        self._v_estimates.receive({peer: payload[len(x_payload) :] for peer, payload in theirs.items()}, near)
        return x


def motef(settings: SyncConfig, *, follow: float | None = None) -> Motef:
    """Build MoTEF; raises `UserError` for a lambda above 1."""
    if settings.motef_lambda > 1:
        raise UserError(f"--motef-lambda {settings.motef_lambda:g}: expected a number in (0, 1], such as 0.1")
    return Motef(
        topology_of(settings),
        contractive_compressor(settings),
        follow=settings.motef_lambda if follow is None else follow,
        stepsize=fixed_stepsize(settings),
        afterwards=settings.momentum if settings.optimizer == "sgd" else 0.0,
    )


def beer(settings: SyncConfig) -> Motef:
    return motef(settings, follow=1.0)
