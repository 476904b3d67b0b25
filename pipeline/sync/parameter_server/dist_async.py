"""Asynchronous data parallelism: servers make an update with every gradient at once, and nobody waits for anybody.

MXNet's kvstore `dist_async`; Dean et al., "Large Scale Distributed Deep Networks", NeurIPS 2012 (Downpour SGD):

    replica   g = gradient at its x          x <- w
    servers   w <- update(w, g, rate)        the optimiser, with one state for all replicas, is there

The rate travels with the gradient. The last layers' go there, and their weights come back, while the backward still
runs; they are used when it is over. What is known against stale gradients is a rule of the servers'
(`pipeline.replicas.parameter_server.optimizer`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from torch import Tensor, cat

from pipeline.core.peers import Group
from pipeline.sync.comm_ops import CommGenerator
from pipeline.sync.parameter_server.base import ParameterServerSynchroniser
from pipeline.sync.parameter_server.client import ParameterServerClient
from pipeline.sync.protocol import Part, Partners

SQUARES = "squares"  # what the rule dc-asgd-adaptive remembers of every weight


class DistAsync(ParameterServerSynchroniser):
    """One stage of one pipeline; x is | weights | their gradient | all else.

    Args:
        batch_size: as for `DistSync`.

    Attributes:
        unused: gives the parameters that had no gradient in the last update; the servers' optimiser skips them.
    """

    partners: Partners = "none"
    updates_elsewhere: bool = True
    sends_early: bool = True
    gives_early: bool = True

    def __init__(self, weights: ParameterServerClient, *, batch_size: int = 1) -> None:
        super().__init__(weights)
        self._batch_size = batch_size
        self.unused: Callable[[], Sequence[Part]] = tuple
        self._came: list[Tensor] = []  # the end of the next weights, from its last stretch to its first

    def send_early(self, gradient: Tensor, start: int, step: int, *, learning_rate: float = 1.0) -> CommGenerator[None]:
        if self._begun:  # else servers may have no weights yet
            self._came.append((yield from self._step(gradient, start, step, learning_rate)))

    def _step(self, gradient: Tensor, start: int | None, step: int, rate: float) -> CommGenerator[Tensor]:
        unused = self.unused() if start is None else ()  # what leaves during the backward has a gradient
        return self._served.step(gradient, rate, start=start, unit=1 / self._batch_size, update=step, unused=unused)

    def mix(self, x: Tensor, step: int, group: Group | None, *, learning_rate: float = 1.0) -> CommGenerator[Tensor]:
        n, came, self._came = self._count, self._came, []
        yield from self._start(x[:n])
        came.append((yield from self._step(x[n : 2 * n], None, step, learning_rate)))
        if sum(map(len, came)) != n:  # this pipeline was declared lost during the backward
            return x
        self._changes += 1
        return cat([*reversed(came), x[n:]])

    def settle(self, x: Tensor, group: Group) -> CommGenerator[Tensor]:
        """The servers' weights, and the mean of all else."""
        yield from self._start(x[: self._count])  # it may have made no update
        return cat((yield from self._settled(x, group)))
