"""On-demand polling of the workers' status. Workers send nothing until they are asked."""

import threading
import time
from contextlib import suppress
from typing import Any, NamedTuple

from pipeline.cluster.secure import channel as wire

REPLY_S = 0.5  # wait for replies; a worker that misses it is shown with its previous reply


class StatusReply(NamedTuple):
    """A process's status rows, one per worker, and the time at which they arrived."""

    time: float
    rows: list[dict[str, Any]]


class StatusPoller:
    """Thread-safe poller of a job's processes.

    A process with an outstanding request is not asked again: if it is frozen, the requests would pile up.
    """

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._channels: dict[int, wire.Channel] = {}
        self._outstanding: set[int] = set()
        self._replies: dict[int, StatusReply] = {}

    def connected(self, rank: int, channel: wire.Channel) -> None:
        with self._changed:
            self._channels[rank] = channel
            self._outstanding.discard(rank)

    def disconnected(self, rank: int, channel: wire.Channel) -> None:
        """Forget a closed connection, unless the rank has a newer one."""
        with self._changed:
            if self._channels.get(rank) is channel:
                del self._channels[rank]
                self._replies.pop(rank, None)
                self._outstanding.discard(rank)
                self._changed.notify_all()

    @property
    def ranks(self) -> set[int]:
        """The ranks of the connected processes."""
        with self._changed:
            return set(self._channels)

    def record_reply(self, rank: int, rows: list[dict[str, Any]]) -> None:
        with self._changed:
            self._replies[rank] = StatusReply(time.monotonic(), rows)
            self._outstanding.discard(rank)
            self._changed.notify_all()

    def poll(self, *, within_s: float = REPLY_S) -> dict[int, StatusReply]:
        """Request every process's status, wait up to `within_s`, and return the latest replies by rank."""
        with self._changed:
            channels = {rank: channel for rank, channel in self._channels.items() if rank not in self._outstanding}
            self._outstanding.update(channels)
        for channel in channels.values():
            with suppress(OSError):  # the receive loop detects a closed connection
                channel.send({"type": "status_request"})
        with self._changed:
            self._changed.wait_for(lambda: not self._outstanding & channels.keys(), within_s)
            return dict(self._replies)
