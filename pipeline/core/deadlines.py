"""How long the parts of a job wait before they treat silence as a fault.

Tests that would wait for a deadline to expire change it for the processes that they start, with JSON in a variable:

    HETURUN_DEADLINES='{"member_silent_s": 6}'
"""

import json
import os
from dataclasses import dataclass

VARIABLE = "HETURUN_DEADLINES"
DEFAULT_TIMEOUT_S = 300.0  # default of --timeout
AVERAGING_SHARES = (0.2, 0.7)  # least and greatest share of the grace period in which elastic replicas may average
SAVE_MARGIN = 1.5  # a save may take this many times as long as the previous save


@dataclass(frozen=True, kw_only=True)
class Deadlines:
    """The fault deadlines that no option sets, in seconds. The whole numbers are passed on to TCP's keep-alive."""

    # hosts
    host_lost_s: int = 5  # time for an unreachable host to answer
    outage_s: int = 120  # replaces host_lost_s in an elastic job, which keeps training through a network outage
    host_unresponsive_s: float = 5.0  # silence after which an elastic job's launcher reports a host
    pod_lost_s: int = 20  # time for a pod's node to answer
    left_out_s: float = 60.0  # delay before the first retry of a failed host, or a pipeline that cannot start

    # --replan
    member_silent_s: int = 15  # time for a member or a launcher to acknowledge anything
    member_answer_s: float = 15.0  # time for a member to answer a request about its snapshots
    redial_s: float = 5.0  # time for a lost launcher's members to dial, if the new launcher cannot call them
    adopt_s: float = 15.0  # time for the members that have answered a new launcher to dial it
    host_retry_s: float = 15.0  # delay before a host of the cluster file is started again

    # the coordinator
    coordinator_silent_s: float = 10.0  # the least time that workers wait for the coordinator
    coordinator_probe_s: float = 2.0  # time for the coordinator to answer the launcher's probe
    coordinator_start_s: float = 30.0  # time for a new coordinator to publish its address

    # hangs
    still_s: float = 20.0  # the least time without a step after which the launcher asks the workers why

    # the end of a job
    root_cause_s: float = 1.5  # wait after secondary failures, in case the primary failure follows
    # time for the other pipelines to finish after the first; one may be frozen or starting
    other_pipelines_s: float = 20.0
    terminate_s: float = 2.0  # time from an agent's SIGTERM to its SIGKILL

    # checkpoints
    disk_answer_s: float = 10.0  # time for the disk to answer, before a periodic checkpoint is skipped

    # time since its last touch after which the lock on a checkpoint directory is stale
    dead_lock_s: float = 3.0  # the lock's process was on this host and has ended
    silent_lock_s: float = 10.0  # the lock belongs to another host


DEADLINES = Deadlines(**json.loads(os.environ.get(VARIABLE) or "{}"))


def time_to_average_s(grace_s: float, *, save_s: float) -> float:
    """Return how long after a signal the replicas must have averaged, if the last save took `save_s`.

    >>> [time_to_average_s(25, save_s=save_s) for save_s in (0, 10, 20)]
    [17.5, 10.0, 5.0]
    """
    least_s, most_s = (share * grace_s for share in AVERAGING_SHARES)
    return max(least_s, min(most_s, grace_s - SAVE_MARGIN * save_s))
