"""The transport between the workers of one pipeline on a virtual clock."""

from collections import defaultdict, deque
from collections.abc import Callable
from typing import Any

from pipeline.errors import PeerLost
from pipeline.simulation.events.engine import Engine, VirtualTask, current_task
from pipeline.transport.protocol import BaseTransport, Tensors

Edge = tuple[int, int, str]  # source, destination, channel


class Pipe:
    """The message queues of one incarnation of a pipeline."""

    def __init__(self, engine: Engine, delay_s: Callable[[], float]) -> None:
        self.engine = engine
        self.delay_s = delay_s
        self.queues: defaultdict[Edge, deque[tuple[int, Tensors]]] = defaultdict(deque)
        self.waiting: dict[Edge, VirtualTask] = {}
        self.free_at: defaultdict[Edge, float] = defaultdict(float)
        # (worker, peer) -> the worker waiting at an exchange (`tests/fuzz/ordered_transport.py`)
        self.at_exchange: dict[tuple[int, int], Any] = {}

    def due(self, edge: Edge) -> float:
        """Return the arrival time of a message sent now."""
        return self.engine.now + self.delay_s()

    def put(self, edge: Edge, message: tuple[int, Tensors]) -> None:
        """Send a message."""

        def arrive() -> None:
            self.queues[edge].append(message)
            if edge in self.waiting:
                self.engine.wake(self.waiting.pop(edge))

        self.free_at[edge] = max(self.due(edge), self.free_at[edge])
        self.engine.at(self.free_at[edge], arrive)

    def take(self, edge: Edge) -> tuple[int, Tensors]:
        """Wait for the next message of an edge, and return it."""
        while not self.queues[edge]:
            self.waiting[edge] = current_task()
            self.engine.pause()
        return self.queues[edge].popleft()


class PipeEnd(BaseTransport):
    """One worker's `Transport`."""

    bytes_sent = 0

    def __init__(self, pipe: Pipe, worker: int) -> None:
        self._pipe = pipe
        self._worker = worker

    def post(self, source: int, channel: str, microbatch: int) -> None:
        return None

    def send(self, to: int, channel: str, microbatch: int, tensors: Tensors) -> None:
        self._pipe.put((self._worker, to, channel), (microbatch, tensors))

    def recv(self, source: int, channel: str, microbatch: int) -> Tensors:
        number, tensors = self._pipe.take((source, self._worker, channel))
        if number != microbatch:
            raise PeerLost(f"worker {self._worker} expected {channel} {microbatch} from {source}, got {number}")
        return tensors

    def flush(self) -> None:
        return None

    def close(self) -> None:
        return None
