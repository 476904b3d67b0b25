"""Notice a scheduler that was meant to step once per epoch, and so uses up its schedule in the first updates."""

from __future__ import annotations

COLLAPSED = 0.0101  # of the highest rate so far; two cuts by 10 reach it despite their rounding


class CollapseWatch:
    """Follows a run's learning rate. It has collapsed if it falls to a hundredth in the first half, and stays there.

    It must stay for as long as it took to fall, so that warm restarts and cycles do not count.

    Args:
        total_updates: of the run.
        may_rise: whether the schedule is wrong even if the rate rises again, as a cosine does after its end.
    """

    def __init__(self, total_updates: int, *, may_rise: bool = False) -> None:
        self._total_updates = total_updates
        self._may_rise = may_rise
        self._highest = 0.0
        self._low_since: int | None = None
        self._has_warned = False

    def observe(self, update: int, rate: float) -> str:
        """Take the rate of an update; return what has happened if it is now seen to have collapsed, else ""."""
        self._highest = max(self._highest, rate)
        if self._has_warned or rate >= COLLAPSED * self._highest:
            self._low_since = None
            return ""
        if self._low_since is None:
            self._low_since = update
        is_early = 2 * self._low_since < self._total_updates
        has_lasted = update >= 2 * self._low_since
        if not is_early or not (has_lasted or self._may_rise):
            return ""
        self._has_warned = True
        return f"the learning rate has collapsed from {self._highest:.3g} to {rate:.3g} within {update} updates"
