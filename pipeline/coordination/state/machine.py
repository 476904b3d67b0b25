"""The Director decides everything that replicas must agree on: messages and times in, answers and news out.

    worker                          Director                                    everybody
      hello ──────────────────────► Membership: the start barrier ─► welcome
      begin, ticket ──────────────► Shares: who does which batch
      ready, final ───────────────► GroupScheduler: who averages with whom
      gather, first ──────────────► Gathers: one answer for all
      tell ───────────────────────► whoever speaks ────────────► told
      ping, silence, suspect ─────► Membership: who is alive ──► lost, fenced, stop
      giver, refreshed ───────────► Membership: who is whole ──► joined

What they say is in `messages`, the answers are worked out in `handlers`, and `job` has what follows for others. Every
question has a number, and gets exactly one answer with that number (`replies`). No socket, thread or clock:
`pipeline.coordination.server` is the loop around it.
"""

from __future__ import annotations

from collections.abc import Callable

from pipeline.coordination.groups.scheduler import GroupScheduler
from pipeline.coordination.rpc.messages import Hello, Ping
from pipeline.coordination.rpc.serializer import JSON_SERIALIZER, Payload, Serializer
from pipeline.coordination.state.handlers import HANDLERS
from pipeline.coordination.state.job import JobState, reject_unknown_worker
from pipeline.coordination.state.reply_cache import NEVER, Outgoing


class CoordinatorStateMachine:
    """One job; create it before the first worker comes, who brings the rules.

    A worker is known by the name (bytes) of its connection; messages are as they travel. Every method returns
    what is to be sent, in this order. Times are seconds on any clock that does not go back.
    """

    def __init__(
        self,
        now: float,
        make_scheduler: Callable[..., GroupScheduler] = GroupScheduler,
        serializer: Serializer = JSON_SERIALIZER,
    ) -> None:
        self._began, self._make_scheduler, self._serializer = now, make_scheduler, serializer
        self._early: dict[int, str] = {}  # pipelines that the launcher lost before anybody came
        self._job: JobState | None = None

    def handle(self, worker_id: bytes, payload: Payload, now: float) -> Outgoing:
        """Takes a worker's message in; the answers and news that follow from it.

        Raises:
            Malformed: the message cannot be understood; nothing has changed.
        """
        asked, job = self._serializer.decode_from_worker(payload), self._job
        if isinstance(asked, Ping):
            if job is None:
                return [(worker_id, reject_unknown_worker(asked, self._serializer))]
            job.ping(worker_id, asked, now)
            return job.replies.taken()
        header, request = asked
        if isinstance(request, Hello):
            return self._hello(worker_id, header.number, request, now)
        if job is None:
            return [(worker_id, reject_unknown_worker(header, self._serializer))]
        requester = job.hear(worker_id, header, now)
        if requester is not None:
            reply = HANDLERS[type(request)](job, requester, request, now)
            if reply is not None:
                job.reply(requester, reply)
        return job.replies.taken()

    def _hello(self, worker_id: bytes, number: int, hello: Hello, now: float) -> Outgoing:
        job = self._job or JobState(hello.rules, self._make_scheduler, self._serializer)
        job.hello(worker_id, number, hello, now)
        if self._job is None:
            self._job = job
            for pipeline, reason in self._early.items():
                job.lost(pipeline, reason, self._began, None)
        return job.replies.taken()

    def tick(self, now: float) -> Outgoing:
        """Does what is due at this time; call it at `next_wake`."""
        if self._job is None:
            return []
        self._job.tick(now)
        return self._job.replies.taken()

    def lost(self, pipeline: int, reason: str, now: float, *, incarnation: int | None = None) -> Outgoing:
        """The launcher's notice that a process of a pipeline has ended; of an older incarnation it is no news."""
        if self._job is None:
            self._early[pipeline] = reason
            return []
        self._job.lost(pipeline, reason, now, incarnation)
        return self._job.replies.taken()

    def paused(self, seconds: float, now: float) -> None:
        """The loop itself stood still for a while: nobody could be heard, and some may have to connect again."""
        if self._job is not None:
            self._job.membership.paused(seconds, now)

    def take_notes(self) -> list[str]:
        """What has happened, in words, since the last call."""
        if self._job is None or not self._job.notes:
            return []
        notes, self._job.notes = self._job.notes, []
        return notes

    @property
    def next_wake(self) -> float | None:
        """When `tick` has something to do; None: only a message can change anything."""
        wake = NEVER if self._job is None else self._job.next_wake
        return None if wake == NEVER else wake

    @property
    def met(self) -> bool:
        """Whether any worker has ever come."""
        return self._job is not None

    @property
    def over(self) -> bool:
        """Whether nobody is left to be served: all have said bye, or are lost and silent."""
        return self._job is not None and self._job.membership.deserted

    @property
    def stopped(self) -> str | None:
        """Why the job has to end, if too few pipelines are left."""
        return None if self._job is None else self._job.stopped

    @property
    def lost_servers(self) -> frozenset[int]:
        """Servers that keep weights and were declared lost, since others have copies, and do not count again."""
        return frozenset() if self._job is None else self._job.membership.keepers.ring.lost

    @property
    def live(self) -> tuple[int, ...]:
        """The pipelines that take part."""
        return () if self._job is None else self._job.membership.live
