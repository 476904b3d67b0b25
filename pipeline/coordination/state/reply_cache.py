"""Questions and answers: each question gets exactly one answer, however often it arrives.

worker ──{"n": 7, ...}──► wait ────────► waits: who is missing, until when
                           answer ─────► {"n": 7, ...} ──► remembered, in case 7 comes again
                           expire ─────► {"n": 7, "error": "timeout", "text": "waited 300 s for ..."}
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable

from pipeline.coordination.rpc.codec import Message
from pipeline.coordination.rpc.messages import MAX_IN_FLIGHT, Pong, Refusal
from pipeline.coordination.rpc.serializer import JSON_SERIALIZER, Payload, Serializer
from pipeline.coordination.state.membership import Member, Requester, WaitingRequest

Outgoing = list[tuple[bytes, Payload]]  # the name of a connection, and a message for it

HISTORY_SIZE = 2 * MAX_IN_FLIGHT  # answers per worker
NEVER = float("inf")


class ReplyCache:
    """What is to be sent, in order, and what has been."""

    def __init__(self, serializer: Serializer = JSON_SERIALIZER) -> None:
        self.expire_at = NEVER  # no question is too old before that
        self._serializer, self._out = serializer, Outgoing()
        self._pong = serializer.notification(Pong())

    def taken(self) -> Outgoing:
        """All that is to be sent since the last call."""
        out, self._out = self._out, []
        return out

    def pong(self, member_id: bytes) -> None:
        self._out.append((member_id, self._pong))

    def send(self, member_id: bytes, payload: Payload) -> None:
        self._out.append((member_id, payload))

    def refuse(self, member_id: bytes, number: int, refusal: Refusal) -> None:
        """An answer to somebody who is no member."""
        self.send(member_id, *self._serializer.answers(refusal, number))

    def push(self, notification: Message, members: Iterable[Member]) -> None:
        """News, to all of these who are still there."""
        try:
            payload = self._serializer.notification(notification)
        except RecursionError:  # somebody's value could just be read
            return
        self._out.extend((member.id, payload) for member in members if not member.gone)

    def repeated(self, requester: Requester) -> bool:
        """Whether this question has come before; if it has been answered, it is answered again."""
        member, number = requester
        if number < member.acked:
            return True
        if number in member.answers:
            self._out.append((member.id, member.answers[number]))
            return True
        return number in member.asks

    def wait(self, requester: Requester, request: type[Message], now: float, missing: Callable[[], str]) -> None:
        """A question has to wait, but no longer than its worker is willing to."""
        deadline = now + requester.member.timeout_s
        requester.member.asks[requester.number] = WaitingRequest(request, deadline, missing)
        if deadline < self.expire_at:
            self.expire_at = deadline

    def reply(self, requesters: Iterable[Requester], reply: Message) -> None:
        """The same answer to all of them."""
        requesters = list(requesters)
        numbers = [requester.number for requester in requesters]
        try:
            payloads = self._serializer.answers(reply, *numbers)
        except RecursionError:
            payloads = self._serializer.answers(Refusal("refused", "nested too deeply to be passed on"), *numbers)
        for (member, number), payload in zip(requesters, payloads, strict=True):
            member.asks.pop(number, None)
            member.answers[number] = payload
            if len(member.answers) > HISTORY_SIZE:  # nobody of ours has so many under way
                del member.answers[next(iter(member.answers))]
            self._out.append((member.id, payload))

    def acknowledged(self, member: Member, before: int, *, waits: Container[int] = ()) -> None:
        """The worker has the answers to all questions with smaller numbers but these: they need not be remembered."""
        if before <= member.acked:
            return
        for number in [*member.answers]:
            if number < before and number not in waits:
                del member.answers[number]
        if not waits:
            member.acked = before

    def expired(
        self, asking: Iterable[tuple[Requester, WaitingRequest]], now: float
    ) -> list[tuple[Requester, WaitingRequest]]:
        """Those, of all questions that wait, that have waited for too long."""
        waiting = list(asking)
        self.expire_at = min((ask.deadline for _, ask in waiting if now < ask.deadline), default=NEVER)
        return [(requester, ask) for requester, ask in waiting if now >= ask.deadline]
