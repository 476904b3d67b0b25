"""Status of a worker, as shown in hang reports."""

from collections.abc import Mapping
from enum import StrEnum
from typing import NamedTuple

RECENT_ACTIONS = 10  # number of earlier actions in a status
STILL_S = 1.0  # after this long without a new action, a worker also reports its own and its GPU's activity


class Activity(StrEnum):
    """What a worker's training thread is doing."""

    UNKNOWN = ""
    WAITS = "waits for other ranks"
    COMPUTES = "computes"
    COMPILES = "compiles"
    LOADS = "waits for data"
    SAVES = "saves"
    LOGS = "writes its logs"
    CALLS_BACK = "runs a callback or computes metrics"
    OTHER = "runs code outside the model"


class WorkerStatus(NamedTuple):
    """A worker's current action, its duration so far, whom it waits for, and its recent actions (newest last).

    Attributes:
        line: the file and line that the worker's training thread is at.
        is_gpu_busy: whether the worker's GPU has unfinished work.
        begun: how many NCCL operations the GPU has reached, by a name that all ranks of those operations use.
        timeout_s: the worker's --timeout; 0 if unknown.
    """

    doing: str
    seconds: float
    waits_for: str
    before: tuple[str, ...]
    activity: Activity = Activity.UNKNOWN
    line: str = ""
    is_gpu_busy: bool = False
    begun: Mapping[str, int] = {}
    timeout_s: float = 0.0
