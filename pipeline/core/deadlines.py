"""How long the parts of a job wait before they take silence for a fault.

Tests that would sit a deadline out change it for the processes that they start, with JSON in a variable:

    HETURUN_DEADLINES='{"member_silent_s": 6}'
"""

from __future__ import annotations

import json
import os
from dataclasses import dataclass

VARIABLE = "HETURUN_DEADLINES"
DEFAULT_TIMEOUT_S = 300.0  # of --timeout
AVERAGING_SHARES = (0.2, 0.7)  # the least and the most of a grace period that elastic replicas have for their average
SAVE_MARGIN = 1.5  # a save may take so many times as long as the last one


@dataclass(frozen=True, kw_only=True)
class Deadlines:
    """The fault deadlines that no option sets, in seconds. The whole numbers are passed on to TCP's keep-alive."""

    # hosts
    host_lost_s: int = 5  # for an unreachable host to answer
    outage_s: int = 120  # the same in an elastic job, which keeps training through a network outage
    host_unresponsive_s: float = 5.0  # until such a job's launcher reports the host
    pod_lost_s: int = 20  # for the node of a pod to answer
    left_out_s: float = 60.0  # before a failed host, or a pipeline that cannot start, is first tried again

    # --replan
    member_silent_s: int = 15  # for a member or a launcher to acknowledge anything
    member_answer_s: float = 15.0  # for a member to answer a question about its snapshots
    redial_s: float = 5.0  # for the members of a lost launcher to dial, if the new one cannot call them
    adopt_s: float = 15.0  # for the members that have answered a new launcher to dial it
    host_retry_s: float = 15.0  # before a host of the cluster file is started again

    # the coordinator
    coordinator_silent_s: float = 10.0  # the least time that workers wait for it
    coordinator_probe_s: float = 2.0  # for it to answer the launcher's probe
    coordinator_start_s: float = 30.0  # for a replacement to publish its address

    # hangs
    still_s: float = 20.0  # the least time without a step after which the launcher asks the workers why

    # the end of a job
    root_cause_s: float = 1.5  # for secondary failures to be followed by a primary one
    other_pipelines_s: float = 20.0  # for them to finish after the first; one may be frozen or starting
    terminate_s: float = 2.0  # from an agent's SIGTERM to its SIGKILL

    # checkpoints
    disk_answer_s: float = 10.0  # for their disk to answer, before a periodic one is left out

    # the lock on a checkpoint directory, since its last touch
    dead_lock_s: float = 3.0  # if its process on this host has ended
    silent_lock_s: float = 10.0  # if it belongs to another host


DEADLINES = Deadlines(**json.loads(os.environ.get(VARIABLE) or "{}"))


def time_to_average_s(grace_s: float, *, save_s: float) -> float:
    """Return how long after a signal the replicas must have averaged, if the last save took `save_s`.

    >>> [time_to_average_s(25, save_s=save_s) for save_s in (0, 10, 20)]
    [17.5, 10.0, 5.0]
    """
    least_s, most_s = (share * grace_s for share in AVERAGING_SHARES)
    return max(least_s, min(most_s, grace_s - SAVE_MARGIN * save_s))
