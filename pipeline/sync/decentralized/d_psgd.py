"""D-PSGD: after every update, each replica takes a weighted average of its own and its neighbours' weights.

Lian, Zhang, Zhang, Hsieh, Zhang, Liu, "Can Decentralized Algorithms Outperform Centralized Algorithms?", NeurIPS 2017;
first the update, then the mixing, as in their section 4:

    x_i <- sum_j W[i][j] (x_j - lr d_j)          d: the local step direction; momentum stays local

On the complete graph this is the global mean, which under plain SGD equals an all-reduce of the gradients.

Where it runs: `Mixer` (`replicas/mixers.py`) drives `base.py`, which mixes the neighbours' weights. On the complete
graph, `replicas/p2p/allreduce.py` computes their mean.
"""

from typing import ClassVar, override

from torch import Tensor

from pipeline.core.topologies.matrices import is_uniform
from pipeline.sync.comm_ops import CommGenerator, average
from pipeline.sync.config import GossipConfig
from pipeline.sync.decentralized.base import Gossip, Neighbours, topology_of


class DPsgd(Gossip):
    """Gossips on the uncompressed weights."""

    paper: ClassVar[str] = "D-PSGD"

    @override
    def gossip(self, x: Tensor, near: Neighbours, learning_rate: float) -> CommGenerator[Tensor]:
        return average(near.group, x) if is_uniform(near.matrix) else near.mixed(x)


def d_psgd(settings: GossipConfig) -> DPsgd:
    return DPsgd(topology_of(settings))
