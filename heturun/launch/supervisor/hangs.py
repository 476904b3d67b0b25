"""Find the ranks that keep a job waiting, from the status of all workers. The module is pure.

    a rank that stands still                                           is named   its device is at fault
    has a GPU that has not begun an operation that others' GPUs have   yes        yes
    has the only busy GPU, while the others wait                       yes        yes
    has a busy GPU otherwise: it waits in NCCL, whatever its host does no
    computes                                                           yes        yes
    does not reply                                                     yes        yes
    compiles, waits for data, saves, or runs a callback or other code  yes        no
    waits for other ranks                                              no

A rank is named only if it has been still about as long as the rank that timed out, since a shorter pass may yet end.
Ranks that compute or whose GPU is at fault are named in preference to all others. If all ranks would be named, none is,
unless they all compile.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from pipeline.core.worker_status import STILL_S, Activity, WorkerStatus

SUSPECT_S = 5.0  # a rank that has begun an action within this time is working, unless the whole wait was short
# Share of the wait for which a rank must be still to be blamed. A rank that hangs may have begun its action up to a
# step after the others began to wait.
BLAMED_SHARE = 0.75


class Suspect(NamedTuple):
    """A rank that keeps others waiting. `finding` completes a sentence that begins with its name."""

    rank: int
    finding: str
    is_device_at_fault: bool


class Hang(NamedTuple):
    """What a hang report shows. If `suspects` is empty, the cause is unknown.

    Attributes:
        users_code: the ranks that keep the job waiting in the user's metrics or callbacks, even if all ranks do.
    """

    suspects: tuple[Suspect, ...] = ()
    users_code: tuple[int, ...] = ()

    @property
    def ranks(self) -> list[int]:
        return [suspect.rank for suspect in self.suspects]

    def seen_by(self, ranks: Collection[int]) -> Hang:
        """Return this hang as the cause for which an elastic job has lost the pipeline of these ranks."""
        own = tuple(suspect for suspect in self.suspects if suspect.rank in ranks)
        if own:
            return Hang(own, tuple(rank for rank in self.users_code if rank in ranks))
        # A fault counts against a device once, when the device's own pipeline is lost.
        return self._replace(suspects=tuple(suspect._replace(is_device_at_fault=False) for suspect in self.suspects))


def diagnose(
    statuses: Mapping[int, WorkerStatus | None], *, failed: Collection[int] = (), timed_out: int | None = None
) -> Hang:
    """Find the suspects by the table in the module's docstring.

    Args:
        statuses: each rank's status; None for a rank that has not replied.
        failed: the ranks that are exiting; they are blamed only for a hung GPU.
        timed_out: the rank that has timed out; if None, the longest wait is used instead of that rank's.
    """
    replies = {rank: status for rank, status in sorted(statuses.items()) if status is not None}
    silent = [rank for rank in sorted(statuses) if rank not in replies and rank not in failed]
    longest_s = max((status.seconds for status in replies.values()), default=0.0)
    least_s = max(STILL_S, min(SUSPECT_S, longest_s / 2))
    still = {rank: status for rank, status in replies.items() if status.seconds >= least_s}
    waited_s = replies[timed_out].seconds if timed_out in replies else longest_s
    # A longer wait has been extended by other ranks' progress.
    waited_s = min([waited_s, *(status.timeout_s for status in replies.values() if status.timeout_s)])

    hung = []
    users_code = []
    delayed = [Suspect(rank, "does not reply: it is frozen, or unreachable", True) for rank in silent]
    for rank, status in still.items():
        if status.seconds < BLAMED_SHARE * waited_s:
            continue
        if status.is_gpu_busy:
            if _has_hung_gpu(rank, still, have_all_replied=len(replies) == len(statuses)):
                hung.append(Suspect(rank, "hangs on its GPU, which is not finishing its queued work", True))
        elif rank in failed or status.activity in (Activity.WAITS, Activity.UNKNOWN):
            continue
        elif status.activity is Activity.COMPUTES:
            hung.append(Suspect(rank, f"hangs in {status.doing}, at {status.line}", True))
        elif status.activity is Activity.COMPILES:
            delayed.append(Suspect(rank, "is still compiling its stage, which may need a longer --timeout", False))
        else:
            delayed.append(Suspect(rank, f"is stuck while it {status.activity.value}, at {status.line}", False))
            if status.activity is Activity.CALLS_BACK:
                users_code.append(rank)

    if hung:
        users_code = []
    suspects = hung or sorted(delayed)
    all_compile = all(status is not None and status.activity is Activity.COMPILES for status in statuses.values())
    if len(suspects) == len(statuses) > 1 and not all_compile:
        suspects = []
    return Hang(tuple(suspects), tuple(users_code))


def _has_hung_gpu(rank: int, still: Mapping[int, WorkerStatus], *, have_all_replied: bool) -> bool:
    """Return whether a rank's busy GPU waits for no other GPU."""
    others = [status for other, status in still.items() if other != rank]
    is_behind = False
    for group, begun in still[rank].begun.items():
        begun_by_others = [status.begun[group] for status in others if group in status.begun]
        if not begun_by_others or min(begun_by_others) < begun:
            return False
        is_behind |= max(begun_by_others) > begun
    if is_behind:
        return True
    # Otherwise the GPU may be inside an operation that all have begun, as when the network fails. Or it is inside an
    # uncounted operation, such as a validation's sum, and waits for a rank whose host is stuck.
    all_wait_for_it = all(status.activity is Activity.WAITS and not status.is_gpu_busy for status in others)
    return have_all_replied and all_wait_for_it
