"""The launcher's watch over a running attempt: it measures the workers, and plans while they train."""

from __future__ import annotations

from collections.abc import Callable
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
from heturun.replan.replanner import Launch, Replanner
from heturun.replan.snapshot_keeper import SnapshotKeeper
from heturun.replan.speed_trial import SpeedMeter, SpeedTrials, corrected_proposer
from heturun.replan.waiting import in_background

MEASURE_S = 1.0  # between two polls of the workers' speeds


class _Proposal(NamedTuple):
    """The best layout, if the model fits, and the share of the frozen weights that each host would have to fetch."""

    launch: Launch | None
    lacking_frozen: dict[str, float]


def _compared(speed: float, launch: Launch, other_speed: float, other: Launch) -> str:
    """Return two layouts' speeds in words, with their sample efficiencies if these differ."""
    text = f"{speed:.1f} samples/s in place of {other_speed:.1f}"
    if round(launch.efficiency, 2) != round(other.efficiency, 2):
        text += f" (sample efficiency {launch.efficiency:.2f} in place of {other.efficiency:.2f})"
    return text


class Review:
    """Decides whether one attempt is to give way to another layout.

    Args:
        objection: returns why the job may not run a layout, or "".

    Attributes:
        state, trials: the policy's, which the relauncher takes back after the attempt.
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
        self._planning: tuple[Decision, Future[_Proposal]] | None = None  # the reason, and the proposal
        self._meter = SpeedMeter(state.rules.patience_s)
        self._measure_at = 0.0
        self._batches_left: list[tuple[float, int]] = []  # the first and the newest (time, batches)

    def decide(self, job: ReplannedJob, now: float) -> Decision | None:
        """Look at the hosts and the workers, and return whether to drain or to stop the attempt."""
        members = self._hosts.alive()
        job.drop_others([member.name for member in members])
        self._count_losses(job, now)
        leaving = [member.name for member in members if member.leaving]
        situation = job.situation([member.name for member in members if not member.leaving], leaving)
        situation = situation._replace(left_out=self._hosts.left_out())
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
                return Decision(Step.DRAIN, f"a host has brought the snapshot of step {brought.step}")
        going_back = self._judge_speed(situation.lost, now)
        if going_back is not None:
            return going_back
        if self._planning is not None:
            return self._judge(job, situation.lost, now)
        self.state = state
        if decision is not None and self._replanner.forecast() is not None:
            self.calibrate(job)
            propose = corrected_proposer(
                self._replanner,
                self.trials,
                self._hosts.working(),
                afresh=self.guessed,
                without=self._hosts.failed_devices(),
            )
            first_host = job.plan.who(0).host
            proposal = in_background(lambda: _Proposal(propose(), self._keeper.lacking_frozen(first_host)))
            self._planning = decision, proposal
        return None

    def _count_losses(self, job: ReplannedJob, now: float) -> None:
        """Keep a device or a joined host out of the next layouts if an elastic job loses pipelines through it."""
        for ending in job.new_losses():
            member = self._hosts.named(ending.host)
            if member is None:
                continue
            self.state = self.state.pipeline_lost(ending._replace(is_borrowed=not member.starter), now)
            job.console.note(*self._hosts.follow(self.state.recovery))
            if member not in self._hosts.working():
                self._replanner.give_less(member)

    def _judge_speed(self, lost: frozenset[int], now: float) -> Decision | None:
        """Decide to go back if an optional relaunch has made the job slower."""
        baseline = self.trials.baseline
        running = self._replanner.launch
        if baseline is None or lost:
            return None
        if baseline.launch == running or not self._hosts.can_run(baseline.launch):
            self.trials = self.trials.ended()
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
        return Decision(Step.DRAIN, f"the last relaunch has made the job slower, with {speeds}, so it goes back")

    def _measure(self, job: ReplannedJob, used: frozenset[str], now: float) -> None:
        self._measure_at = now + MEASURE_S
        rows = job.statuses(now)
        if not job.grace.saves or not any(row["updates"] for row in rows.values()):
            return
        forecast = self._replanner.forecast()
        self.state = self.state.training(used, now)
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
        if compute_s:
            ratios = {rank: forecast.slowdown(rank, compute_s[rank]) / forecast.slowdowns[rank] for rank in compute_s}
            self.state = self.state.measured({str(job.plan.who(rank)): ratios[rank] for rank in ratios}, now)

    def calibrate(self, job: ReplannedJob) -> None:
        """Correct the planner's speeds of the devices by what has been measured."""
        ratios = self.state.trusted_ratios
        self._replanner.calibrate(
            {process.rank: ratios[str(process)] for process in job.plan.processes if str(process) in ratios}
        )
        self.state = self.state.planned()

    def _judge(self, job: ReplannedJob, lost: frozenset[int], now: float) -> Decision | None:
        """Decide to drain if planning has finished, and its layout is worth the pause."""
        if self._planning is None or not self._planning[1].done():
            return None
        decision, future = self._planning
        reason = decision.reason
        self._planning = None
        self.guessed = False
        error = future.exception()
        if error is not None:  # the job can go on without another layout
            job.console.note(f"{reason}; the layout stays, since planning has failed: {error!r}")
            return None
        launch, lacking_frozen = future.result()
        current_speed = self._replanner.speed_without(lost)
        running = self._replanner.launch
        current = current_speed * running.efficiency
        if lost and launch is not None and self.trials.trust(launch) < 1 and self._hosts.can_run(running):
            launch = self.trials.better(running, launch)
        if launch is None or self._objection(launch):
            self.why_unchanged = self._objection(launch)
            job.console.note(f"{reason}; the layout stays: {self.why_unchanged}")
            return None
        predicted = launch.progress
        proposed = self.trials.expected(launch, running)
        transfer_s = self._replanner.transfer_s(launch, lacking_frozen, lost)
        left_s = self._left_s()
        if not self.state.repays(current, proposed, left_s=left_s, transfer_s=transfer_s, restores=decision.restores):
            why = f"{_compared(proposed / launch.efficiency, launch, current_speed, running)} would not repay the pause"
            if proposed < predicted:
                why = "the job was measured to be slower with the other one"
            elif proposed <= current:
                why = "none is faster"
            elif transfer_s >= 1:
                why += f", with {transfer_s:.0f} s to transfer the state"
            self.why_unchanged = f"the layout stays, since {why}"
            job.console.note(f"{reason}; {self.why_unchanged}")
            return None
        self.state = self.state.draining(now, optional=True, transfer_s=transfer_s)
        self.proposal = launch
        if lost or not current:  # a layout with a lost pipeline is none to go back to
            self.trials = self.trials.ended()
        else:
            self.trials = self.trials.begun(running, self._meter, gain=predicted / current)
        return Decision(Step.DRAIN, reason)

    def _left_s(self) -> float:
        """Estimate how much longer the running attempt would train."""
        if len(self._batches_left) < 2:
            return inf
        (began, first), (now, left) = self._batches_left
        batches_done = first - left
        if batches_done <= 0:
            return inf
        return left * (now - began) / batches_done
