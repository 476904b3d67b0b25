"""Whether servers are there: where others have copies, every replica asks each of them time and again.

    ask ── answer ── pause ── ask ── answer ── pause ── ask ─ ─ ─ ─ ─ ─ ─ ask ─ ─ ─ ─ ─ ─►  to be declared lost
                                                        └── heartbeat timeout ──────────┘
    the first pipeline goes on asking a lost one ─ ─ ─ ─ ask ── answer ── pause ── ask ─►  it returns (`returning`)

Weights may be on their way for minutes on a slow link, so these questions have connections of their own.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from pipeline.core.peers import returning, server
from pipeline.errors import GroupBroken, PeerLost
from pipeline.replicas.p2p.communicator import Communicator

PING = "there"  # the stream of these questions
MOST_PAUSE_S = 0.5


class HealthListener(Protocol):
    """Who hears what was found: `servers.returning.ServerRecovery`."""

    def counts(self, number: int) -> bool:
        """Whether this server is not lost."""

    def seeks(self, number: int) -> bool:
        """Whether this replica is to ask for a lost one, too; raises `PeerLost` when nobody knows where it is."""

    def gone(self, number: int, why: str) -> None:
        """It ended, or was silent for too long."""

    def there(self, number: int) -> None:
        """It answered."""


def watch(
    wires: Communicator, judge: HealthListener, number: int, *, limit_s: float, pause: Callable[[float], object]
) -> None:
    """Says when a server answers, and when it has not for `limit_s`, or has ended.

    Args:
        pause: waits for so many seconds; true when nobody wants to know any more.
    """
    pause_s, silent_s, counted = min(limit_s / 8, MOST_PAUSE_S), 0.0, True
    while not pause(pause_s):
        counts = judge.counts(number)
        if counts != counted:
            counted, silent_s = counts, 0.0
        within_s, began = min(limit_s / 2, limit_s - silent_s), wires.now()
        try:
            if counts or judge.seeks(number):
                wires.ask([((server if counts else returning)(number), ())], PING, within_s=within_s)
                silent_s = 0.0
                judge.there(number)
        except (GroupBroken, PeerLost) as error:
            silent_s += min(wires.now() - began, within_s) + pause_s  # more of it, this process stood still
            ended = isinstance(error.__cause__, ConnectionRefusedError)
            if ended or silent_s >= limit_s:
                why = "nobody listens there any more" if ended else f"it was silent for {limit_s:g} s"
                judge.gone(number, f"{why}, as pipeline {wires.pipeline} found")
                silent_s = 0.0
