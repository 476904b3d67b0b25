"""Health checks of replicated parameter servers: every replica pings each server periodically.

    ping ── reply ── pause ── ping ─ ─ ─ ─ ─ ─ ─ ping ─ ─ ─ ─ ─ ─►  reported as lost
                              └── heartbeat timeout ──────────┘
    the first pipeline keeps pinging a lost server ─ ─ ping ── reply ─►  restored (`recovery.py`)

Weights can occupy a slow link for minutes, so pings have their own connections.
"""

from collections.abc import Callable
from typing import Protocol

from pipeline.core.peers import returning_server, server
from pipeline.errors import GroupBroken, PeerLost
from pipeline.replicas.p2p.communicator import Communicator

PING = "there"  # the stream's name
MAX_INTERVAL_S = 0.5


class HealthListener(Protocol):
    """Receives the results of health checks; `recovery.ServerRecovery` implements it."""

    def is_live(self, number: int) -> bool:
        """Whether the server is live, that is, not declared lost."""

    def should_probe(self, number: int) -> bool:
        """Whether this replica should ping this lost server; raises `PeerLost` if its address is unknown."""

    def on_unreachable(self, number: int, why: str) -> None:
        """Report that the server has exited or has been silent for too long."""

    def on_reply(self, number: int) -> None:
        """Report that the server has replied."""


def watch(
    p2p: Communicator, listener: HealthListener, number: int, *, limit_s: float, pause: Callable[[float], object]
) -> None:
    """Ping one server until stopped, and report its replies, its exit, or a silence of `limit_s`.

    Args:
        pause: sleeps for the given seconds, and returns true to stop the checks.
    """
    pause_s = min(limit_s / 8, MAX_INTERVAL_S)
    silent_s = 0.0
    was_live = True
    while not pause(pause_s):
        is_live = listener.is_live(number)
        if is_live != was_live:
            was_live = is_live
            silent_s = 0.0
        within_s = min(limit_s / 2, limit_s - silent_s)
        began = p2p.now()
        try:
            if is_live or listener.should_probe(number):
                p2p.ask([((server if is_live else returning_server)(number), ())], PING, within_s=within_s)
                silent_s = 0.0
                listener.on_reply(number)
        except (GroupBroken, PeerLost) as error:
            silent_s += min(p2p.now() - began, within_s) + pause_s  # any excess means that this process was frozen
            ended = isinstance(error.__cause__, ConnectionRefusedError)
            if ended or silent_s >= limit_s:
                why = "it no longer accepts connections" if ended else f"it was silent for {limit_s:g} s"
                listener.on_unreachable(number, f"{why}, according to pipeline {p2p.pipeline}")
                silent_s = 0.0
