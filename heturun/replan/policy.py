"""The policy of --replan, as a pure state machine: when to plan again, when to relaunch, and when to give up.

while an attempt runs
  the coordinator's host is lost               STOP: nothing can be saved any more
  a host with workers asks to leave            DRAIN: save, then stop
  a host joins, an elastic job loses a         PLAN, while training goes on; DRAIN if `repays` says so. Each such
  pipeline, or a worker stays off its speed    relaunch doubles the time that must pass before the next
  a device was left out as slow                PLAN likewise; `slowdowns.py` says when, as it does for a change of speed
after an attempt
  an obstacle kept a job that has trained      RELAUNCH for as long as `recovery.py` says; LEAVE_OUT a host that alone
  from its first step                          has met it, unless the job needs that host
  it was drained, or lost a worker or host     RELAUNCH, but only a few times in a row without a new save
  a new host or a new layout did not start     EXPEL the host, or REVERT to the layout that trained; from then until the
                                               next step, no layout is blamed for an obstacle
  a host no longer has the job's model or data EXPEL it if it has joined by itself, else END
  a device failed, or a joined host alone      RELAUNCH, or LEAVE_OUT for as long as `recovery.py` says, unless its
                                               error has occurred elsewhere
  a device hung                                RELAUNCH; the device is left out as if it had failed
  memory ran out before any update             SHRINK: plan with less memory, or wait for hosts
  the script failed                            END, unless `recovery.py` allows a restart
while the hosts cannot run an attempt          `HostWait`
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from math import inf
from typing import NamedTuple

from heturun.launch.supervisor.faults import Cause, Fault
from heturun.launch.supervisor.recovery import JOB, SLOW_USERS_CODE, WAIT_S, Kind, Part, Recovery
from heturun.replan.slowdowns import (
    CLEAR,
    Backoff,
    Estimates,
    SlowDevices,
    SpeedChange,
    SpeedMonitor,
    Timing,
    break_even_s,
)
from pipeline.core.io.formatting import numbered
from pipeline.placement import Device

MIN_GAIN = 1.1
HORIZON_S = 600.0  # a relaunch that the job does not need must repay its pause within this time
WORKER_LOSSES = 5  # attempts in a row that may lose a worker without saving; the script may be what kills it
HOST_LOSSES = 20  # attempts in a row that may end for any cause without saving
RESTORING_GAIN = 1.01  # gain needed to take back devices lost to a fault, which would otherwise stay idle forever
LONG_HORIZON_S = 6 * 3600.0  # horizon for taking back lost devices, and for a lasting difference in speed
REPEATED_SETUP_S = 10.0  # estimate of how much of a host's setup, before it reports its device, a relaunch repeats


class ReplanRules(NamedTuple):
    """The user's options for --replan.

    Attributes:
        wait_s: how long a job that cannot continue waits for hosts.
        patience_s: how long a worker must stay off its predicted speed.
        max_restarts: how often a script that fails by itself starts again.
        is_wait_fixed: the user has given `patience_s`, so it is the whole wait. Otherwise a change of speed must also
            have cost about as much time as a relaunch does.
    """

    wait_s: float = WAIT_S
    patience_s: float = 30.0
    max_restarts: int = 0
    is_wait_fixed: bool = False


class Step(Enum):
    """What the launcher does next; see the module's table."""

    PLAN = auto()
    DRAIN = auto()
    STOP = auto()
    RELAUNCH = auto()
    EXPEL = auto()
    LEAVE_OUT = auto()
    SHRINK = auto()
    REVERT = auto()
    END = auto()


class Decision(NamedTuple):
    """A step, and its reason for the user.

    Attributes:
        restores: for PLAN, whether the plan may restore work to devices that do less than they did before.
        delay_s: how long to wait before the next attempt.
        change: for PLAN, the change of speed that is the reason.
        lasts: for PLAN, whether the reason is a difference in speed that is expected to stay.
        retries: for PLAN, the devices that were left out as slow, and are to count as healthy.
    """

    step: Step
    reason: str = ""
    restores: bool = False
    delay_s: float = 0.0
    change: SpeedChange | None = None
    lasts: bool = False
    retries: frozenset[Device] = frozenset()


class Situation(NamedTuple):
    """A running attempt and its hosts.

    Attributes:
        hosts: the hosts that are connected and stay.
        leaving: the hosts that ask to leave.
        used: the hosts that have a worker of a live pipeline.
        coordinator: the coordinator's host, if one runs.
        lost: the pipelines that an elastic job has lost.
        saves: whether the workers have begun to train, which they report before their first update is seen.
        left_out: the hosts and devices that currently get no worker, since they have failed.
        slow: the devices that have no worker since they were slow.
        workers: the name and the device of each worker.
        is_uneven: the workers' devices differ in their benchmarks, and the layout has not been planned for that.
    """

    hosts: frozenset[str]
    leaving: frozenset[str] = frozenset()
    used: frozenset[str] = frozenset()
    coordinator: str | None = None
    lost: frozenset[int] = frozenset()
    saves: bool = False
    left_out: frozenset[Part] = frozenset()
    slow: frozenset[Device] = frozenset()
    workers: tuple[tuple[str, Device], ...] = ()
    is_uneven: bool = False

    @property
    def idle_share(self) -> float:
        return len(self.slow) / max(1, len(self.slow) + len(self.workers))


class Ending(NamedTuple):
    """How an attempt has ended.

    Attributes:
        host: the host of the process that failed.
        saved: whether the attempt has saved at a later update than all earlier attempts.
        new_layout: whether the attempt's layout differs from the last layout that trained.
        is_borrowed: whether `host` has joined by itself.
        is_alone: whether the other hosts have failed only because `host` has.
        error, out_of_memory, may_pass, is_bad_sample: as in a `Fault`.
        devices: the devices of the workers that have failed by themselves.
        has_hung: `devices` have hung instead of failing, so that the attempt has ended with a timeout.
        admits_hosts: whether the job has --listen.
        is_known: whether any worker has published what the job trains.
        has_stepped: whether a pipeline has made a step, which may not have been measured yet.
        trained_hosts: the hosts of the last layout that trained, if they are all present.
    """

    cause: Cause
    host: str | None = None
    saved: bool = False
    new_layout: bool = False
    is_borrowed: bool = False
    is_alone: bool = False
    error: str = ""
    out_of_memory: bool = False
    admits_hosts: bool = False
    is_known: bool = True
    may_pass: bool = False
    is_bad_sample: bool = False
    devices: tuple[Device, ...] = ()
    has_hung: bool = False
    has_stepped: bool = False
    trained_hosts: frozenset[str] = frozenset()

    @property
    def is_devices_own(self) -> bool:
        """Whether `devices` are to blame for the fault, rather than the script."""
        return self.has_hung or self.cause is Cause.DEVICE_FAILED

    @property
    def fault(self) -> Fault:
        return Fault(self.cause, self.error, self.out_of_memory, self.may_pass, self.is_bad_sample)


@dataclass(frozen=True, kw_only=True)
class ReplanState:
    """Immutable state of the policy, over all attempts of a job.

    Attributes:
        paused_at: when training last stopped; None while the job trains.
        pause_s: the length of the last pause, or an estimate from the first start-up.
        transfer_s: how much of the last pause the transfer of state was predicted to take.
        training_since: when the running attempt began to train.
        considered: the situation that was last planned for; None if the layout is a guess.
        optional: the number of recent relaunches that the job did not need.
        proven: the hosts that have trained.
        fruitless: why the attempts since the last save have ended.
        has_reverted: whether the job has gone back to the layout that trained, and has made no step since.
        history: the state of the `recovery` policy, without its rules.
    """

    rules: ReplanRules
    paused_at: float | None
    pause_s: float = 0.0
    transfer_s: float = 0.0
    training_since: float = inf
    considered: Situation | None = None
    monitor: SpeedMonitor = field(default_factory=SpeedMonitor)
    backoff: Backoff = field(default_factory=Backoff)
    slow_devices: SlowDevices = field(default_factory=SlowDevices)
    optional: int = 0
    proven: frozenset[str] = frozenset()
    fruitless: tuple[Cause, ...] = ()
    has_reverted: bool = False
    history: Recovery = field(default_factory=Recovery)

    @property
    def recovery(self) -> Recovery:
        return replace(self.history, max_restarts=self.rules.max_restarts, wait_s=self.rules.wait_s, replans=True)

    def continuing(self) -> ReplanState:
        """Return the state of a job that has trained under an earlier launcher."""
        return replace(self, history=self.recovery.trains())

    def launched(
        self, hosts: frozenset[str] | None, *, planned_earlier: bool = False, left_out: frozenset[Part] = frozenset()
    ) -> ReplanState:
        """Return the state of a new attempt that begins with `hosts` present. `hosts` is None for a guessed layout.

        Args:
            planned_earlier: the layout was chosen before the pause, so it ignores hosts that have joined since.
            left_out: as in a `Situation`.
        """
        if planned_earlier and hosts is not None and self.considered is not None:
            hosts &= self.considered.hosts
            left_out |= self.considered.left_out
        considered = None if hosts is None else Situation(hosts, left_out=left_out)
        return replace(self, training_since=inf, considered=considered).planned()

    def waited(self, now: float) -> ReplanState:
        """Return the state after a wait for hosts, which does not count towards a relaunch's cost."""
        return replace(self, paused_at=now)

    def training(self, used: frozenset[str], now: float, *, reported_at: float | None = None) -> ReplanState:
        """Return the state once the workers on the hosts `used` have made an update.

        Args:
            reported_at: when the last worker reported its device, and so had loaded its model and its data.
        """
        if self.training_since < inf or self.paused_at is None:
            return self
        pause_s = now - self.paused_at
        if reported_at is not None and not used <= self.proven:  # only a host's first start downloads and tokenises
            setup_s = max(REPEATED_SETUP_S, self.pause_s) + self.transfer_s
            pause_s = min(pause_s, setup_s + now - reported_at)
        return replace(
            self,
            paused_at=None,
            pause_s=pause_s,
            training_since=now,
            backoff=self.backoff.resumed(now, pause_s),
            proven=self.proven | used,
            history=self.recovery.trains(*(Part(Kind.HOST, host) for host in used)),
        )

    def measured(self, timings: Mapping[str, Timing], now: float) -> ReplanState:
        """Return the state with each worker's timing since the last call."""
        monitor = self.monitor.measured(timings, now)
        has_left_out = self.considered is not None and bool(self.considered.slow)
        backoff = self.backoff.observed(self.monitor, monitor, now, has_left_out=has_left_out)
        return replace(self, monitor=monitor, backoff=backoff)

    def decide(self, situation: Situation, now: float) -> tuple[ReplanState, Decision | None]:
        """Return the new state and what to do about a running attempt. Do not call it while a PLAN is under way."""
        if situation.coordinator not in (None, *situation.hosts, *situation.leaving):
            return self, Decision(Step.STOP, f"the coordinator's host {situation.coordinator} is lost")
        leaving = situation.leaving & {*situation.used, situation.coordinator}
        if leaving:
            step = Step.DRAIN if situation.saves or self.training_since < inf else Step.STOP
            verb = "leaves" if len(leaving) == 1 else "leave"
            return self, Decision(step, f"{numbered('host', sorted(leaving))} {verb}")
        before = self.considered
        if now < self.training_since + self._rest_s:
            if before is not None:  # a host that goes and comes back meanwhile counts as having joined
                before = before._replace(hosts=before.hosts & situation.hosts)
            decision = self._plan_for_speed(now) if self.rules.is_wait_fixed else None
            return replace(self, considered=before), decision
        slow_devices = self.slow_devices.observed(
            situation.idle_share,
            self.monitor,
            now,
            training_since=self.training_since,
            workers=self._workers_on_trial(situation),
        )
        state = self
        if slow_devices != self.slow_devices:
            state = replace(self, slow_devices=slow_devices)
        return replace(state, considered=situation), state._why_plan(situation, now)

    def _why_plan(self, situation: Situation, now: float) -> Decision | None:
        """Return the decision to plan, if anything has changed since the last plan."""
        if self.considered is None:
            return Decision(Step.PLAN, "the model's blocks have been profiled")
        lost = situation.lost - self.considered.lost
        if lost:
            return Decision(Step.PLAN, f"pipeline {min(lost)} is lost", restores=True)
        joined = situation.hosts - self.considered.hosts
        if joined:
            return Decision(
                Step.PLAN, f"{numbered('host', sorted(joined))} joined", restores=bool(joined & self.proven)
            )
        recovered = [part for part in self.considered.left_out - situation.left_out if part.host in situation.hosts]
        if recovered:
            return Decision(Step.PLAN, f"{', '.join(sorted(map(str, recovered)))} can be retried", restores=True)
        decision = self._plan_for_speed(now)
        if decision is not None:
            return decision
        if situation.is_uneven and self.monitor.confirms_predictions:
            return Decision(Step.PLAN, "the devices differ in speed", lasts=True)
        if now >= self.slow_devices.retry_at(situation.idle_share, self.pause_s, short_s=self.backoff.wait_s):
            devices = ", ".join(sorted(map(str, situation.slow)))
            return Decision(Step.PLAN, f"{devices} may no longer be slow", restores=True, retries=situation.slow)
        return None

    def _plan_for_speed(self, now: float) -> Decision | None:
        """Return the decision to plan for the slowest worker, or else for the fastest, if a change is due."""
        changes = [change for change in self._lasting_changes(now) if self.monitor.still_shows(change)]
        if all(now < change.postponed_until for change in changes):
            return None
        change = changes[0]
        restores = not change.is_slower and change.size >= CLEAR
        return Decision(Step.PLAN, self.monitor.describe(change), restores=restores, change=change, lasts=True)

    def _workers_on_trial(self, situation: Situation | None) -> list[str]:
        """Return the workers whose devices have just been taken back; a slowdown of theirs does not count as new."""
        if situation is None or not self.slow_devices.on_trial:
            return []
        return [name for name, device in situation.workers if device in self.slow_devices.on_trial]

    def _backoff_ends_at(self, change: SpeedChange) -> float:
        """Return when a change will have outlasted the earlier short slowdowns. Only a new slowdown has to do so."""
        if self.rules.is_wait_fixed or not change.is_slower or change.worker in self._workers_on_trial(self.considered):
            return -inf
        return change.since + self.backoff.wait_s

    def _lasting_changes(self, now: float) -> list[SpeedChange]:
        return [change for change in self.monitor.confirmed if now >= self._backoff_ends_at(change)]

    def _briefly_slow(self, now: float) -> set[str]:
        """Return the workers that are slow, but have not yet been slow for longer than earlier short slowdowns."""
        if self.rules.is_wait_fixed or not self.backoff.wait_s:
            return set()
        return self.monitor.clearly_slow() - {change.worker for change in self._lasting_changes(now)}

    def estimates(self) -> Estimates:
        """Return the workers' times to plan with, as of the newest measurement."""
        now = max((measurement.time for measurement in self.monitor.window), default=-inf)
        return self.monitor.estimates(without=self._briefly_slow(now))

    def awaited(self, now: float) -> tuple[SpeedChange, float] | None:
        """Return the largest change that has outlasted the patience but must last longer, and until when."""
        if self.rules.is_wait_fixed:
            return None
        for change in self.monitor.confirmed:
            due_at = max(change.postponed_until, self._backoff_ends_at(change), self.training_since + self._rest_s)
            if now < due_at:
                return change, due_at
        return None

    def planned(self) -> ReplanState:
        """Return the state after a new plan, without the measurements, which refer to the old predictions."""
        monitor = SpeedMonitor(patience_s=self.rules.patience_s, is_calibrated=self.history.has_trained)
        return replace(self, monitor=monitor)

    def retried(self, devices: frozenset[Device]) -> ReplanState:
        """Return the state after planning with the devices that were left out as slow."""
        backoff = replace(self.backoff, answered=None)
        return replace(self, slow_devices=self.slow_devices.tried(devices), backoff=backoff)

    def weighed(
        self, change: SpeedChange, gain: float, now: float, *, transfer_s: float = 0.0
    ) -> tuple[ReplanState, bool]:
        """Return the new state, and whether to relaunch now for a change of speed, with a layout that `repays`."""
        is_new = change.worker not in self._workers_on_trial(self.considered)
        if is_new and not self.rules.is_wait_fixed:
            due_at = change.since + break_even_s(self._next_pause_s(transfer_s), gain)
            if gain < MIN_GAIN:  # while slowdowns come and go, the next one may suit the running layout again
                due_at = max(due_at, self.backoff.calm_at(self.rules.patience_s))
                if self._briefly_slow(now):
                    due_at = max(due_at, now + self.backoff.wait_s)
            if now < due_at:
                return replace(self, monitor=self.monitor.postponing(self._lasting_changes(now), due_at)), False
        # A mild change or a small gain is answered after a long wait, which says nothing about the length of slowdowns.
        is_prompt = is_new and gain >= MIN_GAIN and change.size >= CLEAR
        backoff = replace(self.backoff, answered=change if is_prompt else None)
        slow_devices = replace(self.slow_devices, measuring_s=self.monitor.span_s)
        return replace(self, backoff=backoff, slow_devices=slow_devices), True

    def _next_pause_s(self, transfer_s: float) -> float:
        """Estimate the next pause: the last pause, with its state transfer replaced by one of `transfer_s`."""
        return max(0.0, self.pause_s - self.transfer_s) + transfer_s

    def repays(
        self,
        current: float,
        proposed: float,
        *,
        left_s: float = inf,
        transfer_s: float = 0.0,
        restores: bool = False,
        lasts: bool = False,
    ) -> bool:
        """Return whether a layout of speed `proposed` is worth a pause, if the job has `left_s` at speed `current`.

        Args:
            restores, lasts: as in a `Decision`.
        """
        pause_s = self._next_pause_s(transfer_s)
        remaining_s = min(left_s, LONG_HORIZON_S)
        gains_in_the_end = proposed * (remaining_s - pause_s) > current * remaining_s
        if restores and proposed >= RESTORING_GAIN * current and gains_in_the_end:
            return True
        horizon_s = max(HORIZON_S, 2 * pause_s)
        if lasts:
            horizon_s = max(horizon_s, remaining_s)
        catches_up = proposed * (horizon_s - pause_s) > current * horizon_s
        if proposed < MIN_GAIN * current or not catches_up:
            return False
        saved_s = left_s * (1 - current / proposed)
        return left_s > pause_s and saved_s > transfer_s

    def draining(self, now: float, *, optional: bool, transfer_s: float = 0.0) -> ReplanState:
        """Return the state once the workers are asked to save and stop."""
        count = self.optional
        if optional:
            has_settled = now - self.training_since > max(HORIZON_S, 4 * self._rest_s)
            count = 1 if has_settled else count + 1
        paused_at = now if self.paused_at is None else self.paused_at
        return replace(self, paused_at=paused_at, optional=count, transfer_s=transfer_s)

    def ended(self, ending: Ending, now: float) -> tuple[ReplanState, Decision]:
        """Return the new state and what follows an attempt. END has no reason if the failure explains itself."""
        state = replace(self, paused_at=now if self.paused_at is None else self.paused_at)
        if ending.cause is not Cause.DRAINED:
            state = replace(state, transfer_s=0.0)
        if ending.saved or ending.has_stepped or self.training_since < inf:
            state = replace(state, has_reverted=False)
        recovery = state.recovery.without_timeouts() if ending.saved else state.recovery
        state = replace(state, history=recovery.counting_timeout(ending.fault, now))
        if state.recovery.keeps_timing_out:
            return state, Decision(Step.END, SLOW_USERS_CODE)
        if ending.saved:
            state = replace(state, history=state.recovery.progressed())
        elif ending.has_stepped:
            state = replace(state, history=state.recovery.trains())
        elif self._is_blocked(ending):
            return state._blocked(ending, now)

        fruitless = () if ending.saved else (*self.fruitless, ending.cause)
        state = replace(state, fruitless=fruitless)
        if fruitless.count(Cause.WORKER_LOST) >= WORKER_LOSSES or len(fruitless) >= HOST_LOSSES:
            return state, Decision(Step.END, f"{len(fruitless)} attempts in a row have ended without saving progress")
        if ending.cause in (Cause.DRAINED, Cause.HOST_LOST):
            return state, Decision(Step.RELAUNCH)
        if ending.cause is Cause.DEVICE_FAILED:
            return state._devices_failed(ending, now), Decision(Step.RELAUNCH)
        if ending.cause is Cause.HOST_DIFFERS:
            return state, Decision(Step.EXPEL if ending.is_borrowed else Step.END)
        if ending.is_borrowed and not ending.is_known and not ending.out_of_memory:
            return state, Decision(Step.EXPEL)  # the job's first host; the next one may have a command that works
        failed_to_start = self.training_since == inf and bool(self.proven)
        is_repeatable = ending.cause is not Cause.WORKER_LOST or fruitless[-2:] == (Cause.WORKER_LOST,) * 2
        is_hosts_own = self._is_hosts_own(ending)
        may_recover = is_hosts_own and ending.out_of_memory
        if failed_to_start and is_repeatable and ending.host not in (None, *self.proven) and not may_recover:
            return state, Decision(Step.EXPEL)
        if is_hosts_own:
            return state._host_failed(ending, now)
        if ending.out_of_memory and ending.admits_hosts and not self.proven:
            return state, Decision(Step.SHRINK)
        state = state._devices_failed(ending, now)
        if ending.cause is Cause.WORKER_LOST:
            return state, Decision(Step.RELAUNCH)
        last = state.recovery.of(JOB).fault
        recurs = bool(ending.error) and last is not None and last.error == ending.error
        if failed_to_start and ending.new_layout and (ending.may_pass or not recurs):  # else the layout is not at fault
            return replace(state, has_reverted=bool(ending.trained_hosts)), Decision(Step.REVERT)
        state = state._failed(JOB, ending, now)
        record = state.recovery.of(JOB)
        if record.is_final:
            return state, Decision(Step.END, record.why_not)
        return state, Decision(Step.RELAUNCH, delay_s=record.delay_s)

    def _is_blocked(self, ending: Ending) -> bool:
        """Return whether a job that has trained has met an obstacle, rather than an unusable host or layout."""
        if self.training_since < inf or not self.recovery.has_trained or not ending.fault.is_obstacle:
            return False
        if ending.cause is Cause.DEVICE_FAILED:
            return True
        if ending.is_borrowed and ending.host not in self.proven:
            return False
        if not ending.new_layout or self.has_reverted or ending.cause is Cause.WORKER_LOST:
            return True
        if ending.out_of_memory and ending.cause is Cause.USAGE_ERROR:  # the start-up check would fail again
            return False
        is_added_host = ending.is_alone and ending.host not in ending.trained_hosts
        return is_added_host or not ending.trained_hosts

    def _blocked(self, ending: Ending, now: float) -> tuple[ReplanState, Decision]:
        """Continue at once without the devices or the host that alone met an obstacle; else wait for it to pass."""
        state = self._failed(JOB, ending, now)
        record = state.recovery.of(JOB)
        if record.is_final:
            return state, Decision(Step.END, record.why_not)

        parts = []
        has_other_hosts = self.considered is not None and len(self.considered.hosts) > 1
        if ending.is_devices_own:
            parts = [Part(Kind.DEVICE, device) for device in ending.devices]
        elif ending.is_alone and has_other_hosts:
            parts = [Part(Kind.HOST, str(ending.host))]
        left_out = self.recovery.left_out(now)
        for part in parts:
            if part not in left_out:  # otherwise the part was tried early, since the job needs it
                state = state._failed(part, ending, now)

        newly_left_out = state.recovery.left_out(now) - left_out
        if not newly_left_out:
            return state, Decision(Step.RELAUNCH, delay_s=record.delay_s)
        state = replace(state, history=state.recovery.tried_early(now))
        return state, Decision(Step.RELAUNCH if ending.is_devices_own else Step.LEAVE_OUT)

    def pipeline_lost(self, ending: Ending, now: float) -> ReplanState:
        """Return the state after a failure that an elastic job has survived."""
        if ending.is_borrowed and ending.is_alone and ending.cause is not Cause.DEVICE_FAILED:
            return self._failed(Part(Kind.HOST, str(ending.host)), ending, now)
        return self._devices_failed(ending, now)

    def _devices_failed(self, ending: Ending, now: float) -> ReplanState:
        """Count a failure against its devices, if they are to blame or the error has occurred on no other device."""
        if ending.is_bad_sample:
            return self
        state = self
        for device in ending.devices:
            part = Part(Kind.DEVICE, device)
            is_only_here = len(ending.devices) == 1 and not self.recovery.occurred_elsewhere(part, ending.error)
            if ending.is_devices_own or (ending.cause is Cause.SCRIPT_FAILED and is_only_here):
                state = state._failed(part, ending, now)
        return state

    def _failed(self, part: Part, ending: Ending, now: float) -> ReplanState:
        worked_s = None
        if self.training_since < inf or ending.has_stepped or ending.saved:
            worked_s = max(0.0, now - self.training_since)
        recovery = self.recovery.failed(part, ending.fault, now, worked_s=worked_s, saved=ending.saved)
        return replace(self, history=recovery)

    def _is_hosts_own(self, ending: Ending) -> bool:
        """Return whether a joined host, rather than the job, is to blame for a failure."""
        if not ending.is_borrowed or not ending.is_alone:
            return False
        if ending.cause is Cause.WORKER_LOST:
            return True
        recurs = self.recovery.occurred_elsewhere(Part(Kind.HOST, str(ending.host)), ending.error)
        if ending.out_of_memory:  # two owners may fill their cards at different times
            return ending.saved or not recurs
        return bool(self.proven) and not recurs

    def _host_failed(self, ending: Ending, now: float) -> tuple[ReplanState, Decision]:
        """Count a failure against its host. It counts towards `WORKER_LOSSES` too, for a job that needs that host."""
        fruitless = () if ending.saved else (*self.fruitless[:-1], Cause.WORKER_LOST)
        host = Part(Kind.HOST, str(ending.host))
        state = replace(self, fruitless=fruitless)._failed(host, ending, now)
        return state, Decision(Step.LEAVE_OUT if state.recovery.of(host).delay_s else Step.RELAUNCH)

    @property
    def _rest_s(self) -> float:
        """How long an attempt trains before a relaunch that the job does not need."""
        doublings = max(0, self.optional - 1)
        return self.pause_s * ((1 << doublings) - 1)


Availability = frozenset[tuple[str, bool]]  # each host or failed device, and whether it may get workers


class WaitStep(Enum):
    """What the launcher does next while it looks for hosts that can run an attempt."""

    TRY = auto()  # the hosts have changed since the last try
    GIVE_UP = auto()  # no other hosts can come
    ANNOUNCE = auto()  # the wait begins
    WAIT = auto()
    TIME_OUT = auto()


@dataclass(frozen=True, kw_only=True)
class HostWait:
    """The search for hosts between two attempts. It tries again after each change of the hosts, until one deadline.

    Attributes:
        wait_s: how long to wait for other hosts.
        tried: the hosts that were last tried, and so have failed if the search continues.
        deadline: None until the wait begins.
    """

    wait_s: float
    tried: Availability | None = None
    deadline: float | None = None

    def decide(self, hosts: Availability, now: float, *, may_grow: bool) -> tuple[HostWait, WaitStep]:
        """Return the new state and the next step. `may_grow`: whether hosts can join or come back."""
        if hosts != self.tried:
            return replace(self, tried=hosts), WaitStep.TRY
        if not may_grow or not self.wait_s:
            return self, WaitStep.GIVE_UP
        if self.deadline is None:
            return replace(self, deadline=now + self.wait_s), WaitStep.ANNOUNCE
        if now >= self.deadline:
            return self, WaitStep.TIME_OUT
        return self, WaitStep.WAIT
