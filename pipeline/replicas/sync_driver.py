"""Run a synchroniser's communication generator, and keep statistics of the communication.

generator  ── request (average, exchange, ask servers ...) ──►  CommContext: coordinator and peer-to-peer I/O
           ◄── reply, or a recoverable error ─────────────────

A large vector is averaged in slices (`p2p/slices.py`), so that the buffers of every carrier stay small, and copying,
sending and summing can overlap. A mean does not depend on how its vector is sliced.
"""

import threading
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future
from contextlib import AbstractContextManager, closing, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor

from pipeline.coordination.rpc.retry import Backoff
from pipeline.core.peers import Group, Peer, is_server, peer_name
from pipeline.core.server_ring import ServerRing
from pipeline.errors import CoordinatorLost, Fenced, GroupBroken, TooFewReplicas
from pipeline.replicas.carrier import Carrier
from pipeline.replicas.comm_overlap import IncomingVector
from pipeline.replicas.p2p.communicator import Communicator
from pipeline.replicas.p2p.slices import MIN_SLICE_BYTES, SlicedGpuVector, SlicedVector, count_slices
from pipeline.replicas.parameter_server.shared_slots import LocalServers
from pipeline.stage.profiler_ranges import profiler_range
from pipeline.sync.comm_ops import (
    AskServers,
    Average,
    Broadcast,
    CommGenerator,
    Join,
    Locate,
    Payload,
    ReadClock,
    ReplicaContext,
    Request,
    WaveDone,
)
from pipeline.sync.compression.rounded_weights import WeightRounding
from pipeline.sync.parameter_server.client import fan_out

# Errors ignored in the middle of a step: the training loop meets them again where all stages can act together.
DEFERRED_ERRORS = (Fenced, CoordinatorLost, TooFewReplicas)

UNGUARDED = nullcontext()


class MixTotals(NamedTuple):
    """Cumulative statistics of a stage's synchronisation.

    Attributes:
        sizes: group size -> number of groups.
        staleness: updates between a copy of the weights and its correction -> number of corrections.
        waited_s, mixed_s: seconds spent waiting for partners, and communicating with them.
        broken: the number of groups that lost a member.
    """

    sizes: Counter[int]
    staleness: Counter[int]
    waited_s: float
    mixed_s: float
    broken: int

    @property
    def blocked_s(self) -> float:
        """The seconds for which training was blocked by synchronisation."""
        return self.waited_s + self.mixed_s

    @property
    def mixed(self) -> int:
        """The number of groups that had at least one other member."""
        return sum(times for size, times in self.sizes.items() if size > 1)


def mean_of(counts: Counter[int]) -> float:
    """Return the mean of a histogram, or 0 if it is empty."""
    total = sum(counts.values())
    return sum(value * times for value, times in counts.items()) / total if total else 0.0


class MixStats:
    """Thread-safe counters of a stage's synchronisation; `now` returns a copy."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._sizes: Counter[int] = Counter()
        self._staleness: Counter[int] = Counter()
        self._waited_s = self._mixed_s = 0.0
        self._broken = 0
        self.participants: tuple[Peer, ...] = ()  # the members of the last group

    def now(self) -> MixTotals:
        with self._lock:
            return MixTotals(self._sizes.copy(), self._staleness.copy(), self._waited_s, self._mixed_s, self._broken)

    def record_group(self, size: int, participants: Iterable[Peer] = ()) -> None:
        with self._lock:
            self.participants = tuple(sorted(participants))
            self._sizes[size] += 1

    def record_staleness(self, updates: int) -> None:
        """Record a correction that arrived `updates` updates after the weights were copied."""
        with self._lock:
            self._staleness[updates] += 1

    def record_broken(self) -> None:
        with self._lock:
            self._broken += 1

    def timed(self, wait: Callable[[int], object], now: Callable[[], float]) -> Callable[[int], None]:
        """Wrap `wait` so that its duration counts as mixing time."""

        def timed(count: int) -> None:
            started = now()
            wait(count)
            self.add_time(mixing_s=now() - started)

        return timed

    def add_time(self, *, waiting_s: float = 0.0, mixing_s: float = 0.0) -> None:
        with self._lock:
            self._waited_s += waiting_s
            self._mixed_s += mixing_s


class Groups(Protocol):
    """The part of the coordinator's client that forms groups and tracks the live pipelines."""

    @property
    def live(self) -> tuple[int, ...]: ...
    @property
    def fenced(self) -> bool: ...
    @property
    def generations(self) -> Mapping[int, int]: ...
    @property
    def lost_servers(self) -> frozenset[int]: ...
    @property
    def has_ended(self) -> bool: ...
    def ready(self, step: int, scope: str = "", *, parts: int = 0) -> Future[Group]: ...
    def clock(self, at_least: int = 0) -> Future[int]: ...
    def pushed(self, wave: int) -> Future[int]: ...


@dataclass(frozen=True)
class CommContext:
    """Serves the requests of a stage's synchroniser, through the coordinator and the peer-to-peer transport.

    Attributes:
        stage, stages, workers: as in `ReplicaContext`.
        shares: the fraction of this stage that each parameter server holds.
        copies: the number of servers that hold each slice.
        carrier: if set, moves the tensors of group operations in place of `communicator`.
        local_servers: if set, reaches the servers of this host through shared memory.
        min_slice_bytes: a vector up to this size is averaged whole; the same on all replicas.
        overwrites: an average may put the mean into its input's memory, and leaves garbage there if it fails.
        prefetched: a vector that this round may average, and that is on its way to the host already.
        rounding: what an average of the weights rounds between hosts. Only a mixer's context sets it.
    """

    groups: Groups
    communicator: Communicator
    stats: MixStats
    stage: int
    pipeline: int
    stages: int = 1
    shares: tuple[float, ...] = ()
    copies: int = 1
    carrier: Carrier | None = None
    local_servers: LocalServers | None = None
    min_slice_bytes: int = MIN_SLICE_BYTES
    overwrites: bool = False
    workers: tuple[tuple[int, ...], ...] = ()
    prefetched: SlicedVector | None = None
    rounding: WeightRounding | None = None

    @property
    def replica_context(self) -> ReplicaContext:
        live = self.groups.live
        if self.pipeline not in live:
            live = tuple(sorted((*live, self.pipeline)))
        return ReplicaContext(
            self.stage, self.pipeline, live, self.stages, self.shares, self.groups.generations, self.workers
        )

    @property
    def ring(self) -> ServerRing:
        """The placement of slices on the live servers."""
        return ServerRing(len(self.shares), self.copies, self.groups.lost_servers)

    def answer(self, request: Request, arriving: IncomingVector | None = None) -> Any:
        """Perform a request and return its reply. A vector pulled from servers is written into `arriving`, if given.

        Raises:
            GroupBroken: a member of the group was lost.
            Fenced, CoordinatorLost: this pipeline is cut off from the job.
            PeerLost: a partner did not reply before the deadline.
        """
        carrier: Carrier = self.carrier or self.communicator
        match request:
            case Average(group, x, part):
                self._check_live()
                return self.average(group, x, part)
            case Locate():
                return self.replica_context
            case Join(step):
                return self.record_group(self.groups.ready(step))
            case ReadClock(at_least):
                return self.groups.clock(at_least).result()
            case WaveDone(wave):
                return self.groups.pushed(wave).result()
            case AskServers(like=Tensor() as like):
                arriving = arriving or IncomingVector(self._vector_like(like))
                self._ask_servers(request, arriving)
                return arriving.x
            case AskServers():
                return self._ask_servers(request, None)
        self._check_live()
        if isinstance(request, Broadcast):
            group = request.group
            members = group.members
            generations = group.generations
            return carrier.broadcast_from(request.x, members, group.round, request.root, generations=generations)
        generations = request.generations
        received = carrier.exchange(request.payloads, request.stream, request.number, generations=generations)
        if generations is None:  # else the group was recorded when it formed
            partners = [peer for peer, payload in received.items() if payload is not None]
            if partners:
                self.stats.record_group(1 + len(partners), [self.pipeline, *partners])
        return received

    def average(self, group: Group, x: Tensor, part: int = 0) -> Tensor:
        """Return the group's mean of x, (n,); raises as `Carrier.average`."""
        carrier: Carrier = self.carrier or self.communicator
        vector = self.prefetched
        if vector is None or vector.x is not x:
            travels_whole = x.nbytes <= self.min_slice_bytes and self.rounding is None
            if travels_whole or x.dim() != 1 or len(group.members) == 1:
                return carrier.average(x, group.members, group.round, part=part, generations=group.generations)
            vector = self.sliced(x)
        with closing(vector):
            carrier.average_slices(vector, group.members, group.round, part=part, generations=group.generations)
        return vector.result

    def sliced(self, x: Tensor) -> SlicedVector:
        """Return x, (n,), in the slices in which it is averaged. The caller must close it."""
        p2p = self.communicator
        count = count_slices(x.nbytes, self.min_slice_bytes)
        if x.is_cpu:
            vector = SlicedVector(x, p2p.memory, count=count, overwrites=self.overwrites)
        else:
            vector = SlicedGpuVector(x, p2p.memory, p2p.copier, count=count, overwrites=self.overwrites)
        vector.rounding = self.rounding
        return vector

    def _vector_like(self, x: Tensor) -> Tensor:
        return self.communicator.memory.like(x) if x.is_cpu else torch.empty_like(x)

    def _check_live(self) -> None:
        """Raise `Fenced` if this pipeline was declared lost: its weights are stale, and no group waits for it."""
        if self.groups.fenced:
            raise Fenced("this pipeline was declared lost")

    def _ask_servers(self, request: AskServers, arriving: IncomingVector | None) -> list[Payload]:
        """Send the requests to the servers, retrying while a connection or a server is down."""

        def keep(answer: Payload) -> Payload:
            if arriving is None:
                return answer
            for values in answer:
                arriving.put(values)
            return ()

        ask: Callable[..., list[Payload | None]] = self.communicator.ask
        if self.local_servers is not None and request.slice_bytes:
            ask = partial(self.local_servers.ask, reply_bytes=request.slice_bytes)
        backoff = Backoff("contacting the servers", limit_s=self.communicator.timeout_s, began=self.communicator.now())
        while True:
            self._check_live()
            requests, first = fan_out(request.questions, self.ring)
            if arriving is not None:
                arriving.begin()
            try:
                answers = ask(requests, request.stream, keep=keep)
                break
            except GroupBroken as broken:
                if not is_server(broken.pipeline):
                    raise
                failure = f"{peer_name(broken.pipeline)} is not responding"
            if self.groups.has_ended:  # no other server will take over
                raise CoordinatorLost(failure)
            self.communicator.pause(backoff.pause_s(failure, self.communicator.now()))
        replies = [answer for answer in answers if answer is not None]
        if len(replies) < len(answers):
            raise Fenced("the servers rejected this pipeline's request, since it was declared lost")
        return [replies[at] for at in first]

    def record_group(self, requested: Future[Group]) -> Group:
        """Wait for a requested group, record it in the statistics and return it."""
        group = requested.result()
        self.stats.record_group(len(group.members), group.members)
        return group


def drive_generator[T](
    generator: CommGenerator[T],
    comm_context: CommContext,
    arriving: IncomingVector | None = None,
    *,
    guard: AbstractContextManager[Any] = UNGUARDED,
) -> T | None:
    """Run a communication generator to its end and return its result, or None if a fault has aborted it.

    Args:
        arriving: receives the vector from the servers piece by piece (`BaseSynchroniser.overlaps_pull`).
        guard: held while the generator computes, but not while its requests are performed.
    """
    reply: Callable[[], Request] = lambda: next(generator)  # noqa: E731
    while True:
        try:
            with guard:
                request = reply()
        except StopIteration as end:
            result: T = end.value
            return result
        except (GroupBroken, *DEFERRED_ERRORS):  # the generator has not handled the fault
            return None
        try:
            with profiler_range(type(request).__name__):
                answer = comm_context.answer(request, arriving)
        except (GroupBroken, *DEFERRED_ERRORS) as error:
            if isinstance(error, GroupBroken):
                comm_context.stats.record_broken()
            reply = partial(generator.throw, error)
        else:
            reply = partial(generator.send, answer)
