"""Hang reports: after a timeout on any rank, collect what every worker is doing and print it as one table.

rank 2 ── "overdue" ──► launcher ── "status_request" ──► all workers
                        launcher ◄── "status_reply" ──── all but the frozen or unreachable ──► table
rank 2 ◄── "ack" ────── launcher            only now does rank 2 fail, which ends the others
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence

from heturun.launch.events import HangReport
from heturun.launch.process_plan import Process
from heturun.launch.supervisor.status_poll import StatusPoller
from pipeline.core.io.formatting import align_columns
from pipeline.core.worker_status import WorkerStatus

REPLY_S = 1.0  # wait for replies; shorter than the processes' wait for the "ack"
SAME_HANG_S = 30.0  # timeouts within this interval belong to the same hang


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
                    statuses = self._collect()
                    if statuses:
                        self._deliver(HangReport(rank, statuses))
                    self._ended = time.monotonic()
        finally:
            then()

    def _collect(self) -> dict[int, WorkerStatus | None]:
        """Return each worker's status by rank, or None if it did not reply. One process may run several workers."""
        began = time.monotonic() - REPLY_S  # `heturun top` may have just polled
        replies = {rank: reply for rank, reply in self._poller.poll(within_s=REPLY_S).items() if reply.time >= began}
        silent: dict[int, WorkerStatus | None] = dict.fromkeys(self._poller.ranks - replies.keys())
        return silent | {
            row["rank"]: _parse_status(*row["standing"]) for reply in replies.values() for row in reply.rows
        }


def _parse_status(doing: str, seconds: float, whom: str, before: Sequence[str]) -> WorkerStatus:
    return WorkerStatus(doing, seconds, whom, tuple(before))


def format_hang_report(report: HangReport, processes: Sequence[Process]) -> list[str]:
    """Return the lines of the report: a heading and one row per worker, in rank order."""
    where = {process.rank: process.where for process in processes}
    rows = [("rank", "where", "action", "for", "waiting for", "previous actions")]
    for rank in sorted(where.keys() | report.statuses.keys()):
        status = report.statuses.get(rank)
        if status is not None:
            does, seconds, whom, before = status
            cells = (does, f"{seconds:.1f} s", whom or "nobody", " ".join(before) or "-")
        else:
            cells = (
                "no reply (hung or unreachable)" if rank in report.statuses else "not yet training",
                "-",
                "-",
                "-",
            )
        rows.append((str(rank), where.get(rank, "-"), *cells))
    return [f"timeout on rank {report.rank}; status of all workers:", *align_columns(rows)]
