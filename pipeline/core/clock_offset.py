"""How far the clocks of two hosts are apart, from a question and its answer (Cristian, 1989).

here    asked ─╮                 ╭─► heard      the answer was given somewhere between the two; in the middle,
there          ╰─► told that it is ─╯           wrong by half of the round trip at most
"""

from __future__ import annotations

import math
from typing import NamedTuple


class HostClock(NamedTuple):
    """What has to be added to a host's time of day for the launcher's, wrong by `within_s` at most.

    As it stands, a clock that was never compared.
    """

    behind_s: float = 0.0
    within_s: float = math.inf


def estimate_offset(asked_s: float, told_s: float, heard_s: float) -> HostClock:
    """The clock here, by what it showed before and after the question, and what the other one was told to show.

    >>> compared(10.0, 13.5, 11.0)
    HostClock(behind_s=3.0, within_s=0.5)
    """
    return HostClock(told_s - (asked_s + heard_s) / 2, (heard_s - asked_s) / 2)
