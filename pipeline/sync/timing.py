"""Timing policies: when a mixing round runs relative to the updates of its replica, as pure functions.

    blocking        B5 J5 U5 W5 X5              J: request a group    W: wait for it    X: start, finish, adopt
    until needed    U5 X5  RA6 L6 C6 F6         the same round on a thread; C finishes and adopts it, right before
                       '----------^             the first action that needs the new weights
    in background   U5 X5  F6 B6 U6 X6          X5 starts a round on a copy of the weights. The first X after its end
                       '------------^           adds (result - copy), which preserves the mean, and starts the next
    alongside       the same, but X6 waits for the round to end, so that every update has its own round
    in parts        in background, but each part of the weights is read when it is sent: `replicas/background_mixer.py`
    delayed         a fixed number of updates later; implemented in `replicas/delayed_mixer.py`, with no policy here

The reply to J arrives during the update, or during the preceding backward if J is placed there (`with_mixing`).
"""

from collections.abc import Callable, Mapping
from enum import Enum
from types import MappingProxyType
from typing import Literal

Timing = Literal["blocking", "background", "alongside", "delayed"]


class MixPoint(Enum):
    """A point of a replica's program at which the mixer is called."""

    JOIN = "J"
    WAIT = "W"
    MIX = "X"
    DRAIN = "end"

    __hash__ = object.__hash__  # Enum's own hash is a slower, Python-level call


class MixOp(Enum):
    """An operation of the mixer."""

    ASK = "request a group"
    MEET = "wait until the group is known"
    START = "start a round with the current weights"
    FINISH = "wait for the round to end"
    ADOPT = "replace the weights with its result"
    CORRECT = "add the changes of finished rounds to the weights"
    SHOW = "publish the current weights to peers"
    HIDE = "stop publishing them"

    __hash__ = object.__hash__


TimingPolicy = Callable[[MixPoint, bool], tuple[MixOp, ...]]  # (point, whether a round is running) -> operations


_BLOCKING: Mapping[MixPoint, tuple[MixOp, ...]] = MappingProxyType(
    {
        MixPoint.JOIN: (MixOp.ASK,),
        MixPoint.WAIT: (MixOp.MEET,),
        MixPoint.MIX: (MixOp.START, MixOp.FINISH, MixOp.ADOPT),
        MixPoint.DRAIN: (),
    }
)
_UNTIL_NEEDED: Mapping[MixPoint, tuple[MixOp, ...]] = MappingProxyType(
    {
        MixPoint.JOIN: (MixOp.ASK,),
        MixPoint.WAIT: (),
        MixPoint.MIX: (MixOp.START,),
        MixPoint.DRAIN: (MixOp.FINISH, MixOp.ADOPT),
    }
)


def blocking(point: MixPoint, running: bool) -> tuple[MixOp, ...]:
    """Make the next update wait for the round."""
    return _BLOCKING[point]


def until_needed(point: MixPoint, running: bool) -> tuple[MixOp, ...]:
    """Like `blocking`, but leave the round running; the mixer is drained before the new weights are used."""
    return _UNTIL_NEEDED[point]


def in_background(point: MixPoint, running: bool) -> tuple[MixOp, ...]:
    """Never wait: updates continue while one round at a time runs."""
    if point is MixPoint.MIX:
        return (MixOp.CORRECT, MixOp.SHOW) if running else (MixOp.CORRECT, MixOp.SHOW, MixOp.START)
    return (MixOp.FINISH, MixOp.HIDE, MixOp.CORRECT) if point is MixPoint.DRAIN else ()


def alongside(point: MixPoint, running: bool) -> tuple[MixOp, ...]:
    """Overlap each round with the next update, then wait for it."""
    if point is MixPoint.MIX:
        return (MixOp.FINISH, MixOp.CORRECT, MixOp.START)
    return (MixOp.FINISH, MixOp.CORRECT) if point is MixPoint.DRAIN else ()


TIMINGS: Mapping[Timing, TimingPolicy] = MappingProxyType(
    {"blocking": blocking, "background": in_background, "alongside": alongside}
)
