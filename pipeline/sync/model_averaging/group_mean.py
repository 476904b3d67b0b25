"""Model averaging, x <- mean over a group: the step that partial reduce and matched AD-PSGD share."""

from typing import override

from torch import Tensor

from pipeline.core.peers import Group
from pipeline.sync.comm_ops import CommGenerator, average, unless_broken
from pipeline.sync.protocol import BaseSynchroniser


class GroupMean(BaseSynchroniser):
    """Averages the weights over the group; if a member is lost, the others keep their own weights."""

    @override
    def mix(self, x: Tensor, step: int, group: Group | None, *, learning_rate: float = 1.0) -> CommGenerator[Tensor]:
        assert group is not None, "the coordinator forms the groups of an average"
        return unless_broken(average(group, x), x)
