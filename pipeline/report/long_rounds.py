"""How many updates a background round spans, and the warning if that is too many."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from pipeline.core.io.formatting import plural

if TYPE_CHECKING:
    from pipeline.settings import Settings

MIN_UPDATES = 100  # fewer updates say too little about the rounds
MAX_UPDATES_PER_ROUND = 10


@dataclass
class RoundCount:
    """The updates and the whole rounds of one section, since its worker's start.

    Attributes:
        alone: the updates for which no partner was ready or live; these wait for no round.
    """

    updates: int = 0
    rounds: int = 0
    alone: int = 0

    @property
    def updates_per_round(self) -> float:
        return max(0, self.updates - self.alone) / max(1, self.rounds)

    @property
    def is_too_long(self) -> bool:
        """Whether enough updates have been made, most of them during long rounds."""
        has_partners = 2 * self.alone < self.updates
        return self.updates >= MIN_UPDATES and has_partners and self.updates_per_round > MAX_UPDATES_PER_ROUND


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
    return (
        f"warning: averaging is slow: {who} has completed only {plural(count.rounds, 'round')} of averaging in "
        f"{count.updates} updates, so the replicas drift apart and a short run may lose accuracy; "
        f"{', or '.join(remedies)}"
    )
