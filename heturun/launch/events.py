"""Events that the launcher receives from agents, training processes and signals.

An event's `incarnation` is the number of times that the rank's pipeline has been restarted.
"""

from collections.abc import Mapping
from typing import NamedTuple

from pipeline.core.error_report import ErrorReport
from pipeline.core.worker_status import WorkerStatus


class Started(NamedTuple):
    """A rank's process has started."""

    rank: int
    incarnation: int = 0


class RankOutput(NamedTuple):
    """Complete lines from a rank's "stdout" or "stderr"."""

    rank: int
    stream: str
    lines: list[str]


class ProgressUpdate(NamedTuple):
    """New state of a rank's progress bar."""

    rank: int
    done: int
    total: int
    text: str


class Exited(NamedTuple):
    """A rank's process has exited (128 + number for a signal). `killed`: heturun or mpirun ended it."""

    rank: int
    status: int
    killed: bool
    incarnation: int = 0


class Closed(NamedTuple):
    """All output of a rank has arrived."""

    rank: int
    incarnation: int = 0


class Failed(NamedTuple):
    """A process reports why it is about to exit and with which status; the exit itself may come much later."""

    rank: int
    message: str
    secondary: bool
    incarnation: int = 0
    status: int | None = None
    error: ErrorReport | None = None


class AgentJoined(NamedTuple):
    """The agent of these ranks has connected. Its last event is always `Lost`."""

    ranks: tuple[int, ...]
    incarnation: int = 0


class Lost(NamedTuple):
    """The agent of these ranks has disconnected, or they could not be started.

    Attributes:
        message: what is known about the cause.
        status: the status of the ranks' launch command, if a signal killed both the command and the ranks.
        explained: no better explanation will arrive, so there is no need to wait for one.
    """

    ranks: tuple[int, ...]
    message: str
    incarnation: int = 0
    status: int | None = None
    explained: bool = True


class HostUnresponsive(NamedTuple):
    """The host of these ranks has stopped responding or, if `silent` is False, responds again."""

    ranks: tuple[int, ...]
    silent: bool
    incarnation: int = 0


class Elastic(NamedTuple):
    """A process declares that the job now survives the loss of a pipeline while `min_replicas` remain."""

    rank: int
    min_replicas: int


class Published(NamedTuple):
    """A process published a value."""

    rank: int
    key: str
    value: str


class KeyRequested(NamedTuple):
    """A process is waiting for a key that has not been published yet."""

    rank: int
    key: str


class HangReport(NamedTuple):
    """The status of every worker after a timeout on `rank` or, if `rank` is None, while the job makes no step.

    In `statuses`, None marks a rank that did not reply; ranks that are missing had not started training.
    `still_s`, the duration of such a stall, is set only in the one report of the stall that is to be printed.
    """

    rank: int | None
    statuses: Mapping[int, WorkerStatus | None]
    still_s: float | None = None


class Signalled(NamedTuple):
    """The launcher has received a signal."""

    number: int


JobEvent = (
    Started
    | RankOutput
    | ProgressUpdate
    | Exited
    | Closed
    | Failed
    | AgentJoined
    | Lost
    | HostUnresponsive
    | Elastic
    | Published
    | KeyRequested
    | HangReport
    | Signalled
)
