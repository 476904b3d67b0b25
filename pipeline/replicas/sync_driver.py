"""Carries a dialogue out through a stage's contacts, and counts what talking has brought and cost.

dialogue  ── request ──►  Contacts: what is our mean? what do you give for this? (mesh)
          ◄── answer ───
result: the new x, or None where it came to nothing
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, Protocol, TypeVar

import torch
from torch import Tensor

from pipeline.coordination.rpc.retry import Backoff
from pipeline.core.peers import Group, Peer, is_server, peer_name
from pipeline.core.server_ring import ServerRing
from pipeline.errors import CoordinatorLost, Fenced, GroupBroken, TooFewReplicas
from pipeline.replicas.carrier import Carrier
from pipeline.replicas.comm_overlap import IncomingVector
from pipeline.replicas.p2p.communicator import Communicator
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
from pipeline.sync.parameter_server.client import fan_out

T = TypeVar("T")
DEFERRED_ERRORS = (
    Fenced,
    CoordinatorLost,
    TooFewReplicas,
)  # the training loop meets them again where it can act on them


class MixTotals(NamedTuple):
    """What mixing has done and cost: group sizes, updates between a copy and its correction, seconds, broken groups."""

    sizes: Counter[int]
    staleness: Counter[int]
    waited_s: float
    mixed_s: float
    broken: int

    @property
    def blocked_s(self) -> float:
        """How long training stood still for them: until there were partners, and until all had mixed."""
        return self.waited_s + self.mixed_s

    @property
    def mixed(self) -> int:
        """How often this replica was in company."""
        return sum(times for size, times in self.sizes.items() if size > 1)


def mean_of(counts: Counter[int]) -> float:
    """The mean of what was counted, 0 where nothing was."""
    total = sum(counts.values())
    return sum(value * times for value, times in counts.items()) / total if total else 0.0


class MixStats:
    """Counts what the threads of a stage mix; whoever wants to know gets a copy, since they go on counting."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._sizes: Counter[int] = Counter()
        self._staleness: Counter[int] = Counter()
        self._waited_s = self._mixed_s = 0.0
        self._broken = 0
        self.participants: tuple[Peer, ...] = ()  # this replica and those it has met last

    def now(self) -> MixTotals:
        with self._lock:
            return MixTotals(self._sizes.copy(), self._staleness.copy(), self._waited_s, self._mixed_s, self._broken)

    def record_group(self, size: int, participants: Iterable[Peer] = ()) -> None:
        with self._lock:
            self.participants = tuple(sorted(participants))
            self._sizes[size] += 1

    def record_staleness(self, updates: int) -> None:
        """A correction came so many updates after its copy."""
        with self._lock:
            self._staleness[updates] += 1

    def record_broken(self) -> None:
        with self._lock:
            self._broken += 1

    def timed(self, wait: Callable[[int], object], now: Callable[[], float]) -> Callable[[int], None]:
        """The same wait, whose seconds count as spent mixing."""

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
    """Who forms groups and knows who is alive: `coordination.client.Client`."""

    @property
    def live(self) -> tuple[int, ...]: ...
    @property
    def fenced(self) -> bool: ...
    @property
    def generations(self) -> Mapping[int, int]: ...
    @property
    def lost_servers(self) -> frozenset[int]: ...
    def ready(self, step: int, scope: str = "") -> Future[Group]: ...
    def clock(self, at_least: int = 0) -> Future[int]: ...
    def pushed(self, wave: int) -> Future[int]: ...


@dataclass(frozen=True)
class CommContext:
    """How a stage reaches its replicas: whoever forms groups, and the wires to their members.

    stages: workers of a pipeline. shares: the part of this stage that each server keeps. copies: of everything there.
    carrier: moves the tensors of a group's rounds in place of `communicator`.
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

    @property
    def standing(self) -> ReplicaContext:
        live = self.groups.live
        if self.pipeline not in live:
            live = tuple(sorted((*live, self.pipeline)))
        return ReplicaContext(self.stage, self.pipeline, live, self.stages, self.shares, self.groups.generations)

    @property
    def ring(self) -> ServerRing:
        """Which servers have what, and count."""
        return ServerRing(len(self.shares), self.copies, self.groups.lost_servers)

    def answer(self, request: Request, arriving: IncomingVector | None = None) -> Any:
        """What a request of a dialogue brings; waits for it. `arriving`: where a vector from servers goes.

        Raises:
            GroupBroken, Fenced, CoordinatorLost: as their docstrings say.
            PeerLost: a partner did not answer before the deadline.
        """
        carrier: Carrier = self.carrier or self.communicator
        match request:
            case Average(group, x, part):
                self._check_live()
                return carrier.average(x, group.members, group.round, part=part, generations=group.generations)
            case Locate():
                return self.standing
            case Join(step):
                return self.record_group(self.groups.ready(step))
            case ReadClock(at_least):
                return self.groups.clock(at_least).result()
            case WaveDone(wave):
                return self.groups.pushed(wave).result()
            case AskServers(like=Tensor() as like):
                arriving = arriving or IncomingVector(
                    self.communicator.memory.like(like) if like.is_cpu else torch.empty_like(like)
                )
                self._ask_servers(request, arriving)
                return arriving.x
            case AskServers():
                return self._ask_servers(request, None)
        self._check_live()
        if isinstance(request, Broadcast):
            group = request.group
            members, generations = group.members, group.generations
            return carrier.broadcast_from(request.x, members, group.round, request.root, generations=generations)
        generations = request.generations
        theirs = carrier.exchange(request.payloads, request.stream, request.number, generations=generations)
        if generations is None:  # else it is in a group, which was counted when it met
            came = [peer for peer, payload in theirs.items() if payload is not None]
            if came:
                self.stats.record_group(1 + len(came), [self.pipeline, *came])
        return theirs

    def _check_live(self) -> None:
        """Else its weights are out of date, and no member of its groups waits for it any more."""
        if self.groups.fenced:
            raise Fenced("this pipeline was declared lost")

    def _ask_servers(self, request: AskServers, arriving: IncomingVector | None) -> list[Payload]:
        """Asks until there are answers: a connection may have broken, a link be down for a while, or a server lost."""

        def keep(answer: Payload) -> Payload:
            if arriving is None:
                return answer
            for numbers in answer:
                arriving.put(numbers)
            return ()

        patience = Backoff("reaching the servers", limit_s=self.communicator.timeout_s, began=self.communicator.now())
        while True:
            self._check_live()
            questions, first = fan_out(request.questions, self.ring)
            if arriving is not None:
                arriving.begin()
            try:
                answers = self.communicator.ask(questions, request.stream, keep=keep)
                break
            except GroupBroken as broken:
                if not is_server(broken.pipeline):
                    raise
                refusal = f"{peer_name(broken.pipeline)} does not answer"
            self.communicator.pause(patience.pause_s(refusal, self.communicator.now()))
        given = [answer for answer in answers if answer is not None]
        if len(given) < len(answers):
            raise Fenced("the servers have heard that this pipeline was lost")
        return [given[at] for at in first]

    def record_group(self, asked: Future[Group]) -> Group:
        """The group that was asked for, when it is known."""
        group = asked.result()
        self.stats.record_group(len(group.members), group.members)
        return group


def drive_generator(
    dialogue: CommGenerator[T], comm_context: CommContext, arriving: IncomingVector | None = None
) -> T | None:
    """Carries a dialogue out to its end: the new x, or None where it came to nothing, and weights stay as they are.

    arriving: where the vector goes that it asks servers for, of one that comes to that (`Synchroniser.gives_early`).
    """
    reply: Callable[[], Request] = lambda: next(dialogue)  # noqa: E731
    while True:
        try:
            request = reply()
        except StopIteration as end:
            result: T = end.value
            return result
        except (GroupBroken, *DEFERRED_ERRORS):  # the dialogue has no answer to it
            return None
        try:
            answer = comm_context.answer(request, arriving)
        except (GroupBroken, *DEFERRED_ERRORS) as error:
            if isinstance(error, GroupBroken):
                comm_context.stats.record_broken()
            reply = partial(dialogue.throw, error)
        else:
            reply = partial(dialogue.send, answer)
