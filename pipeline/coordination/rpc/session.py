"""What a worker's client decides, without thread, socket or clock: which questions wait, who is live, what is due.

    ask(JoinGroup(5, "")) ──► 7 ─┐             ┌─► payloads()   {"type": "ready", "n": 7, ...}       to the coordinator
    take(payload) ───────────────┼── Session ──┤
    connected(now), tick(now) ───┘             └─► events()     Settled(7, Group(41, (0, 2)))        to the asker
                                                                PipelineLost(1, generation=2, ...)   to the mesh

`pipeline.coordination.rpc.client` is the thread and the connection around it; a virtual network does as well
(`pipeline.simulation.events.coordinator`). Questions are numbered, and asked again after every new connection until
they are
answered; the coordinator answers each once (`pipeline.coordination.state.reply_cache`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import lru_cache
from math import inf
from typing import Any, NamedTuple

from pipeline.coordination.rpc.codec import Malformed, Message
from pipeline.coordination.rpc.errors import Replaced, Welcome, error_of
from pipeline.coordination.rpc.messages import (
    MAX_IN_FLIGHT,
    REQUESTS,
    Ack,
    Agreed,
    BatchGranted,
    ClockTime,
    DeclaredLost,
    ForwardedValue,
    Gathered,
    GroupFormed,
    Hello,
    JobStopped,
    MembershipSnapshot,
    NextBatch,
    Ping,
    PipelineJoined,
    PipelineLost,
    Refusal,
    RequestHeader,
    RequestKind,
    ServerLost,
    ServerReturned,
    StateSource,
    Superseded,
    WelcomeReply,
    name_of,
)
from pipeline.coordination.rpc.serializer import JSON_SERIALIZER, MalformedReply, Payload, Reply, Serializer
from pipeline.core.peers import Group
from pipeline.errors import CoordinatorLost, TooFewReplicas

MIN_SILENCE_S = 10.0  # the least silence of the coordinator that is taken for its end

Failure = Callable[[], Exception]  # makes a new one for everybody whom it concerns


class Resolved(NamedTuple):
    """What the question of this number has come to: a value, or an error."""

    number: int
    value: Any = None
    error: Exception | None = None


class MalformedMessage(NamedTuple):
    """Something came that is not understood here; said once."""

    text: str


SessionEvent = Resolved | PipelineLost | PipelineJoined | ServerLost | ServerReturned | MalformedMessage


class PendingRequest(NamedTuple):
    """A question that has no answer yet."""

    request: Message
    kind: RequestKind
    generation: int  # with which it was asked
    done: int | None  # what is said with it
    encoded: Payload


@lru_cache(maxsize=16)
def _by_pipeline(peers: tuple[tuple[int, str], ...]) -> Mapping[int, str]:
    """Workers of one process that are told the same share what they know: nobody changes it, only replaces it."""
    return dict(peers)


@lru_cache(maxsize=16)
def _numbered(generations: tuple[int, ...]) -> Mapping[int, int]:
    return dict(enumerate(generations))


@lru_cache(maxsize=16)
def _all_zero(pipelines: int) -> Mapping[int, int]:
    """Generations of a job that has lost nobody; shared, since a simulation has thousands of sessions."""
    return dict.fromkeys(range(pipelines), 0)


class Session:
    """One worker's side of the conversation. Times are seconds on any clock that does not go back.

    Args:
        hello: what this worker is; ask it first.
        coordinator: its name, in words.
        max_silence_s: its silence after which it is lost; default 5 heartbeat timeouts, at least 10 s.
        serializer: how messages travel.

    Attributes:
        generation: of this pipeline. fenced: from its declaration as lost until it is live again.
        live, peers, generations: who takes part, as far as is known here, with their addresses for this stage.
        lost_servers: those that do not count. returned_servers: where those are that were lost before.
        failure: what everything that is asked from now on fails with, if it does. ended: nothing more will come.
    """

    def __init__(
        self,
        hello: Hello,
        coordinator: str = "the coordinator",
        *,
        max_silence_s: float | None = None,
        serializer: Serializer = JSON_SERIALIZER,
    ) -> None:
        self.hello, self._serializer = hello, serializer
        self.generation, self.fenced = 0, False
        self.live: tuple[int, ...] = ()
        self.peers: Mapping[int, str] = {}
        self.generations: Mapping[int, int] = {}
        self.lost_servers: frozenset[int] = frozenset()
        self.returned_servers: Mapping[int, str] = {}
        self.failure: Failure | None = None
        self.ended = False
        self.state_source = -1  # the last that was named to copy from
        self.max_silence_s = max_silence_s or max(MIN_SILENCE_S, 5 * hello.rules.heartbeat_timeout_s)
        self._coordinator = coordinator
        self._ping_s = hello.rules.heartbeat_timeout_s / 4
        self._asked = self._sent = 0  # numbers of the last question, and of the last that went over this connection
        self._waiting: dict[int, PendingRequest] = {}
        self._granted: dict[NextBatch, int] = {}  # answers that came before they were asked for
        self._done: int | None = None  # the last batch that is through, if the coordinator is not told yet
        self._told: list[Any] = []
        self._pings: list[Payload] = []
        self._events: list[SessionEvent] = []
        self._warned = False
        self._stale = False  # membership changes may have been lost with a connection
        self._heard: float | None = None  # since the first connection
        self._renewed, self.next_wake = 0.0, inf

    @property
    def identity(self) -> bytes:
        """The name of its connections."""
        return b"p%d.s%d.i%d" % (self.hello.pipeline, self.hello.stage, self.hello.incarnation)

    # --- out

    @property
    def has_unsent_requests(self) -> bool:
        """Whether there are some that have not gone over this connection: not one that was answered ahead of time."""
        return next(reversed(self._waiting), 0) > self._sent

    def payloads(self) -> list[Payload]:
        """What is to be sent now, in this order; never more questions than the coordinator has to remember."""
        out, self._pings = self._pings, []
        if not self.has_unsent_requests:
            return out
        sent: list[int] = []
        for number, waiting in self._waiting.items():  # in the order of their numbers
            if number > self._sent:
                if len(sent) >= MAX_IN_FLIGHT:
                    break
                out.append(self._payload(number, waiting, sent))
                self._sent = number
            sent.append(number)
        return out

    def _payload(self, number: int, waiting: PendingRequest, sent: list[int]) -> Payload:
        """A question, with news of which answers have come; `sent`: those before it that have none."""
        acked = sent[0] if sent else number
        waits = tuple(sent) if number - acked > MAX_IN_FLIGHT // 2 else None
        name = name_of(type(waiting.request))
        header = RequestHeader(name, number, waiting.generation, acked, waits, waiting.done)
        return self._serializer.asked(header, waiting.encoded)

    def events(self) -> list[SessionEvent]:
        """What has happened since the last call, in this order."""
        events, self._events = self._events, []
        return events

    def told(self) -> list[Any]:
        """What others have told this worker since the last call."""
        told, self._told = self._told, []
        return told

    # --- in: what this worker wants

    def ask(self, request: Message) -> int:
        """The number under which the question will be settled: now, if the answer is known, or later.

        Raises:
            ValueError: it is too long for the coordinator.
        """
        kind, number = REQUESTS[name_of(type(request))], self._asked + 1
        if self.failure is not None and (self.ended or not kind.survives_stop):
            self._events.append(Resolved(number, error=self.failure()))
        elif isinstance(request, NextBatch) and request in self._granted:
            self._events.append(Resolved(number, self._granted.pop(request)))
        else:
            encoded = self._serializer.request(request)
            self._waiting[number] = PendingRequest(request, kind, self.generation, self._done, encoded)
            self._done = None
        self._asked = number
        return number

    def once(self, name: str) -> RequestHeader:
        """The heading of a question that is not kept here: its line never breaks, its asker takes the answer."""
        number = self._asked = self._asked + 1
        done, self._done = self._done, None
        return RequestHeader(name, number, self.generation, next(iter(self._waiting), number), None, done)

    def done(self, k: int) -> None:
        """This pipeline's batches up to `k` are through: said with the next question."""
        self._done = k

    def fail(self, failure: Failure) -> None:
        """Everything that waits fails, and everything that is asked from now on; only a farewell is still said."""
        self.failure = self.failure or failure
        for number in [number for number, waiting in self._waiting.items() if not waiting.kind.survives_stop]:
            self._settle(number, error=self.failure())

    def end(self, failure: Failure) -> None:
        """Nothing more will come."""
        self.failure = self.failure or failure
        self.ended, self.next_wake = True, inf
        for number in list(self._waiting):
            self._settle(number, error=self.failure())

    # --- in: what becomes of the line

    def connected(self, now: float) -> None:
        """There is a new connection, and what was under way on the one before is lost."""
        if self._heard is None:
            self._heard = self._renewed = self.next_wake = now
            return
        self._sent, self._stale = 0, True
        self._pings = [self._ping(anew=True)]

    def paused(self, seconds: float, now: float) -> None:
        """This process stood still for a while: nobody could be heard."""
        if self._heard is not None:
            self._heard, self.next_wake = self._heard + seconds, now

    def tick(self, now: float) -> bool:
        """Does what is due, at `next_wake` or before; whether to make a new connection, since this one is silent."""
        if self._heard is None or self.ended:
            return False
        silence_s = now - self._heard
        if silence_s >= self.max_silence_s:
            text = f"{self._coordinator} has been silent for {silence_s:.3g} s"
            self.end(lambda: CoordinatorLost(text))
            return False
        if now >= self.next_wake:
            self._pings.append(self._ping())
            self.next_wake = now + self._ping_s
        if silence_s < 2 * self._ping_s or now - self._renewed < 2 * self._ping_s:
            return False
        self._renewed = now
        return True

    def _ping(self, *, anew: bool = False) -> Payload:
        return self._serializer.ping(Ping(self.generation, next(iter(self._waiting), self._asked + 1), anew))

    # --- in: what came

    def take(self, payload: Payload, now: float) -> None:
        """An answer, or news."""
        self._heard = now
        try:
            told = self._serializer.decode_from_coordinator(payload, self._pending_kind)
        except Malformed as error:
            if not self._warned:
                self._events.append(MalformedMessage(str(error)))
            self._warned = True
            return
        if isinstance(told, Reply):
            self._answered(*told)
        elif told is not None:
            self._hear(told)

    def _pending_kind(self, number: int) -> RequestKind | None:
        waiting = self._waiting.get(number)
        return None if waiting is None else waiting.kind

    def _answered(self, number: int, reply: Message) -> None:
        waiting = self._waiting.get(number)
        if waiting is None:
            return  # it came twice, or has failed already
        if self._stale and isinstance(reply, GroupFormed | ClockTime | Gathered):
            # Acting on these needs the current membership. The coordinator sends that in reply to the first ping of a
            # connection, and then repeats this answer, because every open question is sent again after that ping.
            return
        if isinstance(reply, Refusal):
            self._refused(number, waiting, reply)
        elif isinstance(reply, MalformedReply):
            text = f"{self._coordinator} answered {name_of(type(waiting.request))} with {reply.text}"
            self._settle(number, error=CoordinatorLost(text))
        else:
            self._settle(number, self._meaning(waiting, reply))

    def _refused(self, number: int, waiting: PendingRequest, refusal: Refusal) -> None:
        if refusal.error == "fenced":
            self._fence(refusal.generation, refusal.text)
        self._settle(number, error=error_of(waiting.request, refusal))
        if refusal.error == "refused" and not waiting.kind.waited_for:  # a mistake that nobody would notice
            self.fail(lambda: error_of(waiting.request, refusal))

    def _settle(self, number: int, value: Any = None, error: Exception | None = None) -> None:
        if self._waiting.pop(number, None) is not None:
            self._events.append(Resolved(number, value, error))

    def _meaning(self, waiting: PendingRequest, reply: Message) -> Any:
        """What an answer is for who asked."""
        match reply:
            case GroupFormed():
                return self.group_of(reply)
            case WelcomeReply():
                return self._welcomed(reply)
            case BatchGranted(batch_index, more):
                self._keep(waiting, more)
                return batch_index
            case Gathered(value, rows):
                return value if rows is None else dict(rows)
            case Agreed(value):
                return value
            case ClockTime(waves):
                return waves
            case StateSource(pipeline):
                self.state_source = pipeline
            case Ack():
                return None
        return reply

    def group_of(self, formed: GroupFormed) -> Group:
        """The group, with the generation that each member had when the coordinator formed it."""
        number, members, reason, generations = formed
        if not generations and len(members) == len(self.generations):
            return Group(number, members, reason, _all_zero(len(members)))
        return Group(number, members, reason, dict.fromkeys(members, 0) | dict(generations))

    def _welcomed(self, reply: WelcomeReply) -> Welcome:
        self.generation, self.fenced, self._stale = reply.generation, reply.late, False
        self.live, self.peers = reply.live, _by_pipeline(reply.peers)
        self.generations = _numbered(reply.generations)
        self._catch_up_with_servers(reply)
        self._forget()
        return Welcome(reply.generation, reply.late, reply.segment, reply.k, reply.step)

    def _keep(self, waiting: PendingRequest, more: tuple[int, ...]) -> None:
        """Tickets ahead of time, unless they were for an earlier life."""
        asked = waiting.request
        if isinstance(asked, NextBatch) and waiting.generation == self.generation:
            self._granted.update({NextBatch(asked.segment, asked.k + 1 + i): one for i, one in enumerate(more)})

    def _forget(self) -> None:
        """What was for an earlier life."""
        self.state_source = -1
        self._granted.clear()

    def _hear(self, notification: Message) -> None:
        match notification:
            case PipelineLost() | PipelineJoined():
                self._change(notification)
            case ServerLost() | ServerReturned():
                self._change_servers(notification)
            case MembershipSnapshot():
                self._catch_up(notification)
            case DeclaredLost(generation, text):
                self._fence(generation, text)
            case ForwardedValue(value):
                self._told.append(value)
            case JobStopped(text):
                self.fail(lambda: TooFewReplicas(text))
            case Superseded(text) if not any(isinstance(one.request, Hello) for one in self._waiting.values()):
                self.fail(lambda: Replaced(text))

    # --- who takes part

    def _change(self, notification: PipelineLost | PipelineJoined) -> None:
        pipeline, live = notification.pipeline, {*self.live} - {notification.pipeline}
        peers = {index: address for index, address in self.peers.items() if index != pipeline}
        if isinstance(notification, PipelineJoined):
            live.add(pipeline)
            peers[pipeline] = notification.mesh
        self.generations = {**self.generations, pipeline: notification.generation}
        self.live, self.peers = tuple(sorted(live)), dict(sorted(peers.items()))
        self._events.append(notification)

    def _catch_up(self, present: MembershipSnapshot) -> None:
        """News that were lost with a connection; those of the own pipeline come with answers."""
        peers, self._stale = dict(present.peers), False
        for pipeline, generation in enumerate(present.generations):
            if pipeline == self.hello.pipeline:
                continue
            newer = generation > self.generations.get(pipeline, 0)
            if pipeline in self.live and (newer or pipeline not in present.live):
                self._change(PipelineLost(pipeline, generation, "while this one was not connected"))
            if pipeline in present.live and pipeline not in self.live:
                self._change(PipelineJoined(pipeline, generation, peers[pipeline]))
        self._catch_up_with_servers(present)

    def _catch_up_with_servers(self, told: MembershipSnapshot | WelcomeReply) -> None:
        for number, address in told.returned_servers:
            known = number not in self.lost_servers and self.returned_servers.get(number) == address
            if number not in told.lost_servers and not known:
                self._change_servers(ServerReturned(number, address))
        for number in {*told.lost_servers} - self.lost_servers:
            self._change_servers(ServerLost(number))

    def _change_servers(self, notification: ServerLost | ServerReturned) -> None:
        if isinstance(notification, ServerLost):
            self.lost_servers |= {notification.server}
        else:
            self.lost_servers -= {notification.server}
            self.returned_servers = {**self.returned_servers, notification.server: notification.address}
        self._events.append(notification)

    def _fence(self, generation: int, text: str) -> None:
        """This pipeline was declared lost. Each open question is answered by the coordinator: for all stages alike."""
        if generation <= self.generation:
            return  # known
        self.generation, self.fenced = generation, True
        self._forget()
        self._change(PipelineLost(self.hello.pipeline, generation, text))
