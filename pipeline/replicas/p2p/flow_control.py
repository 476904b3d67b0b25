"""Credit-based flow control: enough unanswered requests to keep a link busy, but too few to fill its queue.

    all at once    requests ████████████ ack ──►     TCP's ACKs for the replies queue behind all requests,
    on credit      requests ███ ack ███ ack ──►      which would leave the return direction idle

After Peng et al., "A Generic Communication Scheduler for Distributed DNN Training Acceleration", SOSP 2019.
"""

from __future__ import annotations

from collections import deque
from threading import Condition

MIN_REQUESTS = 3  # always allowed, whatever their size: one in transit, one being served, one whose reply is in transit
MIN_WINDOW_BYTES = 256 << 10
MAX_BYTES_PER_S = 1.25e9  # 10 Gbit/s: links up to this speed stay busy at any latency


class Credit:
    """The send window of one connection, shared by the thread that sends requests and the one that reads replies.

    Args:
        round_trip_s: the idle connection's round-trip time; inf (unknown) disables the limit.
    """

    def __init__(self, round_trip_s: float) -> None:
        self._left = MIN_WINDOW_BYTES + round_trip_s * MAX_BYTES_PER_S
        self._unanswered: deque[int] = deque()  # their bytes
        self._changed = Condition()
        self._closed = False

    @property
    def exhausted(self) -> bool:
        return len(self._unanswered) >= MIN_REQUESTS and self._left <= 0

    def take(self, nbytes: int) -> bool:
        """Block until a request of this size may be sent; returns False after `close`. The reader has the deadline."""
        with self._changed:
            while self.exhausted and not self._closed:
                self._changed.wait()
            self._unanswered.append(nbytes)
            self._left -= nbytes
            return not self._closed

    def answered(self) -> None:
        """Return the credit of the oldest request, whose reply has arrived."""
        with self._changed:
            self._left += self._unanswered.popleft() if self._unanswered else 0
            self._changed.notify()

    def close(self) -> None:
        """Unblock the sender, because no more replies will be read."""
        with self._changed:
            self._closed = True
            self._changed.notify()
