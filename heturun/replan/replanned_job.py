"""One attempt of a job with --replan: a `Job` that its relaunch loop can observe, drain and stop."""

from __future__ import annotations

import re
import signal
from collections.abc import Callable, Collection, Mapping
from typing import Any

from typing_extensions import override

from heturun.launch.events import JobEvent, Lost, Published, Signalled
from heturun.launch.supervisor.elastic_policy import HOST_UNREACHABLE, TooFewPipelines
from heturun.launch.supervisor.job import EXIT_S, End, Job
from heturun.launch.supervisor.job_view import SILENT_S, WorkerReport
from heturun.launch.supervisor.root_cause import USER_ERROR_STATUS, RootCause
from heturun.replan.policy import Cause, Decision, Ending, Situation, Step
from pipeline.cluster.launcher_client import DIFFERS

REVIEW_S = 0.25  # between two looks at the hosts
LAST_LINES = 6  # of an error, in which its kind is looked for; CUDA adds advice
KILLED = tuple(128 + number for number in (signal.SIGKILL, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1))
# The errors of torch's allocators, of Python, and of the check at start-up.
OUT_OF_MEMORY = re.compile(r"out of memory|MemoryError|can't allocate memory|ALLOC_FAILED|needs? about .* of memory")


class ReplannedJob(Job):
    """Supervisor of one attempt.

    Args:
        observe: is told of every event.
        review: is called with the time, several times a second, and may decide to drain or to stop.
        last_save: describes the job's last snapshot and checkpoint.

    Attributes:
        decision: the one that `review` has made.
    """

    def __init__(
        self,
        *arguments: Any,
        observe: Callable[[JobEvent], None],
        review: Callable[[float], Decision | None],
        last_save: Callable[[], str],
        **keywords: Any,
    ) -> None:
        super().__init__(*arguments, **keywords)
        self._observe = observe
        self._review = review
        self._review_at = 0.0
        self._dropped: set[str] = set()
        self._computed: dict[int, tuple[int, float]] = {}  # by rank: updates, and their compute seconds
        self._describe_save = last_save
        self._counted_losses = 0
        self._differences: dict[int, str] = {}  # by rank: how its host differs from the job
        self.decision: Decision | None = None

    def situation(self, hosts: Collection[str], leaving: Collection[str]) -> Situation:
        """Describe this attempt to the policy, given the hosts that stay and those that leave."""
        lost = frozenset(pipeline.number for pipeline in self.job_state.pipelines if pipeline.lost)
        used = frozenset(process.host for process in self.plan.processes if process.pipeline not in lost)
        coordinator = self._coordinator.helper
        needed = coordinator.host if coordinator.rank in self.started_helpers else None
        return Situation(frozenset(hosts), frozenset(leaving), used, needed, lost, self.grace.saves)

    def drop_others(self, hosts: Collection[str]) -> None:
        """Give up the workers of all other hosts, for which an elastic job would wait for minutes."""
        for host in {node.host for node in self.plan.nodes} - {*hosts, *self._dropped}:
            self._dropped.add(host)
            self.events.put(Lost(tuple(process.rank for process in self.plan.on(host)), HOST_UNREACHABLE))

    def statuses(self, now: float) -> dict[int, WorkerReport]:
        """Ask the workers for their status without waiting, and return their recent answers by rank."""
        replies = self.control.poller.poll(within_s=0.0)
        return {rank: reply.rows[-1] for rank, reply in replies.items() if reply.rows and now - reply.time < SILENT_S}

    def compute_times(self, statuses: Mapping[int, WorkerReport]) -> dict[int, float]:
        """Return each rank's compute seconds per update since the last result; empty until all have made one more."""
        now = {
            rank: row["computed"]
            for rank, row in statuses.items()
            if row["computed"] and row["pipeline"] in row["live"]
        }
        before = {rank: self._computed.setdefault(rank, now[rank]) for rank in now}
        if any(now[rank][0] <= before[rank][0] for rank in now):
            return {}
        self._computed |= now
        seconds_per_update = {}
        for rank, (updates, seconds) in now.items():
            updates_before, seconds_before = before[rank]
            seconds_per_update[rank] = (seconds - seconds_before) / (updates - updates_before)
        return seconds_per_update

    def failure(self, end: End) -> tuple[RootCause, Cause] | None:
        """Return the failure that has ended this attempt, if one has, and its kind."""
        if isinstance(end, TooFewPipelines):
            loss = min(reversed(self.job_state.losses), key=lambda loss: loss.secondary)
            verdict = loss.verdict
            secondary = loss.secondary
        elif isinstance(end, RootCause):
            verdict = end
            secondary = self.job_state.whole.primary is None
        else:
            return None
        difference = self._differences.get(verdict.rank)
        if difference is not None and not OUT_OF_MEMORY.search(difference):
            return verdict._replace(message=difference), Cause.HOST_DIFFERS
        if USER_ERROR_STATUS in (verdict.exited, self.fallback_status):
            return verdict, Cause.USAGE_ERROR
        if secondary or verdict.exited in (None, *KILLED):
            return verdict, Cause.WORKER_LOST
        return verdict, Cause.SCRIPT_FAILED

    def cause(self, end: End, hosts: Collection[str]) -> tuple[Cause, str]:
        """Return why this attempt has ended, also in words, given the hosts that are left."""
        failure = self.failure(end)
        if self.decision is not None and failure is None:
            if self.decision.step is Step.DRAIN:
                return Cause.DRAINED, self.decision.reason
            return Cause.HOST_LOST, self.decision.reason
        gone = [node.host for node in self.plan.nodes if node.host not in hosts]
        if len(gone) == 1:
            return Cause.HOST_LOST, f"host {gone[0]} is lost"
        if gone:
            return Cause.HOST_LOST, f"hosts {', '.join(gone)} are lost"
        if failure is not None:
            verdict, cause = failure
            if cause is Cause.HOST_DIFFERS:
                return cause, f"host {self.plan.who(verdict.rank).host} differs from the job: {verdict.message}"
            if cause is Cause.WORKER_LOST and verdict.message is None:  # its last output explains nothing
                verdict = verdict._replace(message="")
            return cause, self.report.describe(verdict)
        assert isinstance(end, Signalled)
        return Cause.WORKER_LOST, f"a worker has received {signal.Signals(end.number).name}"

    def ending(self, end: End, cause: Cause) -> Ending:
        """Return what this attempt alone can tell the policy about its end."""
        failure = self.failure(end)
        if failure is None:
            return Ending(cause)
        verdict, _ = failure
        return self._ending_of(verdict, cause)

    def _ending_of(self, verdict: RootCause, cause: Cause) -> Ending:
        host = self.plan.who(verdict.rank).host
        first_signs = {record.rank: record for record in reversed(self.job_state.whole.failures)}
        failed_hosts = {self.plan.who(rank).host for rank, record in first_signs.items() if not record.secondary}
        lines = [line for line in self.report.failure(verdict)[1:] if line.strip()]
        if cause is Cause.WORKER_LOST:  # its last output explains nothing
            lines = []
        return Ending(
            cause,
            host,
            is_alone=failed_hosts == {host},
            error=re.sub(r"\d+", "", "".join(lines[-1:])),
            out_of_memory=any(OUT_OF_MEMORY.search(line) for line in lines[-LAST_LINES:]),
        )

    def new_losses(self) -> list[Ending]:
        """Return the failures of their own for which an elastic job has lost pipelines since the last call."""
        losses = self.job_state.losses[self._counted_losses :]
        self._counted_losses += len(losses)
        endings = []
        for loss in losses:
            if not loss.secondary and loss.verdict.exited is not None:
                cause = Cause.WORKER_LOST if loss.verdict.exited in KILLED else Cause.SCRIPT_FAILED
                endings.append(self._ending_of(loss.verdict, cause))
        return endings

    @override
    def _last_save(self) -> str:
        return self._describe_save()

    @override
    def _handle_event(self, event: JobEvent) -> None:
        super()._handle_event(event)
        if isinstance(event, Published) and event.key == DIFFERS:
            self._differences[event.rank] = event.value
        self._observe(event)

    @override
    def _wake_time(self, now: float, deadline: float) -> float:
        return min(super()._wake_time(now, deadline) or now + REVIEW_S, now + REVIEW_S)

    @override
    def _interruption(self, now: float) -> Signalled | None:
        if now >= self._review_at:
            self._review_at = now + REVIEW_S
            decision = self._review(now)
            if decision is not None and decision.step is Step.STOP:
                self.decision = decision
                return Signalled(signal.SIGTERM)
            if decision is not None and self.grace.number is None:
                self.decision = decision
                self.grace.drain(now, self.rules.stop_s)
        return super()._interruption(now)

    @override
    def _end_grace_period(self, end: End) -> End:
        """Keep the real reason, unless the launcher itself was signalled: only then does the whole job end."""
        if self.signalled is not None:
            end = super()._end_grace_period(end)
            if isinstance(end, Signalled) and end.number != signal.SIGINT:
                return self.signalled
            return end
        if isinstance(end, Signalled) and self.grace.finished:
            self._until(lambda: self.job_state.closed, EXIT_S)
            if self.job_state.over:  # the request came too late, and the script has finished
                return None
        return end
