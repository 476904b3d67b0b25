"""All-reduce: every update uses the mean of all replicas' gradients, as one process with all their samples would.

    x <- x - lr mean(g_i)

Where it runs: `replicas/reducer.py` has torch.distributed average buckets of gradients during the backward, through
`replicas/all_reduce.py`, or `replicas/int8_mean.py` under int8. This class serves only workers that are threads.
"""

from dataclasses import dataclass
from typing import override

from torch import Tensor

from pipeline.core.peers import Group
from pipeline.sync.comm_ops import CommGenerator, average
from pipeline.sync.protocol import GradientSynchroniser


@dataclass(frozen=True, kw_only=True)
class AllReduce(GradientSynchroniser):
    """Averages the gradients of all replicas."""

    @override
    def combine(self, gradient: Tensor, step: int, group: Group | None) -> CommGenerator[Tensor]:
        assert group is not None, "the coordinator forms the group"
        return average(group, gradient)
