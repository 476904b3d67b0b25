"""How many updates a background round spans, and the warning if that is too many."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from statistics import fmean, median_low
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pipeline.settings import Settings

MAX_UPDATES_PER_ROUND = 10
CERTAINLY_LONG = 50  # in updates; the first round, which connects the replicas, lasts less than this on a fast link
RECENT_ROUNDS = 5  # rounds are too long if most of these are; a replica's pause lengthens at most two


@dataclass
class RoundCount:
    """The updates and the whole rounds of one section, since its worker's start.

    Attributes:
        alone: the updates for which no partner was ready or live; these wait for no round.
        ends: the updates that had had a partner when each of the last rounds ended.
    """

    updates: int = 0
    rounds: int = 0
    alone: int = 0
    ends: tuple[int, ...] = (0,)

    def add_round(self) -> None:
        self.rounds += 1
        self.ends = (*self.ends, self.updates - self.alone)[-RECENT_ROUNDS:]

    @property
    def updates_per_round(self) -> float:
        return max(0, self.updates - self.alone) / max(1, self.rounds)

    @property
    def _spans(self) -> list[int]:
        return [end - start for start, end in pairwise((*self.ends, self.updates - self.alone))]

    @property
    def final_span(self) -> int:
        """At the end of a run that had too few rounds for `recent_span`, their longest if they fill it; else 0."""
        spans = self._spans
        is_filled = self.rounds < RECENT_ROUNDS and fmean(spans) > 2 * MAX_UPDATES_PER_ROUND
        return max(spans) if is_filled and max(spans) > CERTAINLY_LONG else 0

    @property
    def recent_span(self) -> int:
        """The number of updates that most of the recent rounds have reached, including the round that is running."""
        spans = self._spans
        if len(spans) == 2 and min(spans) > CERTAINLY_LONG:  # a short run may never begin a third round
            return min(spans)
        missing = [0] * (RECENT_ROUNDS - len(spans))
        return median_low(spans + missing)

    @property
    def is_too_long(self) -> bool:
        return self.recent_span > MAX_UPDATES_PER_ROUND


def long_rounds_warning(
    count: RoundCount, who: str, settings: Settings, *, spans_hosts: bool, is_own_loop: bool
) -> str:
    """Return the warning about a worker of partial reduce or AD-PSGD, with the remedies that its job accepts."""
    if is_own_loop:
        remedies = ["use more samples per step"]
    elif settings.global_batch is None:
        remedies = ["use a larger --accumulate"]
    else:
        remedies = ["use a larger --global-batch"]
    accepts_codec = settings.team == 1 and settings.replica_transport != "nccl"
    if spans_hosts and accepts_codec and settings.codec != "int8":
        remedies.append("pass --compressor int8")
    if settings.sync_momentum == "average":
        remedies.append("remove --sync-momentum average")
    blocking = "--adpsgd-matching sync" if settings.synchroniser == "adpsgd" else "--no-overlap-sync"
    remedies.append(f"pass {blocking}, which waits for every round")
    finding = f"most of the recent rounds of {who} have spanned {count.recent_span} updates or more"
    if not count.is_too_long:
        finding = f"the few rounds of {who} have spanned up to {count.final_span} updates"
    return (
        f"warning: averaging is slow: {finding}, so the replicas drift apart and a short run may lose accuracy; "
        f"{', or '.join(remedies)}"
    )
