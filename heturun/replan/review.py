"""The launcher's review of a running attempt: it measures the workers, and plans while they train."""

from collections.abc import Callable, Mapping
from concurrent.futures import Future
from math import inf
from typing import NamedTuple

from heturun.replan.host_pool import HostPool
from heturun.replan.policy import (
    Decision,
    ReplanState,
    Step,
)
from heturun.replan.replanned_job import ReplannedJob
from heturun.replan.replanner import NAME, Launch, Replanner
from heturun.replan.slowdowns import CLEAR, MILD, Estimates, SpeedChange, Timing
from heturun.replan.snapshot_keeper import SnapshotKeeper
from heturun.replan.speed_trial import SpeedMeter, SpeedTrials, corrected_proposer
from heturun.replan.waiting import in_background
from pipeline.core.loading_time import Loading
from pipeline.replan.planner import Forecast
from pipeline.sync.registry import ASYNCHRONOUS

MEASURE_S = 1.0  # interval between two polls of the workers' speeds
SHORT_SLOWDOWNS = 2  # partial reduce is advised after this many short slowdowns


class _Proposal(NamedTuple):
    """The best layout, if the model fits, and the share of the frozen weights that each host would have to fetch."""

    launch: Launch | None
    lacking_frozen: dict[str, float]


class _Planning(NamedTuple):
    """The reason for a proposal, and the replanner that makes it: the job's own, or a draft."""

    decision: Decision
    replanner: Replanner
    proposal: Future[_Proposal]


class _Improvement(NamedTuple):
    """A layout, its gain in progress as predicted and as corrected by trials, and the time to transfer the state."""

    launch: Launch
    predicted_gain: float
    gain: float
    transfer_s: float


def _compared(speed: float, launch: Launch, other_speed: float, other: Launch) -> str:
    """Return two layouts' speeds in words, with their sample efficiencies if these differ."""
    text = f"{speed:.1f} samples/s instead of {other_speed:.1f}"
    if round(launch.efficiency, 2) == round(other.efficiency, 2):
        return text
    if launch.is_measured and other.is_measured:
        return f"{text} (sample efficiency {launch.efficiency:.2f} instead of {other.efficiency:.2f})"
    direction = "higher" if launch.efficiency > other.efficiency else "lower"
    return f"{text} (probably at a {direction} sample efficiency)"


def _timing(forecast: Forecast, rank: int, compute_s: float, loading: Loading | None) -> Timing:
    """Compare a worker's compute seconds per update, and its loading time, with the prediction."""
    compute_ratio = forecast.slowdown(rank, compute_s) / forecast.slowdowns[rank]
    predicted_s = forecast.own_s(rank)
    if loading is None or not predicted_s:
        return Timing(compute_ratio, compute_ratio)
    own_s = loading.with_compute(compute_ratio * forecast.busy_s[rank], forecast.samples[rank])
    return Timing(own_s / predicted_s or 1.0, compute_ratio, loading)


def _calibrate(replanner: Replanner, job: ReplannedJob, estimates: Estimates) -> None:
    ranks = {str(process): process.rank for process in job.plan.processes}
    compute_ratios = {ranks[worker]: ratio for worker, ratio in estimates.compute_ratios.items()}
    replanner.calibrate(compute_ratios, {ranks[worker]: loading for worker, loading in estimates.loading.items()})


class Review:
    """Decides whether to end one attempt in favour of another layout.

    Args:
        objection: returns why the job may not run a layout, or "".

    Attributes:
        state, trials: the policy's state and its speed trials, which the relauncher takes back after the attempt.
        guessed: whether the layout is still only a guess.
        trained: the layout, once it has made an update.
        proposal: the layout for which the attempt is drained.
        why_unchanged: why the last planning has kept the layout.
    """

    def __init__(
        self,
        state: ReplanState,
        replanner: Replanner,
        hosts: HostPool,
        keeper: SnapshotKeeper,
        *,
        objection: Callable[[Launch | None], str],
        guessed: bool,
        trials: SpeedTrials,
    ) -> None:
        self.state = state
        self.trials = trials
        self.guessed = guessed
        self.trained: Launch | None = None
        self.proposal: Launch | None = None
        self.why_unchanged = ""
        self._replanner = replanner
        self._hosts = hosts
        self._keeper = keeper
        self._objection = objection
        self._planning: _Planning | None = None
        self._meter = SpeedMeter(state.rules.patience_s)
        self._is_planned = replanner.launch.placement.name == NAME  # else the layout is the user's
        self._devices = replanner.launch.devices
        self._has_advised = False
        self._announced: set[tuple[bool, bool]] = set()  # kinds of wait announced since the speeds were last steady
        self._loads_slowly = 0  # consecutive measurements in which all pipelines have loaded slowly
        self._measure_at = 0.0
        self._batches_left: list[tuple[float, int]] = []  # the first and the newest (time, batches)

    def decide(self, job: ReplannedJob, now: float) -> Decision | None:
        """Check the hosts and the workers, and return whether to drain or to stop the attempt."""
        members = self._hosts.alive()
        job.drop_others([member.name for member in members])
        self._count_losses(job, now)
        leaving = [member.name for member in members if member.leaving]
        situation = job.situation([member.name for member in members if not member.leaving], leaving)
        situation = situation._replace(
            left_out=self._hosts.left_out(),
            slow=self._replanner.left_out_as_slow(situation.hosts),
            workers=tuple(zip(map(str, job.plan.processes), self._devices, strict=True)),
            is_uneven=self.trained is not None and not self._is_planned and self._replanner.has_uneven_devices(),
        )
        self._hosts.release([name for name in leaving if name not in (*situation.used, situation.coordinator)])
        if now >= self._measure_at:
            self._measure(job, situation.used, now)
        if self.state.training_since < inf and not job.grace.saves:
            return None  # training has finished
        state, decision = self.state.decide(situation, now)
        if decision is not None and decision.step is not Step.PLAN:
            self.state = state.draining(now, optional=False)
            self.proposal = None
            return decision
        if job.grace.number is not None:
            return None
        if job.grace.saves:
            brought = self._keeper.brought_late()
            if brought is not None:
                self.state = self.state.draining(now, optional=False)
                self.proposal = None
                return Decision(Step.DRAIN, f"a host has provided the snapshot of step {brought.step}")
        going_back = self._judge_speed(situation.lost, now)
        if going_back is not None:
            return going_back
        if self._planning is not None:
            return self._judge(job, situation.lost, now)
        self.state = state
        if decision is None:
            self._announce_wait(job, now)
        elif self._replanner.forecast() is not None:
            self._plan(job, decision, situation.lost)
        return None

    def _announce_wait(self, job: ReplannedJob, now: float) -> None:
        """Report a change of speed and how long it must last. Many short changes are not reported one by one."""
        monitor = self.state.monitor
        if not monitor.changes and self.state.backoff.short_count < SHORT_SLOWDOWNS:
            self._announced.clear()
        awaited = self.state.awaited(now)
        if awaited is None:
            return
        change, due_at = awaited
        kind = (change.is_slower, due_at == change.postponed_until)
        if kind not in self._announced:
            self._announced.add(kind)
            wait = f"heturun replans once this change has lasted {due_at - change.since:.0f} s (--replan-after)"
            job.console.note(f"{monitor.describe(change)}; {wait}")

    def _plan(self, job: ReplannedJob, decision: Decision, lost: frozenset[int]) -> None:
        """Start planning. New speeds stay in a draft, so that the measurements still show how long a change lasts."""
        monitor = self.state.monitor
        is_for_loading = False
        if decision.change is not None:
            if self._ends_mild_slowdown(job, decision.change):
                decision = decision._replace(restores=True)
            is_for_loading = not lost and all(map(monitor.is_of_loading, monitor.confirmed))
            is_mild = all(change.size < CLEAR for change in monitor.confirmed)
            if is_for_loading and is_mild and self._loads_slowly and not decision.restores:
                self.calibrate(job)  # all replicas load slowly, and probably only compete for the same storage
                return
            replanner = self._replanner.draft()
            _calibrate(replanner, job, self.state.estimates())
        elif decision.retries:
            replanner = self._replanner.draft()
            replanner.forget_slowdowns(decision.retries)
        else:
            replanner = self._replanner
            self.calibrate(job)
            self._is_planned = True
        propose = corrected_proposer(
            replanner, self.trials, self._hosts.working(), afresh=self.guessed, without=self._hosts.failed_devices()
        )
        if is_for_loading:
            propose = replanner.share_proposer(self._hosts.working())
        first_host = job.plan.who(0).host
        proposal = in_background(lambda: _Proposal(propose(), self._keeper.lacking_frozen(first_host)))
        self._planning = _Planning(decision, replanner, proposal)

    def _ends_mild_slowdown(self, job: ReplannedJob, change: SpeedChange) -> bool:
        """Return whether a change is the recovery of a worker that is planned as slow, however small the change is."""
        forecast = self._replanner.forecast()
        if forecast is None or change.is_slower:
            return False
        rank = next(process.rank for process in job.plan.processes if str(process) == change.worker)
        return MILD <= forecast.lag(rank) < MILD / change.factor

    def _count_losses(self, job: ReplannedJob, now: float) -> None:
        """Keep a device or a joined host out of the next layouts if it costs an elastic job pipelines."""
        for ending in job.new_losses():
            member = self._hosts.named(ending.host)
            if member is None:
                continue
            self.state = self.state.pipeline_lost(ending._replace(is_borrowed=not member.starter), now)
            job.console.note(*self._hosts.follow(self.state.recovery))
            if member not in self._hosts.working():
                self._replanner.give_less(member)

    def _judge_speed(self, lost: frozenset[int], now: float) -> Decision | None:
        """Decide to return to the previous layout if an optional relaunch has made the job slower."""
        baseline = self.trials.baseline
        running = self._replanner.launch
        if baseline is None or lost:
            return None
        if baseline.launch == running or not self._hosts.can_run(baseline.launch):
            self.trials = self.trials.ended()
            return None
        is_same_shape = set(baseline.launch.placement.depths) == set(running.placement.depths)
        is_same_hosts = set(running.placement.hosts) <= set(baseline.launch.placement.hosts)
        is_comparable = self.state.slow_devices.on_trial or (is_same_shape and is_same_hosts)
        if is_comparable and self._meter.spans(self._meter.window_s) and self.state.monitor.has_clear_difference:
            self.trials = self.trials.ended()  # a device is to blame, and the planner will learn of its slowdown
            return None
        self.trials, faster = self.trials.judge(running, self._meter)
        if faster is None:
            return None
        speed = self._meter.better_half()
        saved_s = self._left_s() * (1 - speed * running.efficiency / faster.progress)
        if saved_s <= self.state.pause_s:
            self.trials = self.trials.ended()
            return None
        self.state = self.state.draining(now, optional=True, transfer_s=self.state.transfer_s)
        self.proposal = faster.launch
        speeds = _compared(speed, running, faster.samples_per_s, faster.launch)
        return Decision(
            Step.DRAIN,
            f"the last relaunch has made the job slower, with {speeds}, so it returns to the previous layout",
        )

    def _measure(self, job: ReplannedJob, used: frozenset[str], now: float) -> None:
        self._measure_at = now + MEASURE_S
        rows = job.statuses(now)
        if not job.grace.saves or not any(row["updates"] for row in rows.values()):
            return
        forecast = self._replanner.forecast()
        self.state = self.state.training(used, now, reported_at=job.reported_at)
        self.trained = self._replanner.launch
        readings = job.readings(rows)
        if readings:
            self._meter = self._meter.read(readings)
        left = [row["batches_left"] for row in rows.values() if row["batches_left"] is not None]
        if left:
            self._batches_left = [*self._batches_left[:1], (now, min(left))]
        if forecast is None:
            return
        compute_s = job.compute_times(rows)
        if not compute_s:
            return
        loading = job.loading_times(rows)
        names = {process.rank: str(process) for process in job.plan.processes}
        timings = {}
        for rank, seconds in compute_s.items():
            timings[names[rank]] = _timing(forecast, rank, seconds, loading.get(rank))
        self.state = self.state.measured(timings, now)
        self._watch_loading(job, forecast, compute_s, loading)
        if not self._has_advised and self.state.backoff.short_count >= SHORT_SLOWDOWNS:
            self._has_advised = True
            self._advise_partial_reduce(job)

    def _watch_loading(
        self, job: ReplannedJob, forecast: Forecast, compute_s: Mapping[int, float], loading: Mapping[int, Loading]
    ) -> None:
        """Advise once if loading slows down every pipeline, since other shares can at best spread the delay."""
        if not loading:
            return
        factors = []
        for pipeline in range(forecast.placement.num_pipelines):
            ranks = forecast.placement.ranks_of(pipeline)
            busiest_s = max(compute_s.get(rank, 0.0) for rank in ranks)
            if busiest_s:
                own_s = loading.get(ranks[0], Loading()).with_compute(busiest_s, forecast.samples[ranks[0]])
                factors.append(own_s / busiest_s)
        least = min(factors, default=1.0)
        self._loads_slowly = self._loads_slowly + 1 if least >= CLEAR else 0
        monitor = self.state.monitor
        if monitor.is_full and self._loads_slowly >= len(monitor.window):
            problem = f"every replica loads its data slowly, and takes at least {least:.1f} times its compute time"
            remedy = "use more loader processes (--workers), or use faster storage"
            job.console.advise("--workers for all", f"{problem}; {remedy}")

    def _advise_partial_reduce(self, job: ReplannedJob) -> None:
        script = job.plan.training_script
        is_refused = script is not None and script.uses_trainer
        waits_for_slowest = len(job.plan.pipelines()) > 1 and job.plan.options.synchroniser not in ASYNCHRONOUS
        if waits_for_slowest and not is_refused:
            problem = "the slowdowns are too brief for a relaunch to help"
            job.console.advise("--preduce", f"{problem}; under partial reduce (--preduce), no replica waits for them")

    def calibrate(self, job: ReplannedJob) -> None:
        """Correct the planner's speeds of the devices by what has been measured."""
        _calibrate(self._replanner, job, self.state.estimates())
        self.state = self.state.planned()

    def _judge(self, job: ReplannedJob, lost: frozenset[int], now: float) -> Decision | None:
        """Decide to drain if planning has finished, and its layout is worth the pause."""
        planning = self._planning
        if planning is None or not planning.proposal.done():
            return None
        decision = planning.decision
        self._planning = None
        self.guessed = False
        if decision.retries:
            self.state = self.state.retried(decision.retries)
        better = self._worthwhile_layout(job, planning, lost)
        if decision.change is not None:
            if better is not None:
                self.state, is_due = self.state.weighed(decision.change, better.gain, now, transfer_s=better.transfer_s)
                if not is_due:
                    return None
            self._replanner.accept(planning.replanner)
            self.state = self.state.planned()
        if better is None:
            return None
        if decision.retries:
            self._replanner.accept(planning.replanner)

        self.state = self.state.draining(now, optional=True, transfer_s=better.transfer_s)
        self.proposal = better.launch
        if lost or better.predicted_gain == inf:  # a layout with a lost pipeline is no baseline to return to
            self.trials = self.trials.ended()
        else:
            self.trials = self.trials.begun(planning.replanner.launch, self._meter, gain=better.predicted_gain)
        return Decision(Step.DRAIN, decision.reason)

    def _worthwhile_layout(self, job: ReplannedJob, planning: _Planning, lost: frozenset[int]) -> _Improvement | None:
        """Return the proposal if it would repay its pause, or else report why the layout stays."""
        decision, replanner, future = planning
        reason = decision.reason
        error = future.exception()
        if error is not None:  # the job can continue without another layout
            job.console.note(f"{reason}; the layout stays, since planning has failed: {error!r}")
            return None
        launch, lacking_frozen = future.result()
        current_speed = replanner.speed_without(lost)
        running = replanner.launch
        current = current_speed * running.efficiency
        if lost and launch is not None and self.trials.trust(launch) < 1 and self._hosts.can_run(running):
            launch = self.trials.better(running, launch)
        if launch is None or self._objection(launch):
            self.why_unchanged = self._objection(launch)
            job.console.note(f"{reason}; the layout stays: {self.why_unchanged}")
            return None
        predicted = launch.progress
        proposed = self.trials.expected(launch, running)
        transfer_s = replanner.transfer_s(launch, lacking_frozen, lost)
        left_s = self._left_s()
        repays = self.state.repays(
            current, proposed, left_s=left_s, transfer_s=transfer_s, restores=decision.restores, lasts=decision.lasts
        )
        if not repays:
            why = (
                f"{_compared(proposed / launch.efficiency, launch, current_speed, running)} would not make up for the "
                "pause"
            )
            if proposed < predicted:
                why = "the job was measured to be slower with the alternative layout"
            elif proposed <= current:
                why = "no other layout is faster"
            elif transfer_s >= 1:
                why += f", with {transfer_s:.0f} s to transfer the state"
            self.why_unchanged = f"the layout stays, since {why}"
            if decision.change is not None and decision.change.size < CLEAR:  # a busy host has many mild changes
                job.console.advise(f"a mild change of {decision.change.worker}", f"{reason}; {self.why_unchanged}")
            else:
                job.console.note(f"{reason}; {self.why_unchanged}")
            return None
        if not current:
            return _Improvement(launch, inf, inf, transfer_s)
        return _Improvement(launch, predicted / current, proposed / current, transfer_s)

    def _left_s(self) -> float:
        """Estimate how much longer the running attempt would train."""
        if len(self._batches_left) < 2:
            return inf
        (began, first), (now, left) = self._batches_left
        batches_done = first - left
        if batches_done <= 0:
            return inf
        return left * (now - began) / batches_done
