"""The client's protocol logic without I/O: pending requests, heartbeats, and the view of the membership.

    ask(JoinGroup(5, "")) ──► 7 ─┐             ┌─► payloads()   {"type": "ready", "n": 7, ...}       to the coordinator
    take(payload) ───────────────┼── Session ──┤
    connected(now), tick(now) ───┘             └─► events()     Resolved(7, Group(41, (0, 2)))       to the caller
                                                                PipelineLost(1, generation=2, ...)   to the callbacks

`client.py` drives it with a thread and a socket, the simulator with a virtual network. Requests are numbered, and
resent after every reconnection until they have a reply; the coordinator executes each only once
(`pipeline.coordination.state.reply_cache`).
"""

from collections.abc import Callable, Mapping
from functools import lru_cache
from math import inf
from typing import Any, NamedTuple

from pipeline.coordination.rpc.codec import Malformed, Message
from pipeline.coordination.rpc.errors import Replaced, Welcome, error_of
from pipeline.coordination.rpc.messages import (
    HANG_CHECKS,
    MAX_IN_FLIGHT,
    REQUESTS,
    Ack,
    Agreed,
    BatchGranted,
    ClockTime,
    CurrentMembership,
    DeclaredLost,
    ForwardedValue,
    Gathered,
    GroupFormed,
    Hello,
    JobStopped,
    NextBatch,
    Peers,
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
from pipeline.core.deadlines import DEADLINES
from pipeline.core.peers import Group
from pipeline.errors import CoordinatorLost, TooFewReplicas

MIN_SILENCE_S = DEADLINES.coordinator_silent_s
PAUSE_S = 0.5  # a longer oversleep means that this process was frozen, not the coordinator

Failure = Callable[[], Exception]  # makes a fresh exception for each caller
CurrentRound = Callable[[], tuple[tuple[int, ...], float, int | None]]  # the last three fields of a `Ping`


class Resolved(NamedTuple):
    """The outcome of the request with this number: a value or an error."""

    number: int
    value: Any = None
    error: Exception | None = None


class MalformedMessage(NamedTuple):
    """A message could not be decoded. Reported once per session."""

    text: str


SessionEvent = Resolved | PipelineLost | PipelineJoined | ServerLost | ServerReturned | MalformedMessage


class PendingRequest(NamedTuple):
    """A request without a reply yet."""

    request: Message
    kind: RequestKind
    generation: int  # the pipeline's generation when the request was made
    done: int | None  # `RequestHeader.done`
    encoded: Payload


@lru_cache(maxsize=16)
def _by_pipeline(peers: tuple[tuple[int, str], ...]) -> Mapping[int, str]:
    """Return a dict shared by all sessions of a process with the same peers. It is replaced, never changed."""
    return dict(peers)


@lru_cache(maxsize=16)
def _numbered(generations: tuple[int, ...]) -> Mapping[int, int]:
    return dict(enumerate(generations))


@lru_cache(maxsize=16)
def _all_zero(pipelines: int) -> Mapping[int, int]:
    """Return the generations of a job without losses; shared, since a simulation has thousands of sessions."""
    return dict.fromkeys(range(pipelines), 0)


class Session:
    """One worker's side of the protocol. Times are seconds on any monotonic clock.

    Args:
        hello: describes this worker; it must be the first request.
        coordinator: names the coordinator in errors.
        max_silence_s: silence after which the coordinator is lost; by default 5 heartbeat timeouts, at least 10 s.

    Attributes:
        generation: this pipeline's generation.
        fenced: whether this pipeline was declared lost and has not rejoined.
        live, peers, generations: the membership as last heard, with the addresses of this stage's replicas.
        lost_servers, returned_servers: the lost parameter servers, and the addresses of those that came back.
        failure: makes the error with which all further requests fail, if any.
        done_before: the global batch index before which all batches are finished, as last heard.
        ended: whether the session is closed.
        current_round: returns what heartbeats report of the worker's peer-to-peer round (`Ping`).
    """

    def __init__(
        self,
        hello: Hello,
        coordinator: str = "the coordinator",
        *,
        max_silence_s: float | None = None,
        serializer: Serializer = JSON_SERIALIZER,
    ) -> None:
        self.hello = hello
        self._serializer = serializer
        self.generation = 0
        self.fenced = False
        self.live: tuple[int, ...] = ()
        self.peers: Mapping[int, str] = {}
        self.generations: Mapping[int, int] = {}
        self.lost_servers: frozenset[int] = frozenset()
        self.returned_servers: Mapping[int, str] = {}
        self.failure: Failure | None = None
        self.ended = False
        self.done_before = 0
        self.current_round: CurrentRound = lambda: ((), 0.0, None)
        self.state_source = -1  # the pipeline last named as the source of state
        self.max_silence_s = max_silence_s or max(MIN_SILENCE_S, 5 * hello.rules.heartbeat_timeout_s)
        self.coordinator = coordinator
        self._ping_s = hello.rules.heartbeat_timeout_s / 4
        self._asked = self._sent = 0  # the last request made, and the last sent on this connection
        self._waiting: dict[int, PendingRequest] = {}
        self._granted: dict[NextBatch, int] = {}  # batches granted in advance
        self._done: int | None = None  # the last finished batch, until it has been reported
        self._forwarded: list[Any] = []
        self._pings: list[Payload] = []
        self._events: list[SessionEvent] = []
        self._warned = False
        self._stale = False  # membership changes may have been lost with a connection
        self._last_seen: float | None = None  # None before the first connection
        self._renewed = 0.0
        self.next_wake = inf

    @property
    def identity(self) -> bytes:
        """The ZeroMQ identity of this worker's connections."""
        return b"p%d.s%d.i%d" % (self.hello.pipeline, self.hello.stage, self.hello.incarnation)

    # --- output

    @property
    def has_unsent_requests(self) -> bool:
        """Whether a pending request has yet to be sent on this connection."""
        return next(reversed(self._waiting), 0) > self._sent

    def payloads(self) -> list[Payload]:
        """Return the messages to send now, in order, with at most `MAX_IN_FLIGHT` requests unanswered."""
        out = self._pings
        self._pings = []
        if not self.has_unsent_requests:
            return out
        sent: list[int] = []
        for number, waiting in self._waiting.items():  # requests are ordered by number
            if number > self._sent:
                if len(sent) >= MAX_IN_FLIGHT:
                    break
                out.append(self._payload(number, waiting, sent))
                self._sent = number
            sent.append(number)
        return out

    def _payload(self, number: int, waiting: PendingRequest, sent: list[int]) -> Payload:
        """Add the header with acknowledgements to a request; `sent` lists the unanswered requests before it."""
        acked = sent[0] if sent else number
        waits = tuple(sent) if number - acked > MAX_IN_FLIGHT // 2 else None
        name = name_of(type(waiting.request))
        header = RequestHeader(name, number, waiting.generation, acked, waits, waiting.done)
        return self._serializer.add_header(header, waiting.encoded)

    def events(self) -> list[SessionEvent]:
        """Return the events since the last call, in order."""
        events = self._events
        self._events = []
        return events

    def received_values(self) -> list[Any]:
        """Return the values forwarded to this worker since the last call."""
        values = self._forwarded
        self._forwarded = []
        return values

    # --- input: this worker's requests

    def ask(self, request: Message) -> int:
        """Queue a request and return its number. It is resolved at once if the result is already known.

        Raises:
            ValueError: the request is too long.
        """
        kind = REQUESTS[name_of(type(request))]
        number = self._asked + 1
        if self.failure is not None and (self.ended or not kind.survives_stop):
            self._events.append(Resolved(number, error=self.failure()))
        elif isinstance(request, NextBatch) and request in self._granted:
            self._events.append(Resolved(number, self._granted.pop(request)))
        else:
            encoded = self._serializer.encode_request(request)
            self._waiting[number] = PendingRequest(request, kind, self.generation, self._done, encoded)
            self._done = None
        self._asked = number
        return number

    def once(self, name: str) -> RequestHeader:
        """Return the header of an untracked request, for a caller with a reliable connection that takes the reply."""
        self._asked += 1
        number = self._asked
        done = self._done
        self._done = None
        return RequestHeader(name, number, self.generation, next(iter(self._waiting), number), None, done)

    def done(self, k: int) -> None:
        """Report with the next request that this pipeline has finished its batches up to `k`."""
        self._done = k

    def fail(self, failure: Failure) -> None:
        """Fail all pending and future requests, except `Bye`."""
        self.failure = self.failure or failure
        for number in [number for number, waiting in self._waiting.items() if not waiting.kind.survives_stop]:
            self._resolve(number, error=self.failure())

    def end(self, failure: Failure) -> None:
        """Close the session and fail all pending requests."""
        self.failure = self.failure or failure
        self.ended = True
        self.next_wake = inf
        for number in list(self._waiting):
            self._resolve(number, error=self.failure())

    # --- input: the connection and the clock

    def connected(self, now: float) -> None:
        """Handle a new connection: whatever was in flight on the previous one is resent."""
        if self._last_seen is None:
            self._last_seen = self._renewed = self.next_wake = now
            return
        self._sent = 0
        self._stale = True
        self._pings = [self._ping(anew=True)]

    def replaced(self, now: float) -> None:
        """Handle a connection to a new coordinator, which has its predecessor's state but has not been silent yet."""
        self.connected(now)
        self._last_seen = self._renewed = now

    def overdue(self, now: float) -> bool:
        """Return whether the coordinator has been silent for a heartbeat timeout."""
        return self._last_seen is not None and now - self._last_seen >= self.hello.rules.heartbeat_timeout_s

    def paused(self, seconds: float, now: float) -> None:
        """Discount a period in which this process was frozen from the coordinator's silence."""
        if self._last_seen is not None:
            self._last_seen = self._last_seen + seconds
            self.next_wake = now

    def tick(self, now: float, *, late_s: float = 0.0) -> bool:
        """Run the timers, at `next_wake` or before; return whether to replace a silent connection.

        Args:
            late_s: how long the caller has overslept.
        """
        if self._last_seen is None or self.ended:
            return False
        if late_s > PAUSE_S:
            self.paused(late_s, now)
        silence_s = now - self._last_seen
        if silence_s >= self.max_silence_s:
            text = f"{self.coordinator} has been silent for {silence_s:.3g} s"
            self.end(lambda: CoordinatorLost(text))
            return False
        if now >= self.next_wake:
            self._pings.append(self._ping())
            self.next_wake = now + min(self._ping_s, self.hello.timeout_s / HANG_CHECKS)
        if silence_s < 2 * self._ping_s or now - self._renewed < 2 * self._ping_s:
            return False
        self._renewed = now
        return True

    def _ping(self, *, anew: bool = False) -> Payload:
        acked = next(iter(self._waiting), self._asked + 1)
        return self._serializer.encode_ping(Ping(self.generation, acked, anew, *self.current_round()))

    # --- input: the coordinator's messages

    def take(self, payload: Payload, now: float) -> None:
        """Handle a received reply or notification."""
        self._last_seen = now
        try:
            message = self._serializer.decode_from_coordinator(payload, self._pending_kind)
        except Malformed as error:
            if not self._warned:
                self._events.append(MalformedMessage(str(error)))
            self._warned = True
            return
        if isinstance(message, Reply):
            self._on_reply(*message)
        elif message is not None:
            self._on_notification(message)

    def _pending_kind(self, number: int) -> RequestKind | None:
        waiting = self._waiting.get(number)
        return None if waiting is None else waiting.kind

    def _on_reply(self, number: int, reply: Message) -> None:
        waiting = self._waiting.get(number)
        if waiting is None:
            return  # a duplicate, or the request has already failed
        if self._stale and isinstance(reply, GroupFormed | ClockTime | Gathered):
            # These replies need the current membership. The coordinator sends it in reply to the first ping of a
            # connection, and then repeats this reply, because every pending request is sent again after that ping.
            return
        if isinstance(reply, Refusal):
            self._on_refusal(number, waiting, reply)
        elif isinstance(reply, MalformedReply):
            text = f"{self.coordinator} answered {name_of(type(waiting.request))} with {reply.text}"
            self._resolve(number, error=CoordinatorLost(text))
        else:
            self._resolve(number, self._result_of(waiting, reply))

    def _on_refusal(self, number: int, waiting: PendingRequest, refusal: Refusal) -> None:
        if refusal.error == "fenced":
            self._fence(refusal.generation, refusal.text)
        self._resolve(number, error=error_of(waiting.request, refusal))
        # nobody waits for this reply, so fail the session
        if refusal.error == "refused" and not waiting.kind.waited_for:
            self.fail(lambda: error_of(waiting.request, refusal))

    def _resolve(self, number: int, value: Any = None, error: Exception | None = None) -> None:
        if self._waiting.pop(number, None) is not None:
            self._events.append(Resolved(number, value, error))

    def _result_of(self, waiting: PendingRequest, reply: Message) -> Any:
        """Apply a reply to the session, and return the value for the caller."""
        match reply:
            case GroupFormed():
                return self.group_of(reply)
            case WelcomeReply():
                return self._welcomed(reply)
            case BatchGranted(batch_index, more, done_before):
                self.done_before = max(self.done_before, done_before)
                self._store_granted(waiting, more)
                return batch_index
            case Gathered(value, rows):
                return value if rows is None else dict(rows)
            case Agreed(value):
                return value
            case ClockTime(waves):
                return waves
            case Peers(peers):  # a reply that is repeated after a reconnection may name a peer that was lost since
                self.peers = {pipeline: address for pipeline, address in peers if pipeline in self.live}
            case StateSource(pipeline):
                self.state_source = pipeline
            case Ack():
                return None
        return reply

    def group_of(self, formed: GroupFormed) -> Group:
        """The group, with the generation that each member had when the coordinator formed it."""
        number, members, reason, generations, parts = formed
        if not generations and len(members) == len(self.generations):
            return Group(number, members, reason, _all_zero(len(members)), parts)
        return Group(number, members, reason, dict.fromkeys(members, 0) | dict(generations), parts)

    def _welcomed(self, reply: WelcomeReply) -> Welcome:
        self.generation = reply.generation
        self.fenced = reply.late
        self._stale = False
        self.live = reply.live
        self.peers = _by_pipeline(reply.peers)
        self.generations = _numbered(reply.generations)
        self._catch_up_with_servers(reply)
        self._forget_generation()
        return Welcome(reply.generation, reply.late, reply.segment, reply.k, reply.step, reply.reopenings)

    def _store_granted(self, waiting: PendingRequest, more: tuple[int, ...]) -> None:
        """Store batches granted in advance, unless they belong to an earlier generation."""
        asked = waiting.request
        if isinstance(asked, NextBatch) and waiting.generation == self.generation:
            self._granted.update({NextBatch(asked.segment, asked.k + 1 + i): one for i, one in enumerate(more)})

    def _forget_generation(self) -> None:
        """Drop the state that belongs to an earlier generation."""
        self.state_source = -1
        self._granted.clear()

    def _on_notification(self, notification: Message) -> None:
        match notification:
            case PipelineLost() | PipelineJoined():
                self._change(notification)
            case ServerLost() | ServerReturned():
                self._change_servers(notification)
            case CurrentMembership():
                self._catch_up(notification)
            case DeclaredLost(generation, text):
                self._fence(generation, text)
            case ForwardedValue(value):
                self._forwarded.append(value)
            case JobStopped(text, done_before):
                self.done_before = max(self.done_before, done_before)
                self.fail(lambda: TooFewReplicas(text))
            case Superseded(text) if not any(isinstance(one.request, Hello) for one in self._waiting.values()):
                self.fail(lambda: Replaced(text))

    # --- membership

    def _change(self, notification: PipelineLost | PipelineJoined) -> None:
        pipeline = notification.pipeline
        live = {*self.live} - {notification.pipeline}
        peers = {index: address for index, address in self.peers.items() if index != pipeline}
        if isinstance(notification, PipelineJoined):
            live.add(pipeline)
            peers[pipeline] = notification.address
        self.generations = {**self.generations, pipeline: notification.generation}
        self.live = tuple(sorted(live))
        self.peers = dict(sorted(peers.items()))
        self._events.append(notification)

    def _catch_up(self, present: CurrentMembership) -> None:
        """Replay the membership changes missed while disconnected. Changes of this pipeline come with replies."""
        peers = dict(present.peers)
        self._stale = False
        for pipeline, generation in enumerate(present.generations):
            if pipeline == self.hello.pipeline:
                continue
            # every loss starts a generation; a pipeline that is no longer live in the same generation has finished
            if pipeline in self.live and generation > self.generations.get(pipeline, 0):
                self._change(PipelineLost(pipeline, generation, "while this pipeline was disconnected"))
            if pipeline in present.live and pipeline not in self.live:
                self._change(PipelineJoined(pipeline, generation, peers[pipeline]))
        self._catch_up_with_servers(present)

    def _catch_up_with_servers(self, membership: CurrentMembership | WelcomeReply) -> None:
        for number, address in membership.returned_servers:
            known = number not in self.lost_servers and self.returned_servers.get(number) == address
            if number not in membership.lost_servers and not known:
                self._change_servers(ServerReturned(number, address))
        for number in {*membership.lost_servers} - self.lost_servers:
            self._change_servers(ServerLost(number))

    def _change_servers(self, notification: ServerLost | ServerReturned) -> None:
        if isinstance(notification, ServerLost):
            self.lost_servers |= {notification.server}
        else:
            self.lost_servers -= {notification.server}
            self.returned_servers = {**self.returned_servers, notification.server: notification.address}
        self._events.append(notification)

    def _fence(self, generation: int, text: str) -> None:
        """Record that this pipeline was declared lost. The coordinator still answers its pending requests."""
        if generation <= self.generation:
            return  # already known
        self.generation = generation
        self.fenced = True
        self._forget_generation()
        self._change(PipelineLost(self.hello.pipeline, generation, text))
