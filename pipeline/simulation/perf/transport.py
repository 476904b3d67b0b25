"""The pipeline transport of a timed job: each message takes the time of its bytes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial

from typing_extensions import override

from pipeline.core.actions import Action
from pipeline.placement import Place
from pipeline.simulation.events.engine import Engine, VirtualTask, current_task
from pipeline.simulation.events.transport import Edge, Pipe
from pipeline.simulation.perf.job import TimedJob
from pipeline.simulation.perf.network import HostLinks
from pipeline.transport.protocol import Tensors

SMALL_MESSAGES = {"N": 64, "C": 24}  # bytes of a norm and of a batch index, by channel
Message = tuple[int, Tensors]
NOTHING: Message = (0, ())


class TimedEdge:
    """One channel between two workers; `due` returns the arrival time of a message sent now."""

    __slots__ = ("_due", "_engine", "_sent", "_waiting")

    def __init__(self, engine: Engine, due: Callable[[], float]) -> None:
        self._engine = engine
        self._due = due
        self._sent: list[tuple[float, Message]] = []  # a few at most
        self._waiting: VirtualTask | None = None

    def put(self, action: Action | None = None, message: Message = NOTHING) -> None:
        """Send a message; an empty one when used as an action handler."""
        due = self._due()
        self._sent.append((due, message))
        if self._waiting is not None:
            self._engine.wake(self._waiting, due)
            self._waiting = None

    def take(self, action: Action | None = None) -> Message:
        """Wait for the next message, and return it."""
        engine = self._engine
        if not self._sent:
            self._waiting = current_task()
            engine.pause()
        due, message = self._sent.pop(0)
        if due > engine.now:
            engine.busy_until(due)
        return message


class TimedPipe(Pipe):
    """The channels between the workers in `row`."""

    def __init__(self, job: TimedJob, network: HostLinks, row: Sequence[Place], engine: Engine) -> None:
        super().__init__(engine, lambda: 0.0)
        self._job = job
        self._network = network
        self._row = row
        self._spec = job.shape(row[0].pipeline)
        self._limits = job.hetero.edges(row) if job.hetero.links else {}
        self._limited_until = defaultdict[tuple[int, int], float](float)
        self._edges: dict[Edge, TimedEdge] = {}

    @override
    def put(self, edge: Edge, message: Message) -> None:
        self.edge(edge).put(message=message)

    @override
    def take(self, edge: Edge) -> Message:
        return self.edge(edge).take()

    def edge(self, edge: Edge) -> TimedEdge:
        """Return the channel object that sender and receiver share."""
        if edge not in self._edges:
            source, to, _ = edge
            nbytes = self._bytes_on(*edge)
            limit = self._limits.get((source, to))
            due = self._network.way(self._row[source].host, self._row[to].host, nbytes)
            if limit is not None:
                due = partial(self._limited, due, (source, to), nbytes / limit)
            self._edges[edge] = TimedEdge(self.engine, due)
        return self._edges[edge]

    def _limited(self, due: Callable[[], float], ends: tuple[int, int], seconds: float) -> float:
        """Return the arrival time under a --hetero bandwidth limit, which all channels of two workers share."""
        self._limited_until[ends] = max(self.engine.now, self._limited_until[ends]) + seconds
        return max(due(), self._limited_until[ends])

    def _bytes_on(self, source: int, to: int, channel: str) -> int:
        kind = channel[0]
        chunk = int(channel[1:] or 0)
        if kind in SMALL_MESSAGES:
            return SMALL_MESSAGES[kind]
        if kind in "TW":
            return self._job.link_bytes[(source, to) if kind == "W" else (to, source)]
        # a boundary has the number of the stage after it
        behind = [*self._spec.stages_of(to if kind == "A" else source).values()][chunk]
        remote = self._job.remote_activation_bytes if self._row[source].host != self._row[to].host else ()
        return (remote or self._job.activation_bytes)[behind - 1]
