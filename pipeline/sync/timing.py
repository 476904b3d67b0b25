"""When a dialogue runs beside the updates of its replica, as pure policies: what is the case in, what to do out.

    blocking        B5 J5 U5 W5 X5              J: ask for a group    W: meet it    X: start, finish, adopt
    in background   U5 X5  F6 B6 U6 X6          X5: start with a copy of the weights; in the X after its end correct
                       '------------^           by (result - copy), which preserves the mean, and start again
    alongside       the same, but X6 waits for that end, so that every update has its dialogue

The answer to J comes during the update, or during the backward before it where J stands there (`with_mixing`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import Enum
from types import MappingProxyType
from typing import Literal

Timing = Literal["blocking", "background", "alongside"]


class MixPoint(Enum):
    """Where a replica stands: at an action of its program, or at the end of the program."""

    JOIN = "J"
    WAIT = "W"
    MIX = "X"
    DRAIN = "end"

    __hash__ = object.__hash__  # the enum's own is a Python-level call


class MixOp(Enum):
    """What a mixer does then."""

    ASK = "for a group"
    MEET = "wait until the group is known"
    START = "a dialogue, with the weights as they are now"
    FINISH = "wait for its end"
    ADOPT = "its result in place of the weights"
    CORRECT = "the weights by all that dialogues have changed meanwhile"
    SHOW = "the weights as they are now to those who ask for them"
    HIDE = "them"

    __hash__ = object.__hash__


TimingPolicy = Callable[[MixPoint, bool], "tuple[Move, ...]"]  # (where, whether a dialogue is under way) -> what to do


_BLOCKING: Mapping[MixPoint, tuple[MixOp, ...]] = MappingProxyType(
    {
        MixPoint.JOIN: (MixOp.ASK,),
        MixPoint.WAIT: (MixOp.MEET,),
        MixPoint.MIX: (MixOp.START, MixOp.FINISH, MixOp.ADOPT),
        MixPoint.DRAIN: (),
    }
)


def blocking(moment: MixPoint, under_way: bool) -> tuple[MixOp, ...]:
    """The next update waits for the mixing."""
    return _BLOCKING[moment]


def in_background(moment: MixPoint, under_way: bool) -> tuple[MixOp, ...]:
    """Updates go on, beside one dialogue at a time."""
    if moment is MixPoint.MIX:
        return (MixOp.CORRECT, MixOp.SHOW) if under_way else (MixOp.CORRECT, MixOp.SHOW, MixOp.START)
    return (MixOp.FINISH, MixOp.HIDE, MixOp.CORRECT) if moment is MixPoint.DRAIN else ()


def alongside(moment: MixPoint, under_way: bool) -> tuple[MixOp, ...]:
    """The next update goes on beside the mixing of this one, and then waits for it."""
    if moment is MixPoint.MIX:
        return (MixOp.FINISH, MixOp.CORRECT, MixOp.START)
    return (MixOp.FINISH, MixOp.CORRECT) if moment is MixPoint.DRAIN else ()


TIMINGS: Mapping[Timing, TimingPolicy] = MappingProxyType(
    {"blocking": blocking, "background": in_background, "alongside": alongside}
)
