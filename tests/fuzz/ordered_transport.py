"""NCCL's rules for the transfers of a pipeline, on the virtual clock.

A send only queues. An exchange blocks until the peer reaches its own exchange; the messages then travel for a while.
Where replicas mix over NCCL too, no transfer may be in flight when a worker asks for its group, and none may be
launched until that round has ended.
"""

from collections import Counter, defaultdict
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, override

from pipeline.coordination.rpc.client_api import ClientApi
from pipeline.core.actions import Action
from pipeline.core.peers import Group
from pipeline.simulation.events.transport import Pipe, PipeEnd
from pipeline.transport.protocol import HOST_CHANNELS, Tensors


class OrderedPipeEnd(PipeEnd):
    """One worker's `Transport`; it raises RuntimeError when a rule is violated."""

    def __init__(self, pipe: Pipe, worker: int) -> None:
        super().__init__(pipe, worker)
        self._queued = defaultdict[int, list[tuple[str, int, Tensors]]](list)
        self._launched = Counter[tuple[int, str]]()  # receives that have not been used yet
        self._complete_at = 0.0
        self._offer = (False, False)  # (sends, receives) of its current exchange
        self._in_round = False

    @override
    def send(self, to: int, channel: str, microbatch: int, tensors: Tensors) -> None:
        if channel in HOST_CHANNELS:
            super().send(to, channel, microbatch, tensors)
        else:
            self._queued[to].append((channel, microbatch, tensors))

    @override
    def exchange(self, peer: int, *, sends: bool, receives: bool) -> None:
        if self._in_round:
            raise RuntimeError(f"worker {self._worker} must not launch a pipeline transfer during an averaging round")
        self._offer = (sends, receives)
        waiting = self._pipe.at_exchange
        if (peer, self._worker) not in waiting:
            met = self._pipe.engine.future()
            waiting[self._worker, peer] = self, met
            met.result()
            return
        other, met = waiting.pop((peer, self._worker))
        if other._offer != (receives, sends):
            raise RuntimeError(f"workers {self._worker} and {peer} posted sends and receives that do not match")
        self._launch(other)
        other._launch(self)
        met.set_result(None)

    def _launch(self, to: OrderedPipeEnd) -> None:
        sends, _ = self._offer
        queued = self._queued.pop(to._worker, []) if sends else []
        for channel, microbatch, tensors in queued:
            edge = self._worker, to._worker, channel
            self._pipe.put(edge, (microbatch, tensors))
            to._launched[self._worker, channel] += 1
            for end in (self, to):
                end._complete_at = max(end._complete_at, self._pipe.free_at[edge])

    @override
    def recv(self, source: int, channel: str, microbatch: int) -> Tensors:
        if channel not in HOST_CHANNELS:
            if not self._launched[source, channel]:
                raise RuntimeError(f"worker {self._worker} awaits {channel} {microbatch}, but no receive was posted")
            self._launched[source, channel] -= 1
        return super().recv(source, channel, microbatch)

    @override
    def settle(self) -> None:
        while self._complete_at > self._pipe.engine.now:
            self._pipe.engine.busy_until(self._complete_at)

    @override
    def flush(self) -> None:
        self.settle()

    def begin_round(self) -> None:
        if self._complete_at > self._pipe.engine.now:
            raise RuntimeError(f"worker {self._worker} must not start averaging while a pipeline transfer is in flight")
        self._in_round = True

    def end_round(self, mix: Callable[[Action], object], action: Action) -> None:
        """Carry out the mix action that ends a round."""
        mix(action)
        self._in_round = False


class ObservedGroups:
    """A coordinator client that notifies the transport when a group is requested."""

    def __init__(self, groups: ClientApi, transport: OrderedPipeEnd) -> None:
        self._groups = groups
        self._transport = transport

    def __getattr__(self, name: str) -> Any:
        return getattr(self._groups, name)

    def ready(self, step: int, scope: str = "", section: int | None = None, *, parts: int = 0) -> Future[Group]:
        self._transport.begin_round()
        return self._groups.ready(step, scope, section, parts=parts)
