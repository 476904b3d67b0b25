"""Base class of the synchronisers that keep weights or gradients on parameter servers.

x    | weights: read from the servers | the rest: averaged over the replicas |        at a sync point
"""

from collections.abc import Mapping, Sequence
from typing import override

from torch import Tensor

from pipeline.core.peers import Group
from pipeline.sync.comm_ops import CommGenerator, ReplicaContext, average
from pipeline.sync.parameter_server.client import ParameterServerClient
from pipeline.sync.protocol import BaseSynchroniser, Part, Slice


class ParameterServerSynchroniser(BaseSynchroniser):
    """A synchroniser whose only persistent state is the state of its `ParameterServerClient`."""

    uses_servers: bool = True

    def __init__(self, served: ParameterServerClient) -> None:
        self._served = served
        self._count = 0  # how many leading elements of x are weights
        self._begun = False
        self._changes = 0  # server updates for this pipeline since `load_state`

    @property
    @override
    def state_keys(self) -> frozenset[str]:
        return self._served.state_keys

    @property
    @override
    def slices(self) -> Sequence[Slice]:
        return self._served.slices

    @override
    def notes(self) -> Mapping[str, float]:
        return {"changes": self._changes}

    @override
    def begin(self, x: Tensor, parts: Sequence[Part] = (), context: ReplicaContext | None = None) -> None:
        self._count = x.numel()
        self._served.begin(parts)

    def _start(self, like: Tensor) -> CommGenerator[None]:
        """On the first call, offer the servers initial values, (weights,); they keep any values that they have."""
        if not self._begun:
            yield from self._served.start(like)
            self._begun = True

    def _settled(self, x: Tensor, group: Group) -> CommGenerator[tuple[Tensor, Tensor]]:
        """Return the servers' weights, and the group's mean of the rest of x."""
        rest = x[self._count :]
        if rest.numel():
            rest = yield from average(group, rest)
        return (yield from self._served.read(x[: self._count])), rest

    @override
    def state(self) -> dict[str, Tensor]:
        return self._served.state()

    @override
    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        self._begun = False
        self._changes = 0
        self._served.load_state(tensors)
