"""Synchronous parameter server: servers average the gradients, and every replica makes the same update.

MXNet's kvstore `dist_sync`, with the optimiser on the workers as in BytePS (Jiang et al., OSDI 2020):

    x <- x - lr mean(g_i)        g_i ── offer ──► servers        join: all live replicas have pushed
                                 mean(g_i) ◄── mean ── servers   summed in pipeline order

A replica that is lost before it joins is not waited for. Once it has joined, its gradient counts even if it is lost.

Where it runs: `replicas/synchroniser_reducer.py` drives the pushes of `client.py`. The gradients are averaged on the
servers, in `replicas/parameter_server/shard_store.py`.
"""

from collections.abc import Sequence
from typing import override

from torch import Tensor

from pipeline.core.peers import Group
from pipeline.sync.comm_ops import CommGenerator, join
from pipeline.sync.parameter_server.base import ParameterServerSynchroniser
from pipeline.sync.parameter_server.client import ParameterServerClient
from pipeline.sync.protocol import ActsOn, Part, Partners


class DistSync(ParameterServerSynchroniser):
    """Synchronous parameter-server worker. The compressor sees gradients times `batch_size`: sums over the batch."""

    acts_on: frozenset[ActsOn] = frozenset({"gradients"})
    partners: Partners = "all"
    equal_batches: bool = True
    requests_own_group: bool = True
    overlaps_push: bool = True
    overlaps_pull: bool = True
    reports_unused: bool = True

    def __init__(self, gradients: ParameterServerClient, *, batch_size: int = 1) -> None:
        super().__init__(gradients)
        self._batch_size = batch_size

    @override
    def send_early(self, gradient: Tensor, start: int, step: int, *, learning_rate: float = 1.0) -> CommGenerator[None]:
        yield from self._offer(gradient, start, step)

    def _offer(
        self, gradient: Tensor, start: int | None, step: int, unused: Sequence[Part] = ()
    ) -> CommGenerator[None]:
        """Push the part of the gradient that is final and not yet on the servers."""
        if not self._begun:  # the servers need the size and the compressor; the backward may still write to `gradient`
            yield from self._start(gradient.new_zeros(gradient.shape))
        yield from self._served.offer(gradient, start=start, unit=1 / self._batch_size, update=step, unused=unused)

    @override
    def combine(self, gradient: Tensor, step: int, group: Group | None) -> CommGenerator[Tensor]:
        group_joined = yield from self._offer_and_join(gradient, step)
        return (yield from self._served.mean(group_joined, gradient))

    @override
    def combine_without(
        self, gradient: Tensor, step: int, unused: Sequence[Part]
    ) -> CommGenerator[tuple[Tensor, list[Part]]]:
        group_joined = yield from self._offer_and_join(gradient, step, unused)
        mean = yield from self._served.mean(group_joined, gradient)
        return mean, (yield from self._served.unused_by_all(group_joined, gradient, unused))

    def _offer_and_join(self, gradient: Tensor, step: int, unused: Sequence[Part] = ()) -> CommGenerator[Group]:
        yield from self._offer(gradient, None, step, unused)
        self._changes += 1
        return (yield from join(step))
