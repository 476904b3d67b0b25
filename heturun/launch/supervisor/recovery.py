"""The pure recovery policy of --max-restarts and --replan: whether a failed job or part is tried again, and when.

The response depends on the job's history. Progress is a save at a later step. The first row that matches applies:

the job                                                       it is tried again                  uses a restart
has failed `SAME_ERRORS` times at one sample, while others    never
  can be read
has timed out `SAME_ERRORS` times in the user's metrics or    never
  callbacks, in any pipelines, since its last progress
has trained, and meets an obstacle (see below) before the     by `BLOCKED` or `UNREACHABLE`,     no
  first step of a new attempt                                   for --wait-for-hosts
has a diverged loss or an edited program, or a usage error    never
  before any progress
fails after progress                                          at once                            yes
has ended `SAME_ERRORS` attempts with one error or native     never
  crash, without progress
fails in any other way                                        at once, then by `ERRORS`;         yes
                                                                after a kill by `BLOCKED`

An obstacle is a failure that may pass, as most do. After an edit of the program, it is only a kill, a
timeout, or the lack of a host, a device, memory or a file. Once the job validates its checkpoint, the same list applies
without the missing file.

The failures of a part cost only that part:

a pipeline     meets such an obstacle                         likewise, without end              no
               finds a device unusable, or another program    by `LEFT_OUT`                      no
               is killed, or times out                        at once                            yes
               keeps failing at one sample, as above          never
               has an error                                   at once, then by `ERRORS`          yes
a host         fails alone, under --replan                    by `LEFT_OUT`                      no
a device       fails under --replan                           at once, then by `DEVICES`         no

`elastic_policy.py` consults this policy about pipelines and about a job with a fixed layout; `heturun/replan/policy.py`
consults it about a job with --replan, its hosts and its devices.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from math import inf
from typing import NamedTuple, override

from heturun.launch.supervisor.faults import USERS_TIMEOUT, Cause, Fault
from pipeline.core.deadlines import DEADLINES
from pipeline.placement import Device

WAIT_S = 3600.0  # the default of --wait-for-hosts
HEALTHY_S = 600.0  # training time after which earlier failures no longer lengthen the delay
HEALTHY_DEVICE_S = 3600.0
SAME_ERRORS = 3  # number of attempts that may end with the same error, without progress between them
UNFIT_HOST = (Cause.DEVICE_FAILED, Cause.HOST_DIFFERS)  # causes that keep a pipeline out until somebody fixes them
SLOW_USERS_CODE = (
    f"its metrics or callbacks have timed out {SAME_ERRORS} times since the last save (if they are just slow, raise "
    "--timeout)"
)


class Backoff(NamedTuple):
    """Delays that double from `first_s` up to `most_s`."""

    first_s: float
    most_s: float

    def after(self, last_s: float) -> float:
        """Return the delay that follows a delay of `last_s`."""
        return min(max(2 * last_s, self.first_s), self.most_s)


UNREACHABLE = Backoff(1.0, 2 * DEADLINES.host_retry_s)
BLOCKED = Backoff(5.0, 300.0)
ERRORS = Backoff(5.0, 3600.0)
LEFT_OUT = Backoff(DEADLINES.left_out_s, 3600.0)
DEVICES = Backoff(10 * DEADLINES.left_out_s, 4 * 3600.0)  # each try pauses the whole job


class Kind(Enum):
    """What can fail."""

    JOB = auto()
    PIPELINE = auto()
    HOST = auto()
    DEVICE = auto()


class Part(NamedTuple):
    """The job, a pipeline by its number, a host by its name, or a device."""

    kind: Kind
    name: int | str | Device = ""

    @property
    def host(self) -> str:
        """The name of this host, or of this device's host."""
        return self.name.host if isinstance(self.name, Device) else str(self.name)

    @override
    def __str__(self) -> str:
        return f"{self.kind.name.lower()} {self.name}".strip()


JOB = Part(Kind.JOB)


class Record(NamedTuple):
    """The last failure of a part, and the response to it.

    Attributes:
        restarts: how many of --max-restarts the part has used, including the restart that is due.
        is_free: whether an obstacle has kept the part from starting, so that the next try uses no restart.
        retry_at: time of the next try, or inf if there is none. `why_not` then has the reason, unless that is obvious.
        errors: the errors that have ended the job's attempts since its last progress.
        blocked_since: when each kind of obstacle was first met since the part last trained. Each kind gets its own
            waiting time, since a host may return at the last moment, and its disk a little later.
    """

    fault: Fault | None = None
    restarts: int = 0
    is_free: bool = False
    delay_s: float = 0.0
    retry_at: float = -inf
    why_not: str = ""
    errors: tuple[str, ...] = ()
    blocked_since: Mapping[Cause, float] = {}

    @property
    def is_final(self) -> bool:
        return self.retry_at == inf


@dataclass(frozen=True)
class Recovery:
    """Immutable history of a job's progress and failures, over all its attempts.

    Attributes:
        max_restarts: restarts allowed for each pipeline, and for the job.
        wait_s: how long a job is retried while an obstacle keeps it from starting.
        replans: whether the job has --replan, and so waits for obstacles even without restarts.
        has_trained: whether any attempt has made a step.
        has_progressed: whether any attempt has made progress.
        bad_samples: each failure at a sample, with its error. Progress fixes no sample, so it does not clear them.
        users_timeouts: when the user's metrics or callbacks have timed out since the last progress.
    """

    max_restarts: int = 0
    wait_s: float = WAIT_S
    records: Mapping[Part, Record] = field(default_factory=dict)
    replans: bool = False
    has_trained: bool = False
    has_progressed: bool = False
    bad_samples: tuple[tuple[Part, str], ...] = ()
    users_timeouts: frozenset[float] = frozenset()

    def of(self, part: Part) -> Record:
        return self.records.get(part, Record())

    def trains(self, *parts: Part) -> Recovery:
        """Return the history after the job has made a step with these parts, which clears their obstacles."""
        records = dict(self.records)
        for part in (JOB, *parts):
            if self.of(part).is_free:
                records[part] = Record(restarts=self.of(part).restarts, errors=self.of(part).errors)
        return replace(self, records=records, has_trained=True)

    def progressed(self) -> Recovery:
        """Return the history once the job has saved at a later step."""
        records = {**self.records, JOB: self.of(JOB)._replace(errors=())}
        return replace(self, records=records, has_progressed=True).trains()

    def counting_timeout(self, fault: Fault, at: float) -> Recovery:
        """Return the history with this fault, if it is a `USERS_TIMEOUT`. Timeouts with the same `at` count once."""
        if fault.error != USERS_TIMEOUT:
            return self
        return replace(self, users_timeouts=self.users_timeouts | {at})

    def without_timeouts(self) -> Recovery:
        """Return the history without its timeouts. Call it on progress, so that only later timeouts count."""
        return replace(self, users_timeouts=frozenset())

    @property
    def keeps_timing_out(self) -> bool:
        """Whether the user's metrics or callbacks have timed out so often that the job ends."""
        return len(self.users_timeouts) >= SAME_ERRORS

    def tried_early(self, now: float) -> Recovery:
        """Return the history if the job is tried at once, on other hosts or devices. That try is not its last."""
        return replace(self, records={**self.records, JOB: self.of(JOB)._replace(retry_at=now)})

    def failed(self, part: Part, fault: Fault, now: float, *, worked_s: float | None, saved: bool = False) -> Recovery:
        """Return the history after a failure. The part's record then holds the response.

        Args:
            worked_s: how long the part had trained since its last start; None if it had not made its first step.
            saved: whether the job has made progress since that start.
        """
        history = self
        if saved:
            history = history.progressed()
        if worked_s is not None:
            history = history.trains(part)
        if fault.is_bad_sample:
            history = replace(history, bad_samples=(*history.bad_samples, (part, fault.error)))
        if part.kind in (Kind.JOB, Kind.PIPELINE) and self.keeps_timing_out:
            record = history.of(part)._replace(fault=fault, is_free=False, retry_at=inf, why_not=SLOW_USERS_CODE)
        elif worked_s is None and history._waits_for(part.kind, fault):
            record = history._after_obstacle(part, fault, now)
        else:
            record = history._after_failure(part, fault, now, worked_s=worked_s, saved=saved)
        return replace(history, records={**history.records, part: record})

    def _waits_for(self, kind: Kind, fault: Fault) -> bool:
        """Return whether a failure before the first step is an obstacle, which is waited for."""
        if not self.max_restarts and not self.replans:
            return False
        if fault.cause is Cause.UNREACHABLE or (kind is Kind.PIPELINE and fault.cause in UNFIT_HOST):
            return True
        if kind is Kind.DEVICE:
            return fault.cause is Cause.DEVICE_FAILED
        return self.has_trained and fault.is_obstacle

    def _after_obstacle(self, part: Part, fault: Fault, now: float) -> Record:
        before = self.of(part)
        blocked_since = {fault.cause: now, **before.blocked_since}
        delay_s = _obstacle_delay_s(part.kind, fault.cause, before)
        record = before._replace(fault=fault, is_free=True, why_not="", blocked_since=blocked_since)
        if part.kind is Kind.JOB:
            last_try_at = blocked_since[fault.cause] + self.wait_s
            if not self.wait_s or before.retry_at >= last_try_at:
                why_not = f"it could not start again within --wait-for-hosts {self.wait_s:g}"
                return record._replace(retry_at=inf, why_not=why_not)
            if now + delay_s >= last_try_at:
                return record._replace(delay_s=max(0.0, last_try_at - now), retry_at=max(now, last_try_at))
        return record._replace(delay_s=delay_s, retry_at=now + delay_s)

    def _after_failure(self, part: Part, fault: Fault, now: float, *, worked_s: float | None, saved: bool) -> Record:
        before = self.of(part)
        errors = before.errors
        if part.kind is Kind.JOB and fault.error and not saved:
            was_last_error = before.fault is not None and before.fault.error == fault.error and not before.is_free
            if was_last_error and not errors and worked_s is None:
                # The last attempt has saved just before this error, as it does before its first validation.
                errors = (fault.error,)
            errors = (*errors, fault.error)
        why_not = self._why_not(part, fault, restarts=before.restarts, same_errors=errors.count(fault.error))
        if why_not is not None:
            return Record(fault=fault, restarts=before.restarts, retry_at=inf, why_not=why_not, errors=errors)
        delay_s = _failure_delay_s(part.kind, fault.cause, before, worked_s=worked_s, saved=saved)
        return Record(fault=fault, restarts=before.restarts + 1, delay_s=delay_s, retry_at=now + delay_s, errors=errors)

    def _why_not(self, part: Part, fault: Fault, *, restarts: int, same_errors: int) -> str | None:
        """Return why a part that has used `restarts` is not restarted again (possibly ""), or None if it is."""
        kind = part.kind
        if kind in (Kind.HOST, Kind.DEVICE):
            return None
        if not self.max_restarts:
            return ""
        if fault.cause is Cause.DIVERGED:
            return "the loss has diverged"
        if kind is Kind.JOB and fault.cause is Cause.HOST_DIFFERS:
            return "the program has changed since the job started"
        is_mistake = fault.cause is Cause.USAGE_ERROR and not (fault.is_bad_sample and self.has_trained)
        if kind is Kind.JOB and is_mistake and not self.has_progressed:
            return ""
        if self.bad_samples.count((part, fault.error)) >= SAME_ERRORS:
            return f"one sample has failed {SAME_ERRORS} times, and must be replaced or removed"
        if same_errors >= SAME_ERRORS:
            return f"{SAME_ERRORS} attempts have ended with the same error, without progress"
        if restarts >= self.max_restarts:
            return f"--max-restarts {self.max_restarts} is used up"
        return None

    def left_out(self, now: float) -> frozenset[Part]:
        """Return the hosts and devices that currently get no worker."""
        waiting = [part for part, record in self.records.items() if now < record.retry_at]
        return frozenset(part for part in waiting if part.kind in (Kind.HOST, Kind.DEVICE))

    def blocked(self, now: float) -> frozenset[Part]:
        """Return the parts in `left_out` that could not start. A job that cannot run without them keeps trying them.

        A host counts only while the job itself waits, so that the job's delays space out the tries.
        """
        parts = [part for part in self.left_out(now) if self.of(part).is_free]
        return frozenset(part for part in parts if part.kind is Kind.DEVICE or self.of(JOB).is_free)

    def occurred_elsewhere(self, part: Part, error: str) -> bool:
        """Return whether another part of this kind last failed with this error; if so, the script is to blame."""
        others = [record for other, record in self.records.items() if other.kind is part.kind and other != part]
        return bool(error) and any(record.fault is not None and record.fault.error == error for record in others)


def _obstacle_delay_s(kind: Kind, cause: Cause, before: Record) -> float:
    """Return the delay after a start that has met an obstacle; see the module's table."""
    if kind is Kind.DEVICE:
        return DEVICES.after(before.delay_s)
    if kind is Kind.HOST:
        return 0.0 if before.fault is None and cause is Cause.WORKER_LOST else LEFT_OUT.after(before.delay_s)
    last_s = before.delay_s if cause in before.blocked_since else 0.0
    if cause is Cause.UNREACHABLE:
        return UNREACHABLE.after(last_s)
    if kind is Kind.PIPELINE and cause in UNFIT_HOST:
        return LEFT_OUT.after(last_s)
    return BLOCKED.after(last_s)


def _failure_delay_s(kind: Kind, cause: Cause, before: Record, *, worked_s: float | None, saved: bool) -> float:
    """Return the delay after any other failure."""
    healthy_s = HEALTHY_DEVICE_S if kind is Kind.DEVICE else HEALTHY_S
    is_first = before.fault is None or (worked_s or 0.0) > healthy_s
    last_s = 0.0 if is_first else before.delay_s
    if kind is Kind.HOST:
        return 0.0 if is_first and cause is Cause.WORKER_LOST else LEFT_OUT.after(last_s)
    if kind is Kind.DEVICE:
        return 0.0 if is_first else DEVICES.after(last_s)
    if is_first or saved:
        return 0.0
    if cause is Cause.WORKER_LOST:
        has_trained_in_vain = kind is Kind.JOB and worked_s is not None
        return BLOCKED.after(last_s) if has_trained_in_vain else 0.0
    if before.is_free:  # the last delay was for an obstacle that is gone
        return ERRORS.first_s
    return ERRORS.after(last_s)
