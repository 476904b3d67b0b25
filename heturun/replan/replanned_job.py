"""One attempt of a job with --replan: a `Job` that its relaunch loop can observe, drain and stop."""

import signal
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from typing import Any, override

from heturun.launch.events import JobEvent, Lost, Published, Signalled
from heturun.launch.supervisor.elastic_policy import HOST_UNREACHABLE, TooFewPipelines
from heturun.launch.supervisor.faults import NO_USABLE_GPU, Cause, Fault
from heturun.launch.supervisor.hangs import Hang
from heturun.launch.supervisor.job import EXIT_S, End, Job
from heturun.launch.supervisor.job_view import SILENT_S, WorkerReport
from heturun.launch.supervisor.root_cause import USER_ERROR_STATUS, RootCause
from heturun.replan.policy import Decision, Ending, Situation, Step
from heturun.replan.speed_trial import Reading
from pipeline.core.loading_time import Loading, slowest_loading
from pipeline.placement import Device
from pipeline.replan.workload import DEVICE, WORKLOAD

REVIEW_S = 0.25  # interval between two reviews of the hosts


class ReplannedJob(Job):
    """Supervisor of one attempt.

    Args:
        observe: is called with every event.
        review: is called with the time, several times a second, and may decide to drain or to stop.
        last_save: describes the job's last snapshot and checkpoint.
        devices_of: returns the devices of some workers.
        is_restart: whether an earlier attempt has measured the model, so that the job can plan without a device.

    Attributes:
        decision: the decision that `review` has made, if any.
        reported_at: when a worker has last reported its device.
    """

    def __init__(
        self,
        *arguments: Any,
        observe: Callable[[JobEvent], None],
        review: Callable[[float], Decision | None],
        last_save: Callable[[], str],
        devices_of: Callable[[Collection[int]], tuple[Device, ...]],
        is_restart: bool,
        **keywords: Any,
    ) -> None:
        super().__init__(*arguments, **keywords)
        self.job_state = replace(self.job_state, is_restart=is_restart)
        self._devices_of = devices_of
        self._observe = observe
        self._review = review
        self._review_at = 0.0
        self._dropped: set[str] = set()
        self._computed: dict[int, tuple[int, float]] = {}  # rank -> (updates, their compute seconds)
        self._describe_save = last_save
        self._counted_losses = 0
        self._has_workload = is_restart
        self.decision: Decision | None = None
        self.reported_at: float | None = None

    def situation(self, hosts: Collection[str], leaving: Collection[str]) -> Situation:
        """Describe this attempt to the policy, given the hosts that stay and those that leave."""
        lost = frozenset(pipeline.number for pipeline in self.job_state.pipelines if pipeline.lost)
        used = frozenset(process.host for process in self.plan.processes if process.pipeline not in lost)
        coordinator = self._coordinator.helper
        needed = coordinator.host if coordinator.rank in self.started_helpers else None
        return Situation(frozenset(hosts), frozenset(leaving), used, needed, lost, self.grace.saves)

    def drop_others(self, hosts: Collection[str]) -> None:
        """Abandon the workers of all hosts but `hosts`; an elastic job would otherwise wait minutes for them."""
        for host in {node.host for node in self.plan.nodes} - {*hosts, *self._dropped}:
            self._dropped.add(host)
            self.events.put(Lost(tuple(process.rank for process in self.plan.on(host)), HOST_UNREACHABLE))

    def statuses(self, now: float) -> dict[int, WorkerReport]:
        """Ask the workers for their status without waiting, and return their recent answers by rank."""
        replies = self.control.poller.poll(within_s=0.0)
        return {rank: reply.rows[-1] for rank, reply in replies.items() if reply.rows and now - reply.time < SILENT_S}

    def compute_times(self, statuses: Mapping[int, WorkerReport]) -> dict[int, float]:
        """Return each rank's compute seconds per update since the last result; empty until all have updated again."""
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

    def loading_times(self, statuses: Mapping[int, WorkerReport]) -> dict[int, Loading]:
        """Return the loading time of each pipeline that has one, by the rank of its first stage."""
        times = {}
        for rank, first in statuses.items():
            if first["stage"] == 0:
                stages = [row for row in statuses.values() if row["pipeline"] == first["pipeline"]]
                loading = slowest_loading(row.get("loading") for row in stages)
                if loading is not None:
                    times[rank] = loading
        return times

    def readings(self, statuses: Mapping[int, WorkerReport]) -> dict[int, Reading]:
        """Return how much each pipeline has trained; empty unless all are live and have reported their progress."""
        readings = {
            row["pipeline"]: Reading(*row["trained"])
            for row in statuses.values()
            if row["stage"] == 0 and row["trained"] and row["pipeline"] in row["live"]
        }
        return readings if len(readings) == len(self.job_state.pipelines) else {}

    def failure(self, end: End) -> tuple[RootCause, Fault] | None:
        """Return the failure that has ended this attempt, and its kind; None if the attempt has not failed."""
        if not isinstance(end, RootCause | TooFewPipelines):
            return None
        verdict = end.first if isinstance(end, TooFewPipelines) else end
        fault = self.job_state.fault(end, self.console.tail)
        if isinstance(end, TooFewPipelines):  # the earlier losses have been dealt with
            loss = min(reversed(self.job_state.last_losses), key=lambda loss: loss.secondary)
            verdict = loss.verdict
            fault = loss.fault
        if fault.cause is Cause.HOST_DIFFERS:
            return verdict._replace(message=self.job_state.difference(verdict.rank), error=None), fault
        if self.fallback_status == USER_ERROR_STATUS:
            return verdict, fault._replace(cause=Cause.USAGE_ERROR)
        if fault.cause is Cause.UNREACHABLE:  # `cause` checks whether the worker's host is still a member
            return verdict, Fault(Cause.WORKER_LOST)
        if fault.cause is Cause.DEVICE_FAILED and not self._has_workload:
            return verdict, fault._replace(cause=Cause.SCRIPT_FAILED)  # no other layout can be planned yet
        return verdict, fault

    def cause(self, end: End, hosts: Collection[str]) -> tuple[Cause, str]:
        """Return why this attempt has ended, as a `Cause` and as text, given the hosts that are left."""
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
            verdict, fault = failure
            cause = fault.cause
            if cause is Cause.HOST_DIFFERS:
                return cause, f"host {self.plan.who(verdict.rank).host} differs from the job: {verdict.message}"
            if cause is Cause.WORKER_LOST and verdict.message is None:  # the worker's last output explains nothing
                verdict = verdict._replace(message="")
            return cause, self.report.describe(verdict)
        assert isinstance(end, Signalled)
        return Cause.WORKER_LOST, f"a worker has received {signal.Signals(end.number).name}"

    def ending(self, end: End, cause: Cause) -> Ending:
        """Return what this attempt alone can tell the policy about its end."""
        failure = self.failure(end)
        has_stepped = self.job_state.began_at is not None
        if failure is None:
            return Ending(cause, has_stepped=has_stepped)
        verdict, fault = failure
        ending = self._ending_of(verdict, fault._replace(cause=cause))._replace(has_stepped=has_stepped)
        is_counted = any(loss.verdict == verdict for loss in self.job_state.losses[: self._counted_losses])
        return ending._replace(devices=()) if is_counted else ending

    def _ending_of(self, verdict: RootCause, fault: Fault) -> Ending:
        if verdict.hang is not None:
            return self._ending_of_hang(verdict.hang, fault)
        host = self.plan.who(verdict.rank).host
        first_signs = {record.rank: record for record in reversed(self.job_state.whole.failures)}
        failed_ranks = [rank for rank, record in first_signs.items() if not record.secondary]
        is_alone = {self.plan.who(rank).host for rank in failed_ranks} == {host}
        if NO_USABLE_GPU.search(verdict.message or ""):
            failed_ranks = [process.rank for process in self.plan.on(host)]
        elif fault.cause is Cause.DEVICE_FAILED:  # other workers may have failed for other reasons
            failed_ranks = [rank for rank in failed_ranks if rank == verdict.rank]
        elif verdict.error is not None and verdict.error.is_a("SampleReadError"):  # the worker has waited for its data
            failed_ranks = []
        return Ending(
            fault.cause,
            host,
            is_alone=is_alone,
            error=fault.error,
            out_of_memory=fault.out_of_memory,
            may_pass=fault.may_pass,
            is_bad_sample=fault.is_bad_sample,
            devices=self._devices_of(failed_ranks),
        )

    def _ending_of_hang(self, hang: Hang, fault: Fault) -> Ending:
        """Blame the ranks that hang, and not the rank that has timed out."""
        hosts = {self.plan.who(rank).host for rank in hang.ranks}
        workers = len(self.plan.processes)  # the coordinator has no device
        ranks = [suspect.rank for suspect in hang.suspects if suspect.is_device_at_fault and suspect.rank < workers]
        if len(ranks) > 1 and len(ranks) == len(self.plan.pipelines()):
            stages = {self.plan.processes[rank].stage for rank in ranks}
            if len(stages) == 1:  # one stage hangs in all pipelines, so its code is at fault
                ranks = []
        return Ending(
            fault.cause,
            hosts.pop() if len(hosts) == 1 else None,
            error=fault.error if hang.users_code else "",
            may_pass=fault.may_pass,
            devices=self._devices_of(ranks),
            has_hung=bool(ranks),
        )

    def new_losses(self) -> list[Ending]:
        """Return the primary failures and hangs that have cost an elastic job pipelines since the last call."""
        losses = self.job_state.losses[self._counted_losses :]
        self._counted_losses += len(losses)
        endings = []
        for loss in losses:
            has_failed = not loss.secondary and loss.verdict.exited is not None
            if has_failed or loss.verdict.hang is not None:
                endings.append(self._ending_of(loss.verdict, loss.fault))
        return endings

    @override
    def _last_save(self) -> str:
        return self._describe_save()

    @override
    def _handle_event(self, event: JobEvent) -> None:
        super()._handle_event(event)
        if isinstance(event, Published) and event.key == WORKLOAD:
            self._has_workload = True
        elif isinstance(event, Published) and event.key == DEVICE:
            self.reported_at = time.monotonic()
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
