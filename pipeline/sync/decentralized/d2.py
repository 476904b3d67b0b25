"""D2: gossip with a correction that removes the bias caused by non-IID data.

Tang, Lian, Yan, Zhang, Liu, "D2: Decentralized Training over Decentralized Data", ICML 2018, algorithm 1:

    x_i(t + 1) <- sum_j v_ij (2 x_j(t) - x_j(t - 1) - lr d_j(t) + lr d_j(t - 1))          first step: as D-PSGD

V = (I + W) / 2, since the paper needs eigenvalues above -1/3, which an even ring's W only just reaches. With the
updated weights u_i = x_i - lr d_i, this is D-PSGD with a correction c_i, the sum of all its earlier gossip steps:

    v_i <- u_i + c_i ;  c_i <- c_i + sum_j w_ij (v_j - v_i) / 2 ;  x_i <- u_i + c_i

In the paper's form a rounding error in x acts as a step and is repeated forever; this form only sums small differences.
D-PSGD stalls at a distance from the optimum that grows with the data's heterogeneity; D2 converges to the optimum.

Mixing with V is a difference from the D2 in RelaySGD's code.

Where it runs: `Mixer` (`replicas/mixers.py`) drives this file's arithmetic, through the `mix` of `base.py`.
"""

from collections.abc import Mapping
from typing import ClassVar, override

import torch
from torch import Tensor

from pipeline.core.topologies.matrices import Trait
from pipeline.core.topologies.topology import Topology
from pipeline.sync.comm_ops import CommGenerator
from pipeline.sync.config import GossipConfig
from pipeline.sync.decentralized.base import Gossip, Neighbours, topology_of

CORRECTION = "gossip_correction"


class D2(Gossip):
    """Gossips on the weights plus the accumulated correction."""

    needs: ClassVar[frozenset[Trait]] = frozenset({"balanced", "symmetric", "static"})
    paper: ClassVar[str] = "D2"
    state_keys: frozenset[str] = frozenset({CORRECTION})

    def __init__(self, topology: Topology) -> None:
        super().__init__(topology)
        self._correction: Tensor  # c_i, (weights,)

    @override
    def known(self) -> Mapping[str, Tensor]:
        return {CORRECTION: self._correction}

    @override
    def know(self, known: Mapping[str, Tensor]) -> None:
        self._correction = known[CORRECTION]

    @override
    def gossip(self, x: Tensor, near: Neighbours, learning_rate: float) -> CommGenerator[Tensor]:
        if near.first:
            self._correction = torch.zeros_like(x)
        corrected = x + self._correction
        theirs = yield from near.exchange((corrected,))
        difference = near.weighted(torch.zeros_like(x), lambda peer: theirs[peer][0].to(corrected) - corrected)
        self._correction = difference.div_(2).add_(self._correction)
        return x + self._correction


def d2(settings: GossipConfig) -> D2:
    return D2(topology_of(settings))
