"""Synchronisers written with the member names and protocols of release 3f12d12."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Protocol

import pytest
import torch

from pipeline.core.peers import Group
from pipeline.core.topologies.topology import read_topology
from pipeline.settings import Settings
from pipeline.sync import make_synchroniser, protocol
from pipeline.sync.compression.cast import Uncompressed
from pipeline.sync.decentralized.base import Neighbours
from pipeline.sync.decentralized.d_psgd import DPsgd
from pipeline.sync.decentralized.neighbor_estimates import NeighbourEstimates
from pipeline.sync.model_averaging.partial_reduce import PartialReduce
from pipeline.sync.plugin import complete_plugin
from pipeline.sync.protocol import ERROR, BaseSynchroniser, GradientSynchroniser

ATTRIBUTES = {
    "at_stops": "at_sync_point", "differs": "per_replica_keys", "even": "equal_batches", "gives_early": "overlaps_pull",
    "joins": "requests_own_group", "paced": "bounds_staleness", "remembers": "state_keys",
    "sends_early": "overlaps_push", "updates_elsewhere": "server_side_optimizer",
}  # fmt: skip
METHODS = {
    "renew": "refresh", "renews": "needs_refresh", "says": "describe", "settle": "final_average", "wind_up": "flush",
}  # fmt: skip
PROTOCOLS = [
    "Synchroniser", "ParameterMixing", "GradientCombining", "HasState", "PeerServing", "StalenessGating", "UsesServers",
    "FullSynchroniser", "StatefulSynchroniser",
]  # fmt: skip


def loaded(sync: object) -> Any:
    return complete_plugin(sync, name="mine")


def ring(cls: type) -> Any:
    return cls(read_topology("ring"))


@pytest.mark.parametrize("base", ["object", "BaseSynchroniser", "PartialReduce", *PROTOCOLS])
@pytest.mark.parametrize("spelling", ["old", "new"])
def test_every_override_is_found_under_both_names(base: str, spelling: str) -> None:
    parent = {"object": object, "PartialReduce": PartialReduce}.get(base) or getattr(protocol, base)
    members: dict[str, Any] = dict.fromkeys(["mix", "state", "load_state", "send_early"], lambda self: None)
    members |= {old if spelling == "old" else new: old for old, new in ATTRIBUTES.items()}
    members |= {old if spelling == "old" else new: lambda self, *_, old=old: old for old, new in METHODS.items()}
    sync = loaded(type("Mine", (parent,), members)())
    assert all(getattr(sync, new) == getattr(sync, old) == old for old, new in ATTRIBUTES.items())
    assert all(getattr(sync, new)() == getattr(sync, old)() == old for old, new in METHODS.items())


@pytest.mark.parametrize("name", PROTOCOLS)
def test_a_subclass_of_a_protocol_gets_the_defaults_of_its_kind(name: str) -> None:
    class Mine(getattr(protocol, name)):
        def combine(self, gradient, step, group): ...

    sync = loaded(Mine())
    assert (sync.acts_on, sync.equal_batches, sync.state_keys, sync.describe(1, 2)) == ({"gradients"}, True, set(), "")


def test_protocols_can_be_combined_imported_with_a_star_and_called_through_super() -> None:
    class Both(protocol.ParameterMixing, protocol.HasState, Protocol): ...

    class Mine(Both):
        def mix(self, x, step, group, *, learning_rate=1.0): ...

        def says(self, stages, pipelines):
            return super().says(stages, pipelines) or "mine"

    assert loaded(Mine()).describe(1, 2) == "mine"
    names: dict[str, Any] = {}
    exec("from pipeline.sync.protocol import *", names)
    assert {*PROTOCOLS, "BaseSynchroniser", "Part"} <= names.keys()


def test_super_reaches_the_parent_once_under_either_name() -> None:
    class Old(DPsgd):
        def says(self, stages, pipelines):
            return super().says(stages, pipelines) + ", old"

        def begin(self, x, parts=(), standing=None):
            super().begin(x, parts, standing=standing)

        @property
        def remembers(self):
            return super().remembers | {"mine"}

    class New(Old):
        def describe(self, stages, pipelines):
            return super().describe(stages, pipelines) + ", new"

    sync = ring(New)
    assert loaded(sync) is sync
    sync.begin(torch.zeros(2), (), None)
    assert sync.describe(1, 8) == sync.says(1, 8) == "ring of 8: spectral gap 0.195, old, new"
    assert sync.per_replica_keys == {"mine"}  # the base class computes it from the override


def test_mixins_keep_their_order() -> None:
    class Mixin:
        def says(self, stages, pipelines):
            return "mixin"

    class Left(Mixin, BaseSynchroniser): ...

    class Right(Mixin, BaseSynchroniser):
        def says(self, stages, pipelines):
            return "right, " + super().says(stages, pipelines)

    class Mine(Left, Right): ...

    assert (loaded(Left()).describe(1, 2), loaded(Mine()).describe(1, 2)) == ("mixin", "right, mixin")


def test_attributes_set_outside_a_class_body_count() -> None:
    instance = ring(DPsgd)
    instance.joins = True
    assert loaded(instance).requests_own_group

    class Late(BaseSynchroniser): ...

    Late.even = True

    @dataclass(frozen=True)
    class Frozen(PartialReduce):
        even: bool = False

    @dataclass
    class WithField(GradientSynchroniser):
        remembers: frozenset[str] = field(default=frozenset())

    assert all(loaded(sync).equal_batches for sync in (Late(), Frozen(even=True)))
    assert loaded(WithField(frozenset({ERROR}))).per_replica_keys == {ERROR}


def test_a_wrapper_that_forwards_keeps_its_overrides() -> None:
    class Wrapper:
        def __init__(self):
            self.inner = make_synchroniser(Settings(sync="d_psgd", team=2))

        def __getattr__(self, name):
            return getattr(self.inner, name)

        def says(self, stages, pipelines):
            return "wrapped " + self.inner.says(stages, pipelines)

    sync = loaded(Wrapper())
    assert sync.describe(1, 8).startswith("wrapped 4 teams of 2") and sync.joins and sync.requests_own_group


@pytest.mark.parametrize("base", [object, BaseSynchroniser])
def test_a_plugin_keeps_its_own_members_that_have_the_new_names(base: type) -> None:
    class Mine(base):
        def __init__(self):
            self.refresh = 10

        def mix(self, x, step, group, *, learning_rate=1.0): ...

        def flush(self):
            return "own"

        def describe(self, stages, pipelines):
            return "helper"

        def says(self, stages, pipelines):
            return f"{self.describe(stages, pipelines)} {self.flush()} {self.refresh}"

    sync = loaded(Mine())
    assert sync.describe(1, 2) == "helper own 10"
    for generator in (sync.flush("x", 1, learning_rate=0.1), sync.refresh("x", 1)):
        with pytest.raises(StopIteration, match="x"):
            next(generator)


def test_a_subclass_of_the_neighbour_estimates_keeps_its_own_members_that_have_the_new_names() -> None:
    class Mine(NeighbourEstimates):
        receive = True

        def advance(self):
            return "own"

    (matrix,) = read_topology("ring").of(3)
    near = Neighbours(Group(0, (0, 1, 2)), matrix, 0, 0, 0)
    estimates = Mine(Uncompressed())
    payload = estimates.tell(torch.tensor([6.0]), near)
    estimates.hear({1: payload, 2: (torch.zeros(1),)}, near)
    assert estimates.heard.item() == pytest.approx(4.0)
    assert estimates.advance() == "own"
    assert estimates.receive is True
