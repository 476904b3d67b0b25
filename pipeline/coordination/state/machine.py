"""The coordinator's state machine: messages and times in, replies and notifications out.

    request                         component                        notifications
      hello ──────────────────────► Membership: start barrier
      begin, batch ───────────────► WorkQueue: batch assignment
      ready, final ───────────────► GroupScheduler: groups
      gather, first ──────────────► Gathers, FirstValues
      forward ────────────────────► the logging rank ──────────────► forwarded
      ping, silence, suspect ─────► Membership: failure detection ─► lost, fenced, stop
      state source, refreshed ────► Membership: rejoining ─────────► joined

`rpc/messages.py` defines the messages, `handlers.py` computes the replies, and `job.py` applies the consequences for
other workers. Every numbered request gets exactly one reply (`reply_cache.py`). `pipeline.coordination.server` is the
I/O loop.

The state must stay plain data, and a function of the inputs alone: `journal.py` saves and replays it.
"""

from collections.abc import Callable

from pipeline.coordination.groups.scheduler import GroupScheduler
from pipeline.coordination.rpc.messages import Hello, Ping
from pipeline.coordination.rpc.serializer import JSON_SERIALIZER, Payload, Serializer
from pipeline.coordination.state.handlers import HANDLERS
from pipeline.coordination.state.job import JobState, reject_unknown_worker
from pipeline.coordination.state.reply_cache import NEVER, Outgoing


class CoordinatorStateMachine:
    """The coordinator of one job. The first worker's `Hello` supplies the rules.

    Workers are identified by their connection's identity. Methods return the encoded messages to send, in order. Times
    are seconds on any monotonic clock.
    """

    def __init__(
        self,
        now: float,
        make_scheduler: Callable[..., GroupScheduler] = GroupScheduler,
        serializer: Serializer = JSON_SERIALIZER,
    ) -> None:
        self._began = now
        self._make_scheduler = make_scheduler
        self._serializer = serializer
        self._early: dict[int, str] = {}  # pipelines reported lost before any worker arrived
        self._job: JobState | None = None

    def handle(self, worker_id: bytes, payload: Payload, now: float) -> Outgoing:
        """Process a worker's message, and return the resulting replies and notifications.

        Raises:
            Malformed: the message is invalid; the state is unchanged.
        """
        decoded = self._serializer.decode_from_worker(payload)
        job = self._job
        if isinstance(decoded, Ping):
            if job is None:
                return [(worker_id, reject_unknown_worker(decoded, self._serializer))]
            job.ping(worker_id, decoded, now)
            return job.replies.taken()
        header, request = decoded
        if isinstance(request, Hello):
            return self._hello(worker_id, header.number, request, now)
        if job is None:
            return [(worker_id, reject_unknown_worker(header, self._serializer))]
        requester = job.accept(worker_id, header, now)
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
        """Run the due timers. Call it at `next_wake`."""
        if self._job is None:
            return []
        self._job.tick(now)
        return self._job.replies.taken()

    def lost(self, pipeline: int, reason: str, now: float, *, incarnation: int | None = None) -> Outgoing:
        """Handle the launcher's notice that a pipeline's process has exited; older incarnations are ignored."""
        if self._job is None:
            self._early[pipeline] = reason
            return []
        self._job.lost(pipeline, reason, now, incarnation)
        return self._job.replies.taken()

    def paused(self, seconds: float, now: float) -> None:
        """Discount a period in which the coordinator was frozen from its workers' silence."""
        if self._job is not None:
            self._job.membership.paused(seconds, now)

    def take_notes(self) -> list[str]:
        """Return the log lines since the last call."""
        if self._job is None or not self._job.notes:
            return []
        notes = self._job.notes
        self._job.notes = []
        return notes

    @property
    def next_wake(self) -> float | None:
        """The time of the next timer, or None."""
        wake = NEVER if self._job is None else self._job.next_wake
        return None if wake == NEVER else wake

    @property
    def met(self) -> bool:
        """Whether any worker has arrived."""
        return self._job is not None

    @property
    def over(self) -> bool:
        """Whether every worker has left, or is lost and silent."""
        return self._job is not None and self._job.membership.deserted

    @property
    def stopped(self) -> str | None:
        """Why the job must end, if too few pipelines are left."""
        return None if self._job is None else self._job.stopped

    @property
    def skipped_batches(self) -> frozenset[int]:
        """The batches that nobody trains, since a pipeline held them when it diverged."""
        return frozenset() if self._job is None else frozenset(self._job.work_queue.skipped)

    @property
    def lost_servers(self) -> frozenset[int]:
        """The parameter servers that were declared lost and are not back."""
        return frozenset() if self._job is None else self._job.membership.servers.ring.lost

    @property
    def live(self) -> tuple[int, ...]:
        """The live pipelines."""
        return () if self._job is None else self._job.membership.live
