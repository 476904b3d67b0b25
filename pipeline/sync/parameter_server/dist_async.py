"""Asynchronous parameter server: servers apply each gradient on arrival, and no replica waits for another.

MXNet's kvstore `dist_async`; Dean et al., "Large Scale Distributed Deep Networks", NeurIPS 2012 (Downpour SGD):

    replica   g = gradient at its x          x <- w
    servers   w <- update(w, g, lr)          the optimiser runs there, with one state for all replicas

The learning rate is sent with the gradient. The last layers' gradients are pushed, and their weights pulled, while the
backward still runs; the weights are used once the backward is over. Staleness compensation is done by the servers
(`pipeline.replicas.parameter_server.optimizer`).
So a replica that is lost during a backward may have updated only the last layers.

Where it runs: `replicas/mixers.py` drives the pushes and pulls of `client.py`. The servers apply each gradient, in
`replicas/parameter_server/shard_store.py` and `optimizer.py` next to it.
"""

from collections.abc import Callable, Sequence
from typing import override

from torch import Tensor, cat

from pipeline.core.peers import Group
from pipeline.sync.comm_ops import CommGenerator
from pipeline.sync.parameter_server.base import ParameterServerSynchroniser
from pipeline.sync.parameter_server.client import ParameterServerClient
from pipeline.sync.protocol import Part, Partners

SQUARES = "squares"  # state key of dc-asgd-adaptive's mean squared gradient


class DistAsync(ParameterServerSynchroniser):
    """Asynchronous parameter-server worker of one stage; x is laid out as | weights | their gradient | the rest |.

    Args:
        batch_size: as for `DistSync`.

    Attributes:
        unused: returns the parameters that had no gradient in the last update; the servers' optimiser skips them.
    """

    partners: Partners = "none"
    server_side_optimizer: bool = True
    overlaps_push: bool = True
    overlaps_pull: bool = True

    def __init__(self, weights: ParameterServerClient, *, batch_size: int = 1) -> None:
        super().__init__(weights)
        self._batch_size = batch_size
        self.unused: Callable[[], Sequence[Part]] = tuple
        self._pulled: list[Tensor] = []  # weights pulled during the backward, last range first

    @override
    def attach_stage(self, *, unused: Callable[[], Sequence[Part]], copies_results: bool) -> None:
        self.unused = unused

    @override
    def send_early(self, gradient: Tensor, start: int, step: int, *, learning_rate: float = 1.0) -> CommGenerator[None]:
        if self._begun:  # otherwise the servers may have no weights yet
            self._pulled.append((yield from self._step(gradient, start, step, learning_rate)))

    def _step(self, gradient: Tensor, start: int | None, step: int, rate: float) -> CommGenerator[Tensor]:
        unused = self.unused() if start is None else ()  # parameters pushed early all have gradients
        return self._served.step(gradient, rate, start=start, unit=1 / self._batch_size, update=step, unused=unused)

    @override
    def mix(self, x: Tensor, step: int, group: Group | None, *, learning_rate: float = 1.0) -> CommGenerator[Tensor]:
        n = self._count
        pulled = self._pulled
        self._pulled = []
        yield from self._start(x[:n])
        pulled.append((yield from self._step(x[n : 2 * n], None, step, learning_rate)))
        if sum(map(len, pulled)) != n:  # this pipeline was declared lost during the backward
            return x
        self._changes += 1
        return cat([*reversed(pulled), x[n:]])

    @override
    def final_average(self, x: Tensor, group: Group) -> CommGenerator[Tensor]:
        """Return the servers' weights, and the group's mean of the rest of x."""
        yield from self._start(x[: self._count])  # this replica may have made no update
        return cat((yield from self._settled(x, group)))
