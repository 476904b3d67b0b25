"""D-PSGD: every replica takes a part of its neighbours' weights after every update.

Lian, Zhang, Zhang, Hsieh, Zhang, Liu, "Can Decentralized Algorithms Outperform Centralized Algorithms?", NeurIPS 2017;
first the update, then the mixing, as in their section 4:

    x_i <- sum_j W[i][j] (x_j - lr d_j)          d: the local direction, with momentum, which stays where it is

On the complete graph all take the mean of all, which is an all-reduce of gradients where the optimiser is plain SGD.
"""

from __future__ import annotations

from typing import ClassVar

from torch import Tensor

from pipeline.core.topologies.matrices import is_uniform
from pipeline.sync.comm_ops import CommGenerator, average
from pipeline.sync.config import SyncConfig
from pipeline.sync.decentralized.base import Gossip, Neighbours, topology_of


class DPsgd(Gossip):
    """Gossips with the weights themselves."""

    paper: ClassVar[str] = "D-PSGD"

    def gossip(self, x: Tensor, near: Neighbours, learning_rate: float) -> CommGenerator[Tensor]:
        return average(near.group, x) if is_uniform(near.matrix) else near.mixed(x)


def d_psgd(settings: SyncConfig) -> DPsgd:
    return DPsgd(topology_of(settings))
