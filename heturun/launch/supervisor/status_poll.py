"""How the workers of a job are: they are asked when somebody looks at it, and say nothing before."""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from typing import Any, NamedTuple

from pipeline.cluster import channel as wire

ANSWER_S = 0.5  # for the workers to answer; of one that does not in time, what it told last is shown


class StatusReply(NamedTuple):
    """What a process said of its workers, and when."""

    time: float
    rows: list[dict[str, Any]]


class StatusPoller:
    """The way to the processes of a job; for several threads.

    A process that has not answered yet is not asked again: it may be frozen, and would hear it all when it wakes up.
    """

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._channels: dict[int, wire.Channel] = {}
        self._asked: set[int] = set()
        self._told: dict[int, StatusReply] = {}

    def connected(self, rank: int, channel: wire.Channel) -> None:
        with self._changed:
            self._channels[rank] = channel
            self._asked.discard(rank)

    def gone(self, rank: int, channel: wire.Channel) -> None:
        """That connection ended; a newer one of the same rank stays."""
        with self._changed:
            if self._channels.get(rank) is channel:
                del self._channels[rank]
                self._told.pop(rank, None)
                self._asked.discard(rank)
                self._changed.notify_all()

    @property
    def ranks(self) -> set[int]:
        """Of the processes that can be asked."""
        with self._changed:
            return set(self._channels)

    def told(self, rank: int, rows: list[dict[str, Any]]) -> None:
        with self._changed:
            self._told[rank] = StatusReply(time.monotonic(), rows)
            self._asked.discard(rank)
            self._changed.notify_all()

    def poll(self, *, within_s: float = ANSWER_S) -> dict[int, StatusReply]:
        """What every process says of its workers now, by rank."""
        with self._changed:
            channels = {rank: channel for rank, channel in self._channels.items() if rank not in self._asked}
            self._asked.update(channels)
        for channel in channels.values():
            with suppress(OSError):  # its end is noticed where its messages are received
                channel.send({"type": "status_request"})
        with self._changed:
            self._changed.wait_for(lambda: not self._asked & channels.keys(), within_s)
            return dict(self._told)
