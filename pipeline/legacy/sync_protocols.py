"""The synchroniser protocols of earlier releases, for plug-ins that subclass them or annotate with them.

Their members are empty declarations, which `pipeline.sync.plugin` replaces with the defaults of `BaseSynchroniser`.
"""

# mypy: disable-error-code="misc"

from __future__ import annotations

from typing import Any, Protocol


def _attribute() -> Any:
    return property(lambda self: None)


def _method(self: Any, *args: Any, **kwargs: Any) -> Any:
    return None


class Synchroniser(Protocol):
    acts_on = partners = even = timing = at_stops = _attribute()
    says = begin = scope = settle = notes = _method


class ParameterMixing(Synchroniser, Protocol):
    every = _attribute()
    mix = adopted = wind_up = _method


class GradientCombining(Synchroniser, Protocol):
    joins = _attribute()
    combine = _method


class HasState(Protocol):
    remembers = differs = _attribute()
    state = load_state = values = load_values = _method


class PeerServing(Protocol):
    serves = _attribute()
    answer = _method


class StalenessGating(Protocol):
    paced = _attribute()
    renews = renew = _method


class UsesServers(Protocol):
    uses_servers = slices = updates_elsewhere = sends_early = gives_early = _attribute()
    send_early = _method


class FullSynchroniser(
    ParameterMixing, GradientCombining, HasState, PeerServing, StalenessGating, UsesServers, Protocol
):
    pass


class StatefulSynchroniser(Synchroniser, HasState, Protocol):
    pass
