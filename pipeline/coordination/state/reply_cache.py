"""Exactly-once replies: a request is executed once, however often it arrives.

worker ──{"n": 7, ...}──► wait ────────► deferred, with a deadline
                           reply ──────► {"n": 7, ...} ──► cached, in case 7 is resent
                           expire ─────► {"n": 7, "error": "timeout", "text": "waited 300 s for ..."}
"""

from collections.abc import Container, Iterable

from pipeline.coordination.rpc.codec import Message
from pipeline.coordination.rpc.messages import MAX_IN_FLIGHT, Pong, Refusal
from pipeline.coordination.rpc.serializer import JSON_SERIALIZER, Payload, Serializer
from pipeline.coordination.state.membership import Member, Requester, WaitingRequest

Outgoing = list[tuple[bytes, Payload]]  # (connection identity, message)

HISTORY_SIZE = 2 * MAX_IN_FLIGHT  # cached replies per worker
NEVER = float("inf")


class ReplyCache:
    """The queue of outgoing messages, and the cache of replies that are not acknowledged yet."""

    def __init__(self, serializer: Serializer = JSON_SERIALIZER) -> None:
        self.expire_at = NEVER  # the earliest deadline of a waiting request
        self._serializer = serializer
        self._out = Outgoing()
        self._pong = serializer.encode_notification(Pong())

    def taken(self) -> Outgoing:
        """Return the messages queued since the last call."""
        out = self._out
        self._out = []
        return out

    def pong(self, member_id: bytes) -> None:
        self._out.append((member_id, self._pong))

    def send(self, member_id: bytes, payload: Payload) -> None:
        self._out.append((member_id, payload))

    def refuse(self, member_id: bytes, number: int, refusal: Refusal) -> None:
        """Queue a refusal for a process that is not a member."""
        self.send(member_id, *self._serializer.encode_replies(refusal, number))

    def push(self, notification: Message, members: Iterable[Member]) -> None:
        """Queue a notification for those of `members` that have not left."""
        try:
            payload = self._serializer.encode_notification(notification)
        except RecursionError:  # a forwarded value that is nested too deeply to encode
            return
        self._out.extend((member.id, payload) for member in members if not member.gone)

    def repeated(self, requester: Requester) -> bool:
        """Return whether the request is a duplicate, and resend its reply if it has one."""
        member, number = requester
        if number < member.acked:
            return True
        if number in member.sent_replies:
            self._out.append((member.id, member.sent_replies[number]))
            return True
        return number in member.waiting

    def wait(self, requester: Requester, request: type[Message], now: float, awaited: object = None) -> None:
        """Defer a request, for at most its worker's timeout."""
        deadline = now + requester.member.timeout_s
        requester.member.waiting[requester.number] = WaitingRequest(request, deadline, awaited)
        if deadline < self.expire_at:
            self.expire_at = deadline

    def reply(self, requesters: Iterable[Requester], reply: Message) -> None:
        """Queue and cache the same reply for all these requests."""
        requesters = list(requesters)
        numbers = [requester.number for requester in requesters]
        try:
            payloads = self._serializer.encode_replies(reply, *numbers)
        except RecursionError:
            payloads = self._serializer.encode_replies(
                Refusal("refused", "nested too deeply to be forwarded"), *numbers
            )
        for (member, number), payload in zip(requesters, payloads, strict=True):
            member.waiting.pop(number, None)
            member.sent_replies[number] = payload
            if len(member.sent_replies) > HISTORY_SIZE:  # more than a valid client has in flight
                del member.sent_replies[next(iter(member.sent_replies))]
            self._out.append((member.id, payload))

    def acknowledged(self, member: Member, before: int, *, waits: Container[int] = ()) -> None:
        """Drop the cached replies to the requests numbered below `before`, except those in `waits`."""
        if before <= member.acked:
            return
        for number in [*member.sent_replies]:
            if number < before and number not in waits:
                del member.sent_replies[number]
        if not waits:
            member.acked = before

    def expired(
        self, asking: Iterable[tuple[Requester, WaitingRequest]], now: float
    ) -> list[tuple[Requester, WaitingRequest]]:
        """Return the waiting requests whose deadline has passed."""
        waiting = list(asking)
        self.expire_at = min((ask.deadline for _, ask in waiting if now < ask.deadline), default=NEVER)
        return [(requester, ask) for requester, ask in waiting if now >= ask.deadline]
