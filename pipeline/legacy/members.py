"""Renamed members of the classes that users subclass, as a mixin for each interface."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from typing_extensions import override

from pipeline.legacy.renamed import BothNames, RenamedMembers, renamed_keywords

# Old name of a synchroniser's member -> its new name.
NEW_NAME: Mapping[str, str] = {
    "at_stops": "at_sync_point",
    "differs": "per_replica_keys",
    "even": "equal_batches",
    "gives_early": "overlaps_pull",
    "joins": "requests_own_group",
    "paced": "bounds_staleness",
    "remembers": "state_keys",
    "renew": "refresh",
    "renews": "needs_refresh",
    "says": "describe",
    "sends_early": "overlaps_push",
    "settle": "final_average",
    "updates_elsewhere": "server_side_optimizer",
    "wind_up": "flush",
}
SYNCHRONISER_MEMBERS = RenamedMembers(
    NEW_NAME, num_arguments={"describe": 2, "final_average": 2, "flush": 2, "needs_refresh": 1, "refresh": 2}
)


class OldSynchroniserNames(BothNames):
    """The old names of `BaseSynchroniser` and of its proxies."""

    _renamed_members = SYNCHRONISER_MEMBERS

    @override
    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        # Only built-in classes: a user's `begin` may still call its argument `standing`.
        if "begin" in vars(cls) and cls.__module__.startswith("pipeline.sync."):
            cls.begin = renamed_keywords(standing="context")(vars(cls)["begin"])  # type: ignore[attr-defined]


class OldNeighboursNames(BothNames):
    """The old names of `Neighbours`."""

    _renamed_members = RenamedMembers(
        {"tell": "exchange", "tell_each": "exchange_each"}, num_arguments={"exchange": 1, "exchange_each": 1}
    )


class OldEstimatesNames(BothNames):
    """The old names of `NeighbourEstimates`."""

    _renamed_members = RenamedMembers(
        {"tell": "advance", "hear": "receive"}, num_arguments={"advance": 2, "receive": 2}
    )
