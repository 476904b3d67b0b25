"""Estimate the offset between the clocks of two hosts from one request and its reply (Cristian, 1989).

local    sent ─╮            ╭─► received      the remote clock was read between the two; assuming the
remote         ╰─► read at ─╯                 midpoint is wrong by at most half the round trip
"""

import math
from typing import NamedTuple


class HostClock(NamedTuple):
    """Offset of a host's clock: add `behind_s` to get the launcher's time, with an error of at most `within_s`.

    The defaults describe a clock that was never compared.
    """

    behind_s: float = 0.0
    within_s: float = math.inf


def estimate_offset(sent_s: float, remote_s: float, received_s: float) -> HostClock:
    """Return the offset of the local clock, from its times before and after a request and the remote time in the reply.

    >>> estimate_offset(10.0, 13.5, 11.0)
    HostClock(behind_s=3.0, within_s=0.5)
    """
    return HostClock(remote_s - (sent_s + received_s) / 2, (received_s - sent_s) / 2)
