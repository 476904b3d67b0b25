"""Retry with exponential backoff (0.1 s to 5 s) until a deadline, then fail with the reasons of the failures."""

from collections import Counter

from pipeline.errors import PeerTimeout

FIRST_PAUSE_S = 0.1
LONGEST_PAUSE_S = 5.0
REASONS = 4  # distinct reasons shown in the error, the most frequent first


class Backoff:
    """The failed attempts of one operation.

    Args:
        what: names the operation in the error.
        limit_s: how long to keep trying.
        began: the time of the first attempt.
    """

    def __init__(self, what: str, *, limit_s: float, began: float) -> None:
        self._what = what
        self._limit_s = limit_s
        self._began = began
        self._reasons: Counter[str] = Counter()

    def pause_s(self, refusal: str, now: float) -> float:
        """Record a failed attempt, and return how long to wait before the next one.

        Raises:
            PeerTimeout: the deadline has passed.
        """
        self._reasons[refusal] += 1
        left_s = self._began + self._limit_s - now
        if left_s <= 0:
            raise PeerTimeout(f"{self._what} kept failing for {self._limit_s:g} s: {self._summary()}")
        tries = self._reasons.total()
        return float(min(FIRST_PAUSE_S * 2 ** min(tries - 1, 16), LONGEST_PAUSE_S, left_s))

    def _summary(self) -> str:
        frequent = self._reasons.most_common(REASONS)
        parts = [f"{reason} ({times} times)" if times > 1 else reason for reason, times in frequent]
        more = [f"{len(self._reasons) - REASONS} other reasons"] if len(self._reasons) > REASONS else []
        return "; ".join(parts + more)
