"""The pipeline transport of a timed job: each message takes a time that depends on its size."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from typing import override

from pipeline.core.actions import Action
from pipeline.core.nccl_kernels import TransferCost, transfer_cost
from pipeline.placement import Place
from pipeline.simulation.events.engine import Engine, VirtualTask, current_task
from pipeline.simulation.events.transport import Edge, Pipe
from pipeline.simulation.perf.communicator import Communicator, Parcel
from pipeline.simulation.perf.job import TimedJob
from pipeline.simulation.perf.network import HostLinks
from pipeline.transport.protocol import HOST_CHANNELS, Tensors
from pipeline.transport.reservations import MIN_REPEATS

SMALL_MESSAGES = {"N": 64, "C": 24}  # bytes of a norm and of a batch index, by channel
Message = tuple[int, Tensors]
NOTHING: Message = (0, ())


class TimedEdge:
    """One channel between two workers; `due` returns the arrival time of a message sent now."""

    __slots__ = ("_engine", "_sent", "_waiting", "due")

    def __init__(self, engine: Engine, due: Callable[[], float]) -> None:
        self._engine = engine
        self.due = due
        self._sent: list[tuple[float, Message]] = []  # a few at most
        self._waiting: VirtualTask | None = None

    def put(self, action: Action | None = None, message: Message = NOTHING) -> None:
        """Send a message; an empty one when used as an action handler."""
        self.deliver(self.due(), message)

    def deliver(self, due: float, message: Message) -> None:
        """Let a message arrive at the time `due`."""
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


class Lane:
    """One direction between two GPUs.

    Attributes:
        communicator: carries the lane's transfers, and by default the transfers in the other direction too.
        headers: the channel from the sender's host to the receiver's, which carries one header per transfer.
        queued: the messages for the next transfer.
        reserved: how many further transfers a header reserves in the steady state.
    """

    def __init__(self, communicator: Communicator, headers: TimedEdge, reserved: int) -> None:
        self.communicator = communicator
        self.headers = headers
        self.queued: list[Parcel] = []
        self.reserved = reserved
        self._headers_read = 0
        self._launched = 0
        self._used = 0

    def wait_for_layouts(self) -> None:
        """Block the receiver's host until it may launch the next transfer."""
        self._launched += 1
        self._read_headers(max(min(self._launched, MIN_REPEATS), self._launched - self.reserved))

    def wait_for_header(self) -> None:
        """Block the receiver's host until it may use the next message; a reserving lane has one message a transfer."""
        self._used += 1
        if self.reserved:
            self._read_headers(self._used)

    def _read_headers(self, count: int) -> None:
        while self._headers_read < count:
            self.headers.take()
            self._headers_read += 1

    def take_queued(self) -> list[Parcel]:
        """Return the messages of the next transfer; the sender's device has computed them."""
        messages = self.queued
        self.queued = []
        return messages


class LaneEdge(TimedEdge):
    """A channel between two GPUs, whose messages wait for a transfer of their lane."""

    __slots__ = ("_lane",)

    def __init__(self, engine: Engine, due: Callable[[], float], lane: Lane) -> None:
        super().__init__(engine, due)
        self._lane = lane

    @override
    def put(self, action: Action | None = None, message: Message = NOTHING) -> None:
        self._lane.queued.append(Parcel(self.due, partial(self.deliver, message=message)))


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
        self._lanes: dict[tuple[int, int], Lane] = {}

    @override
    def put(self, edge: Edge, message: Message) -> None:
        self.edge(edge).put(message=message)

    @override
    def take(self, edge: Edge) -> Message:
        return self.edge(edge).take()

    def edge(self, edge: Edge) -> TimedEdge:
        """Return the channel object that sender and receiver share."""
        if edge not in self._edges:
            source, to, channel = edge
            nbytes = self._bytes_on(*edge)
            limit = self._limits.get((source, to))
            is_over_nccl = self._spec.ordered and channel not in HOST_CHANNELS
            due = self._network.way(self._row[source].host, self._row[to].host, nbytes)
            if is_over_nccl and self._job.nccl_duplex:
                due = partial(self._with_fewer_sms, due, (source, to), nbytes)
            if limit is not None:
                due = partial(self._limited, due, (source, to), nbytes / limit)
            if is_over_nccl:
                self._edges[edge] = LaneEdge(self.engine, due, self.lane(source, to))
            else:
                self._edges[edge] = TimedEdge(self.engine, due)
        return self._edges[edge]

    def lane(self, source: int, to: int) -> Lane:
        """Return the lane from one worker's GPU to another's."""
        if (source, to) not in self._lanes:
            header_due = self._network.way(self._row[source].host, self._row[to].host, 0)
            reserved = self._spec.reserved_transfers(source).get(to, 0)
            if (to, source) in self._lanes and not self._job.nccl_duplex:
                communicator = self._lanes[to, source].communicator
            else:
                communicator = Communicator(self.engine, gpu_share=self._transfer_cost(source, to).gpu_share)
            self._lanes[source, to] = Lane(communicator, TimedEdge(self.engine, header_due), reserved)
        return self._lanes[source, to]

    def _with_fewer_sms(self, due: Callable[[], float], ends: tuple[int, int], nbytes: int) -> float:
        """Return the arrival time of a transfer whose limited SMs may not fill its link."""
        speed = self._job.speed_between(*(self._row[end].host for end in ends))
        return due() + nbytes / speed.bytes_per_s * (1 / self._transfer_cost(*ends).link_share - 1)

    def _transfer_cost(self, source: int, to: int) -> TransferCost:
        speed = self._job.speed_between(self._row[source].host, self._row[to].host)
        is_inside_a_host = self._row[source].host == self._row[to].host
        return transfer_cost(speed.bytes_per_s if is_inside_a_host else 0.0, is_duplex=self._job.nccl_duplex)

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
