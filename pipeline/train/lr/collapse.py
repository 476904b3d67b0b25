"""Notice a scheduler that was meant to step once per epoch, and so uses up its schedule in the first updates."""

from __future__ import annotations

COLLAPSED = 0.0101  # fraction of the highest rate so far; two decays by 10 fall below it despite rounding


class CollapseWatch:
    """Watches a learning rate, which has collapsed if it falls to 1 % in the first half of the run, and stays there.

    The rate must stay low for as long as it took to fall, so that warm restarts and cycles do not count.

    Args:
        total_updates: the length of the run.
        may_rise: whether the schedule is wrong even if the rate rises again, as a cosine does after its end.
    """

    def __init__(self, total_updates: int, *, may_rise: bool = False) -> None:
        self._total_updates = total_updates
        self._may_rise = may_rise
        self._highest = 0.0
        self._low_since: int | None = None
        self._has_warned = False

    def observe(self, update: int, rate: float) -> str:
        """Record the rate of an update; return a description of the collapse when it is first detected, else ""."""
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
