"""What keeps the replicas of a stage together, one algorithm per file; their names stand in `catalogue.py`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from pipeline.core.lazy_import import exports
from pipeline.core.plugins import is_plugin, load_plugin
from pipeline.core.registry import did_you_mean, load
from pipeline.errors import UserError
from pipeline.sync.registry import SYNCHRONISERS

if TYPE_CHECKING:
    from pipeline.sync.factory import OUTER_RULES, SyncSettings
    from pipeline.sync.protocol import Synchroniser

__all__ = ["OUTER_RULES", "SYNCHRONISERS", "SyncSettings", "Synchroniser", "make_synchroniser"]
__getattr__ = exports(
    __name__,
    {
        "OUTER_RULES": "pipeline.sync.factory",
        "SyncSettings": "pipeline.sync.factory",
        "Synchroniser": "pipeline.sync.protocol",
    },
)


def make_synchroniser(settings: SyncSettings) -> Synchroniser:
    """The synchroniser that the settings name, of one stage; the user's own is a function or class that makes one.

    Raises:
        ValueError: an unknown one.
        UserError: a file of the user's own has none of that name, or something else; or there are no teams of it.
    """
    made = _named(settings.synchroniser, settings)
    if settings.team == 1:
        return made
    from pipeline.sync.hierarchical import make_hierarchical

    return make_hierarchical(made, settings.team, name=settings.synchroniser)


def _named(name: str, settings: SyncSettings) -> Synchroniser:
    if is_plugin(name):
        made = load_plugin(name, option="--sync", offered={"settings": settings})()
        if not callable(getattr(made, "mix", None)):
            raise UserError(f"--sync {name} gives {made!r:.60}, which cannot mix; see pipeline/sync/protocol.py")
        synchroniser: Synchroniser = made
        return synchroniser
    if name not in SYNCHRONISERS:
        raise ValueError(
            f"unknown synchroniser {name!r}; choose from {sorted(SYNCHRONISERS)}{did_you_mean(name, SYNCHRONISERS)}"
        )
    entry = SYNCHRONISERS[name]
    made_here = load(entry)(settings)
    if entry.gossips and entry.local:
        from pipeline.sync.model_averaging.local_sgd import exchanges

        made_here.go_local(exchanges(settings, of=name))
    if entry.buckets and settings.compress_together:
        from pipeline.sync.bucketing import BucketedSynchroniser

        made_here = BucketedSynchroniser(made_here, settings.compress_together)
    known: Synchroniser = made_here
    return known
