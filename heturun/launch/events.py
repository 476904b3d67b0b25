"""Events."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from pipeline.core.worker_status import WorkerStatus


class Started(NamedTuple):
    """The process of a rank runs. `incarnation`, here and below: how often its pipeline had been started again."""

    rank: int
    incarnation: int = 0


class RankOutput(NamedTuple):
    """Whole lines of a rank's stream ("stdout" or "stderr")."""

    rank: int
    stream: str
    lines: list[str]


class ProgressUpdate(NamedTuple):
    """A rank's bar."""

    rank: int
    done: int
    total: int
    text: str


class Exited(NamedTuple):
    """The process of a rank ended (128 + number when by a signal); `killed`: it was told to, by heturun or mpirun."""

    rank: int
    status: int
    killed: bool
    incarnation: int = 0


class Closed(NamedTuple):
    """All output of a rank has arrived."""

    rank: int
    incarnation: int = 0


class Failed(NamedTuple):
    """A process says why it is about to end, and with which status, for its end may be long in coming."""

    rank: int
    message: str
    secondary: bool
    incarnation: int = 0
    status: int | None = None


class AgentJoined(NamedTuple):
    """The agent of these ranks is there; what it has to say ends with `Lost`."""

    ranks: tuple[int, ...]
    incarnation: int = 0


class Lost(NamedTuple):
    """Ranks whose agent went away without a word, or that could not be started; `message` says what is known.

    `status`: of the program that had started them, if a signal ended it, and thereby them. `explained`: nobody will
    know more, so that there is nothing to wait for.
    """

    ranks: tuple[int, ...]
    message: str
    incarnation: int = 0
    status: int | None = None
    explained: bool = True


class HostUnresponsive(NamedTuple):
    """The host of these ranks' agent has not answered for a while or, if not `silent`, does so again."""

    ranks: tuple[int, ...]
    silent: bool
    incarnation: int = 0


class Elastic(NamedTuple):
    """A process says that from now on the job survives the loss of a pipeline, as long as `min_replicas` are left."""

    rank: int
    min_replicas: int


class Published(NamedTuple):
    """A process published a value."""

    rank: int
    key: str
    value: str


class KeyRequested(NamedTuple):
    """A process waits for a value that nobody has published yet."""

    rank: int
    key: str


class HangReport(NamedTuple):
    """Where the workers stood when a deadline had passed at this rank.

    told: by rank; None for those that have not answered. Who is not in it had not begun to train.
    """

    rank: int
    told: Mapping[int, WorkerStatus | None]


class Signalled(NamedTuple):
    """The launcher got SIGINT or SIGTERM."""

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
