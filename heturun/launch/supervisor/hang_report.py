"""When a deadline has passed in a job: asks every worker where it stands, and makes one table of it.

rank 2 ── "overdue" ──► hub ── "look" ──► all workers
                        hub ◄── "seen" ── each, but those that are frozen or cut off ──► table
rank 2 ◄── "ack" ──── hub                                      and only now it fails, and takes others along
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

PATIENCE_S = 1.0  # for answers; less than processes wait for their "ack"
AGAIN_S = 30.0  # deadlines that pass so soon after another tell of the same


class HangReporter:
    """Asks the workers once, however many of them complain.

    Args:
        poller: the way to them. deliver: is called with what they have said.
    """

    def __init__(self, poller: StatusPoller, deliver: Callable[[HangReport], None]) -> None:
        self._looks, self._deliver = poller, deliver
        self._one = threading.Lock()  # inquiry at a time
        self._ended = -AGAIN_S

    def begin(self, rank: int, *, then: Callable[[], object]) -> None:
        """Asks because a deadline has passed at `rank`; returns at once, and calls `then` when all is said."""
        threading.Thread(target=self._hold, args=(rank, then), daemon=True).start()

    def _hold(self, rank: int, then: Callable[[], object]) -> None:
        try:
            with self._one:
                if time.monotonic() >= self._ended + AGAIN_S:
                    told = self._ask_all()
                    if told:
                        self._deliver(HangReport(rank, told))
                    self._ended = time.monotonic()
        finally:
            then()

    def _ask_all(self) -> dict[int, WorkerStatus | None]:
        """By rank; None: no answer. A process answers for one worker as a rule, and for all where they are threads."""
        began = time.monotonic() - PATIENCE_S  # somebody else may have asked just now
        accounts = {rank: told for rank, told in self._looks.poll(within_s=PATIENCE_S).items() if told.time >= began}
        silent: dict[int, WorkerStatus | None] = dict.fromkeys(self._looks.ranks - accounts.keys())
        return silent | {row["rank"]: _whereabouts(*row["standing"]) for told in accounts.values() for row in told.rows}


def _whereabouts(doing: str, seconds: float, whom: str, before: Sequence[str]) -> WorkerStatus:
    return WorkerStatus(doing, seconds, whom, tuple(before))


def format_hang_report(stood: HangReport, processes: Sequence[Process]) -> list[str]:
    """The table: a line for each worker, in the order of ranks."""
    where = {process.rank: process.where for process in processes}
    rows = [("rank", "where", "does", "for", "waits for", "did before")]
    for rank in sorted(where.keys() | stood.statuses.keys()):
        standing = stood.statuses.get(rank)
        if standing is not None:
            does, seconds, whom, before = standing
            told = (does, f"{seconds:.1f} s", whom or "nobody", " ".join(before) or "-")
        else:
            told = (
                "no answer: frozen, ended or cut off" if rank in stood.statuses else "not yet training",
                "-",
                "-",
                "-",
            )
        rows.append((str(rank), where.get(rank, "-"), *told))
    return [f"a deadline has passed at rank {stood.rank}; where everybody stood:", *align_columns(rows)]
