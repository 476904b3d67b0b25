"""Hang reports: after a timeout on any rank, collect what every worker is doing and print it as one table.

rank 2 ── "overdue" ──► launcher ── "status_request" ──► all workers
                        launcher ◄── "status_reply" ──── all but the frozen or unreachable ──► table
rank 2 ◄── "ack" ────── launcher            only now does rank 2 fail, which ends the others

The launcher also polls by itself while a job makes no step. It can then print the table long before a timeout, and
knows the cause if NCCL's watchdog silently aborts a process. Polling never ends a job. `hangs.py` reads the statuses.
"""

import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from heturun.launch.events import HangReport
from heturun.launch.process_plan import Process
from heturun.launch.supervisor.status_poll import StatusPoller
from pipeline.core.deadlines import DEADLINES
from pipeline.core.io.formatting import align_columns
from pipeline.core.worker_status import Activity, WorkerStatus

REPLY_S = 1.0  # wait for replies; shorter than the processes' wait for the "ack"
SAME_HANG_S = 30.0  # timeouts within this interval belong to the same hang
USUAL_STEPS = 30  # a job that has made no step for this many usual step times gets a report
STEP_REPORTS = 32  # number of recent step reports from which the usual step time is computed
POLLS = 10  # number of polls per `DEADLINES.still_s`
EQUAL_POLLS = 3  # number of consecutive polls that must find every rank in the same place


class HangReporter:
    """Polls the workers once per hang, however many of them time out, and passes a `HangReport` to `deliver`."""

    def __init__(self, poller: StatusPoller, deliver: Callable[[HangReport], None]) -> None:
        self._poller = poller
        self._deliver = deliver
        self._lock = threading.Lock()  # one report at a time
        self._ended = -SAME_HANG_S

    def begin(self, rank: int, *, then: Callable[[], object]) -> None:
        """Start a report for a timeout on `rank` in the background; call `then` when it is done."""
        threading.Thread(target=self._report, args=(rank, then), daemon=True).start()

    def _report(self, rank: int, then: Callable[[], object]) -> None:
        try:
            with self._lock:
                if time.monotonic() >= self._ended + SAME_HANG_S:
                    statuses = collect_statuses(self._poller)
                    if statuses:
                        self._deliver(HangReport(rank, statuses))
                    self._ended = time.monotonic()
        finally:
            then()


class Standstill:
    """Decides when a job has made no step for too long. Times are passed in."""

    def __init__(self, now: float) -> None:
        self.since = now
        self._steps: deque[tuple[int, float]] = deque(maxlen=STEP_REPORTS)  # recent steps, with their times
        self._is_reported = False
        self._longest_s = 0.0  # longest reported standstill that has ended, such as a slow save at every epoch

    def stepped(self, step: int, now: float) -> None:
        if self._is_reported:
            self._longest_s = max(self._longest_s, now - self.since)
        self._is_reported = False
        self.since = now
        if self._steps and step < self._steps[0][0]:  # the script trains again
            self._steps.clear()
        self._steps.append((step, now))

    def to_report(self, statuses: Mapping[int, WorkerStatus | None], now: float) -> float | None:
        """Return the length of the standstill if it is due to be reported: once, after many usual step times."""
        if self._is_reported or not self._steps or not statuses:
            return None
        first_step, first_time = self._steps[0]
        last_step, last_time = self._steps[-1]
        if last_step <= first_step:
            return None
        usual_s = (last_time - first_time) / (last_step - first_step)

        replies = [status for status in statuses.values() if status is not None]
        if all(status.activity is Activity.OTHER for status in replies):
            return None  # no rank is known to train or wait; one that imports a library may be too busy to reply
        still_s = min([now - self.since, *(status.seconds for status in replies)])  # a validation makes no step
        if still_s < max(DEADLINES.still_s, USUAL_STEPS * usual_s, 2 * self._longest_s):
            return None
        self._is_reported = True
        return still_s


class Places:
    """Distinguishes a stalled job from one that works without making steps, as when a second training starts up."""

    def __init__(self) -> None:
        self._recent: deque[dict[int, object]] = deque(maxlen=EQUAL_POLLS)

    def are_unchanged(self, statuses: Mapping[int, WorkerStatus | None]) -> bool:
        """Note a poll, and return whether the last few have found every rank in the same place."""
        places: dict[int, object] = {}
        for rank, status in statuses.items():
            if status is None:
                places[rank] = None
            elif status.activity in (Activity.WAITS, Activity.COMPUTES):  # a rank in these activities may spin
                places[rank] = status.activity
            else:
                places[rank] = status.line
        self._recent.append(places)
        return self._recent.count(places) == EQUAL_POLLS


class StandstillWatch:
    """Polls the workers on a thread while a job makes no step, and passes each `HangReport` to `deliver`."""

    def __init__(self, poller: StatusPoller, deliver: Callable[[HangReport], None]) -> None:
        self._poller = poller
        self._deliver = deliver
        self._lock = threading.Lock()
        self._standstill = Standstill(time.monotonic())
        self._closed = threading.Event()

    def start(self) -> None:
        threading.Thread(target=self._watch, name="standstill watch", daemon=True).start()

    def close(self) -> None:
        self._closed.set()

    def stepped(self, step: int) -> None:
        """Note a step of the job. Thread-safe."""
        with self._lock:
            self._standstill.stepped(step, time.monotonic())

    def _watch(self) -> None:
        places = Places()
        while not self._closed.wait(DEADLINES.still_s / POLLS):
            if time.monotonic() - self._standstill.since < DEADLINES.still_s:
                continue
            statuses = collect_statuses(self._poller)
            still_s = None
            if places.are_unchanged(statuses):
                with self._lock:
                    still_s = self._standstill.to_report(statuses, time.monotonic())
            self._deliver(HangReport(None, statuses, still_s))


def collect_statuses(poller: StatusPoller) -> dict[int, WorkerStatus | None]:
    """Return each worker's status by rank, or None if it did not reply. One process may run several workers."""
    asked_at = time.monotonic()

    def recent_rows(within_s: float) -> dict[int, list[dict[str, Any]]]:
        replies = poller.poll(within_s=within_s)
        oldest = asked_at - REPLY_S  # `heturun top` may have just polled
        return {rank: reply.rows for rank, reply in replies.items() if reply.time >= oldest}

    rows = recent_rows(REPLY_S)
    left_s = asked_at + REPLY_S - time.monotonic()
    if poller.ranks - rows.keys() and left_s > 0:  # a poll does not wait for the reply to an earlier request
        time.sleep(left_s)
        rows = recent_rows(0.0)

    statuses: dict[int, WorkerStatus | None] = dict.fromkeys(poller.ranks - rows.keys())
    for rows_of_process in rows.values():
        for row in rows_of_process:
            status = WorkerStatus(*row["standing"])
            statuses[row["rank"]] = status._replace(before=tuple(status.before), activity=Activity(status.activity))
    return statuses


def format_hang_report(report: HangReport, processes: Sequence[Process]) -> list[str]:
    """Return the lines of the report: a heading and one row per worker, in rank order."""
    where = {process.rank: process.where for process in processes}
    rows = [("rank", "where", "action", "for", "waiting for", "previous actions")]
    for rank in sorted(where.keys() | report.statuses.keys()):
        status = report.statuses.get(rank)
        if status is not None:
            cells = (status.doing, f"{status.seconds:.1f} s", _awaited(status), " ".join(status.before) or "-")
        elif rank in report.statuses:
            cells = ("no reply (hung or unreachable)", "-", "-", "-")
        else:
            cells = ("not yet training", "-", "-", "-")
        rows.append((str(rank), where.get(rank, "-"), *cells))
    reason = f"timeout on rank {report.rank}"
    if report.still_s is not None:
        reason = f"the job has been stalled for {report.still_s:.0f} s"
    return [f"{reason}; status of all workers:", *align_columns(rows)]


def _awaited(status: WorkerStatus) -> str:
    if status.is_gpu_busy:
        counts = ", ".join(f"{count} of {group}" for group, count in status.begun.items())
        return f"its GPU (operations started: {counts})" if counts else "its GPU"
    if status.activity is Activity.WAITS:
        return status.waits_for or "other ranks"
    if status.activity is Activity.LOADS:
        return "data"
    if status.activity is Activity.UNKNOWN:
        return status.waits_for or "nobody"
    return f"nobody (it {status.activity.value})"
