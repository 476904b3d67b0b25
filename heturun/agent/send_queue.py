"""The agent's ordered send queue, which never blocks on a suspended launcher (Ctrl-Z).

Output is flow-controlled: only a small amount may be unacknowledged, because the kernel would time out a connection
whose peer stops reading. Further output is queued; on overflow the oldest is dropped and a line reports the loss.
"""

import json
import threading
import time
from collections import Counter, deque
from collections.abc import Callable
from typing import NamedTuple

from pipeline.cluster.secure.channel import ControlMessage

IN_FLIGHT_BYTES = 32 << 10  # unacknowledged output; fits into any socket buffer
MAX_QUEUED_BYTES = 4 << 20  # queued output
READING_S = 1.0  # a launcher that acknowledged this recently counts as reading


class _Queued(NamedTuple):
    message: ControlMessage
    output_bytes: int  # 0 for control messages, which are never throttled or dropped


class SendQueue:
    """Sends messages in order on a background thread.

    Args:
        send: may block; an `OSError` stops the queue.
    """

    def __init__(self, send: Callable[[ControlMessage], None]) -> None:
        self._send = send
        self._changed = threading.Condition()
        self._waiting: deque[_Queued] = deque()
        self._bytes = 0
        self._in_flight: deque[int] = deque()
        self._dropped: Counter[int] = Counter()  # number of dropped lines, by rank
        self._acked_at = time.monotonic()
        self._finishing = self._broken = False
        self._thread = threading.Thread(target=self._run, name="send-queue", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def put(self, message: ControlMessage) -> None:
        """Queue a message. Blocks only if the queue is full and the launcher is still reading."""
        size = len(json.dumps(message)) if message["type"] == "output" else 0
        with self._changed:
            while size and self._bytes + size > MAX_QUEUED_BYTES and self._launcher_is_reading():
                self._changed.wait(READING_S)
            self._waiting.append(_Queued(message, size))
            self._bytes += size
            while self._bytes > MAX_QUEUED_BYTES:
                self._drop()
            self._changed.notify_all()

    def acknowledge(self) -> None:
        """Record that the launcher has acknowledged the oldest output message in flight."""
        with self._changed:
            if self._in_flight:
                self._in_flight.popleft()
            self._acked_at = time.monotonic()
            self._changed.notify_all()

    def finish(self, gone: threading.Event) -> None:
        """Block until everything is sent or `gone` is set."""
        with self._changed:
            self._finishing = True
            self._changed.notify_all()
        while self._thread.is_alive() and not gone.is_set():
            self._thread.join(READING_S)

    def _launcher_is_reading(self) -> bool:
        return not self._broken and time.monotonic() < self._acked_at + READING_S

    def _drop(self) -> None:
        """Drop the oldest queued output message."""
        index = next(i for i, waiting in enumerate(self._waiting) if waiting.output_bytes)
        message, size = self._waiting[index]
        del self._waiting[index]
        self._bytes -= size
        self._dropped[message["rank"]] += len(message["lines"])

    def _run(self) -> None:
        while (message := self._next()) is not None:
            try:
                self._send(message)
            except OSError:  # the receiver thread notices too, and stops the processes
                with self._changed:
                    self._broken = True
                    self._changed.notify_all()
                return

    def _next(self) -> ControlMessage | None:
        """Return the next message once it may be sent, or None when the queue is finished."""
        with self._changed:
            while not self._can_send():
                if self._finishing and not self._waiting:
                    return None
                self._changed.wait()
            message, size = self._waiting[0]
            if (size or message["type"] == "closed") and message["rank"] in self._dropped:
                self._in_flight.append(1)
                return _dropped(message["rank"], self._dropped.pop(message["rank"]))
            self._waiting.popleft()
            self._bytes -= size
            if size:
                self._in_flight.append(size)
            self._changed.notify_all()
            return message

    def _can_send(self) -> bool:
        if not self._waiting:
            return False
        size = self._waiting[0].output_bytes
        return not size or not self._in_flight or sum(self._in_flight) + size <= IN_FLIGHT_BYTES


def _dropped(rank: int, count: int) -> ControlMessage:
    lines = "1 line was" if count == 1 else f"{count} lines were"
    line = f"heturun: {lines} dropped here: the launcher did not read them in time"
    return {"type": "output", "rank": rank, "stream": "stderr", "lines": [line]}
