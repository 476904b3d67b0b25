"""How much may be asked on a connection before answers have come: enough to keep it busy, too little to fill a queue.

    all at once    questions ████████████ ack ──►     TCP's receipts for answers wait behind all questions,
    on credit      questions ███ ack ███ ack ──►      and the way back stands idle meanwhile

Peng et al., "A Generic Communication Scheduler for Distributed DNN Training Acceleration", SOSP 2019, send on credit.
"""

from __future__ import annotations

from collections import deque
from threading import Condition

QUESTIONS = 3  # of any size: one on its way, one being answered, and one whose answer is on its way
LEAST_BYTES = 256 << 10
FASTEST_BYTES_S = 1.25e9  # 10 Gbit/s: of a link that is kept busy however long it is


class Credit:
    """That of one thread that asks, while another reads the answers.

    Args:
        round_trip_s: of the connection when nothing waits on it; inf, where that is not known, holds nothing back.
    """

    def __init__(self, round_trip_s: float) -> None:
        self._left = LEAST_BYTES + round_trip_s * FASTEST_BYTES_S
        self._unanswered: deque[int] = deque()  # their bytes
        self._changed = Condition()
        self._closed = False

    @property
    def exhausted(self) -> bool:
        return len(self._unanswered) >= QUESTIONS and self._left <= 0

    def take(self, nbytes: int) -> bool:
        """Returns when a question of this size may leave; False if the reader, who has the deadline, has given up."""
        with self._changed:
            while self.exhausted and not self._closed:
                self._changed.wait()
            self._unanswered.append(nbytes)
            self._left -= nbytes
            return not self._closed

    def answered(self) -> None:
        """The oldest question has its answer."""
        with self._changed:
            self._left += self._unanswered.popleft() if self._unanswered else 0
            self._changed.notify()

    def close(self) -> None:
        """Nobody reads answers any more."""
        with self._changed:
            self._closed = True
            self._changed.notify()
