"""The group scheduler's input events and output commands.

Ready, Final, Left, Entered, Tick ──► GroupScheduler ──► Form, WakeAt
"""

from typing import NamedTuple


class Ready(NamedTuple):
    """A replica requests a group after `step` updates; `scope` "host" limits it to the replicas of its host.

    `elapsed_s` is the time since the first batch of the segment was handed out.
    """

    stage: int
    pipeline: int
    step: int
    scope: str = ""
    elapsed_s: float = 0.0


class Final(NamedTuple):
    """A replica has drained and requests the average of all live replicas of its stage."""

    stage: int
    pipeline: int


class Left(NamedTuple):
    """Pipelines were lost or have finished, at the same time. Their requests are dropped."""

    pipelines: tuple[int, ...]


class Entered(NamedTuple):
    """A pipeline has joined."""

    pipeline: int


class Tick(NamedTuple):
    """A timer event."""


class Form(NamedTuple):
    """Form a group of these pipelines (sorted). `round` increases and is unique over all stages."""

    stage: int
    round: int
    members: tuple[int, ...]
    reason: str
    final: bool = False


class WakeAt(NamedTuple):
    """Send a `Tick` at this time, whatever happens before. The scheduler requests later timers after that tick."""

    time: float


Event = Ready | Final | Left | Entered | Tick
Command = Form | WakeAt
