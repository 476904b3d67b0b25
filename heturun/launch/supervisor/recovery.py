"""The recovery policy of --max-restarts and --replan: whether what has failed is tried again, and when. It is pure.

what has failed      how                                   it is tried again              uses a restart
a pipeline, the job  a worker was killed, or timed out     at once                        yes
                     an error                              at once, then by `ERRORS`      yes
                     its start has not reached a host      by `UNREACHABLE`               no
a pipeline           its start finds a device unusable,    by `LEFT_OUT`                  no
                     or another program than the job's
the job              its start finds a device unusable,    by `LEFT_OUT`                  no
                     and it has trained before
                     a usage error, another program, or    never
                     an error that recurs
a joined host        alone, under --replan                 by `LEFT_OUT`                  no
a device             under --replan                        at once, then by `DEVICES`     no

`elastic_policy.py` asks about pipelines, `restarts.py` about the job, and `heturun/replan/policy.py` about the job, its
hosts and its devices.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from math import inf
from typing import NamedTuple

from typing_extensions import override

from heturun.launch.supervisor.faults import Cause, Fault
from pipeline.core.deadlines import DEADLINES
from pipeline.placement import Device

WAIT_S = 3600.0  # the default of --wait-for-hosts
HEALTHY_S = 600.0  # of work, after which earlier failures no longer lengthen the delay
HEALTHY_DEVICE_S = 3600.0
SAME_ERRORS = 3  # attempts in a row that may end with one error, and without a save
OBSTACLES = (Cause.UNREACHABLE, Cause.DEVICE_FAILED, Cause.HOST_DIFFERS)  # to a start; they may go away


class Backoff(NamedTuple):
    """Delays that double from `first_s` up to `most_s`."""

    first_s: float
    most_s: float

    def after(self, last_s: float) -> float:
        """Return the delay that follows one of `last_s`."""
        return min(max(2 * last_s, self.first_s), self.most_s)


UNREACHABLE = Backoff(1.0, 2 * DEADLINES.host_retry_s)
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
        """The host that it is, or that has this device."""
        return self.name.host if isinstance(self.name, Device) else str(self.name)

    @override
    def __str__(self) -> str:
        return f"{self.kind.name.lower()} {self.name}".strip()


JOB = Part(Kind.JOB)


class Record(NamedTuple):
    """The last failure of a part, and the response to it.

    Attributes:
        restarts: how many of --max-restarts it has used, including the one that is due.
        is_free: whether the next try repeats a restart that could not begin, and so uses none.
        retry_at: inf if it is not tried again. `why_not` then has the reason, unless the failure says it all.
        same_errors: how often in a row it has failed with this error, without a save.
        blocked_since: since when its hosts or devices have kept it from starting.
        has_worked: whether any of its starts has got as far as training.
    """

    fault: Fault | None = None
    restarts: int = 0
    is_free: bool = False
    delay_s: float = 0.0
    retry_at: float = -inf
    why_not: str = ""
    same_errors: int = 0
    blocked_since: float = inf
    has_worked: bool = False

    @property
    def is_final(self) -> bool:
        return self.retry_at == inf


@dataclass(frozen=True)
class Recovery:
    """Immutable history of a job's failures, over all its attempts.

    Attributes:
        max_restarts: for each pipeline, and for the job.
        wait_s: how long a job is tried that its hosts or devices keep from starting.
    """

    max_restarts: int = 0
    wait_s: float = WAIT_S
    records: Mapping[Part, Record] = field(default_factory=dict)

    def of(self, part: Part) -> Record:
        return self.records.get(part, Record())

    def failed(self, part: Part, fault: Fault, now: float, *, worked_s: float | None, saved: bool = False) -> Recovery:
        """Return the history after a failure. The part's record then holds the response.

        Args:
            worked_s: how long the part had worked since its last start; None if it had not begun to.
            saved: whether the job has saved new progress since then.
        """
        before = self.of(part)
        has_begun = worked_s is not None
        is_blocked = not has_begun and fault.cause in OBSTACLES
        # A job that has never trained may have been given devices that cannot work.
        may_wait = part.kind is Kind.PIPELINE or (part.kind is Kind.JOB and before.has_worked)
        is_free = fault.cause is Cause.UNREACHABLE or (is_blocked and may_wait)
        recurs = bool(fault.error) and fault == before.fault and not saved
        delay_s = _delay_s(part.kind, fault.cause, before, worked_s, is_blocked=is_blocked, is_free=is_free)
        blocked_since = min(before.blocked_since, now) if is_blocked else inf
        retry_at = now + delay_s
        last_try_at = blocked_since + self.wait_s
        if part.kind is Kind.JOB and now < last_try_at < retry_at:
            retry_at = last_try_at
            delay_s = last_try_at - now
        record = Record(
            fault=fault,
            restarts=before.restarts if is_free else before.restarts + 1,
            is_free=is_free,
            delay_s=delay_s,
            retry_at=retry_at,
            same_errors=before.same_errors + 1 if recurs else 1,
            blocked_since=blocked_since,
            has_worked=before.has_worked or has_begun,
        )
        why_not = self._why_not(part.kind, fault, record)
        if why_not is not None:
            record = record._replace(restarts=before.restarts, retry_at=inf, why_not=why_not)
        return replace(self, records={**self.records, part: record})

    def _why_not(self, kind: Kind, fault: Fault, record: Record) -> str | None:
        """Return why a part is not tried again, which may be ""; None if it is."""
        if kind in (Kind.HOST, Kind.DEVICE):
            return None
        if not self.max_restarts:
            return ""
        if kind is Kind.JOB and fault.cause in (Cause.USAGE_ERROR, Cause.HOST_DIFFERS):
            return ""
        if record.restarts > self.max_restarts:
            return f"--max-restarts {self.max_restarts} is used up"
        if kind is Kind.PIPELINE:
            return None
        if fault.is_everywhere:
            return "all pipelines have failed with this error"
        if record.same_errors >= SAME_ERRORS:
            return f"this error has ended {SAME_ERRORS} attempts in a row"
        if record.retry_at > record.blocked_since + self.wait_s:
            return f"its hosts and devices have not come back within --wait-for-hosts {self.wait_s:g}"
        return None

    def left_out(self, now: float) -> frozenset[Part]:
        """Return the hosts and devices that get no worker for now."""
        waiting = [part for part, record in self.records.items() if now < record.retry_at]
        return frozenset(part for part in waiting if part.kind in (Kind.HOST, Kind.DEVICE))

    def occurred_elsewhere(self, part: Part, error: str) -> bool:
        """Return whether another part of this kind has last failed with this error, which is then the script's."""
        others = [record for other, record in self.records.items() if other.kind is part.kind and other != part]
        return bool(error) and any(record.fault is not None and record.fault.error == error for record in others)


def _delay_s(
    kind: Kind, cause: Cause, before: Record, worked_s: float | None, *, is_blocked: bool, is_free: bool
) -> float:
    """Return the delay before the next try; see the module's table."""
    healthy_s = HEALTHY_DEVICE_S if kind is Kind.DEVICE else HEALTHY_S
    is_first = before.fault is None or (worked_s or 0.0) > healthy_s
    last_s = 0.0 if is_first else before.delay_s
    if cause is Cause.UNREACHABLE:
        return UNREACHABLE.after(last_s)
    if kind is Kind.HOST:
        return 0.0 if is_first and cause is Cause.WORKER_LOST else LEFT_OUT.after(last_s)
    if kind is Kind.DEVICE:
        return 0.0 if is_first and not is_blocked else DEVICES.after(last_s)
    if is_free:
        return LEFT_OUT.after(last_s)
    if is_first or cause is Cause.WORKER_LOST:
        return 0.0
    if before.is_free:  # that delay was for an obstacle which is gone
        return ERRORS.first_s
    return ERRORS.after(last_s)
