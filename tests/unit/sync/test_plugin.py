"""Synchroniser plugins: those written against the interface of release 1cac1df, and minimal ones."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor

from pipeline.errors import UserError
from pipeline.legacy.members import NEW_NAME
from pipeline.sync.plugin import MEMBERS, complete_plugin
from pipeline.sync.protocol import ERROR, BaseSynchroniser, FullSynchroniser, Synchroniser
from tests.helpers.threaded_jobs import train_here

# Every class in the plugin sources below averages over all replicas at every update.
RELEASED = """
from pathlib import Path

from pipeline.sync import Synchroniser
from pipeline.sync.dialogue import Dialogue, Standing, average
from pipeline.sync.preduce import PartialReduce
from pipeline.sync.protocol import Plain


def called(name):
    (Path(__file__).parent / "calls" / name).touch()


class Overrides:
    paced = True

    def says(self, stages, pipelines): called("says"); return ""
    def begin(self, x, parts=(), standing=None): called("begin"); assert isinstance(standing, Standing)
    def scope(self, step): called("scope"); return ""
    def renews(self, microbatch): called("renews"); return True
    def renew(self, x, step): called("renew"); return x; yield
    def adopted(self): called("adopted")
    def notes(self): called("notes"); return {}
    def wind_up(self, x, step, *, learning_rate=1.0): called("wind_up"); return x; yield
    def settle(self, x, group): called("settle"); return average(group, x)
    def state(self): called("state"); return {}
    def values(self): called("values"); return {}

    def mix(self, x, step, group, *, learning_rate=1.0) -> Dialogue:
        called("mix")
        return (yield from average(group, x))


class FromBase(Overrides, Plain):
    partners, even = "all", True


class FromBuiltIn(Overrides, PartialReduce):
    partners, even = "all", True


class MemberByMember(Overrides):
    acts_on, partners, even, timing, every, at_stops = frozenset({"parameters"}), "all", True, "blocking", 1, "average"
    serves = remembers = differs = frozenset()
    joins = sends_early = gives_early = updates_elsewhere = uses_servers = False
    slices = ()

    def send_early(self, gradient, start, step, *, learning_rate=1.0): raise AssertionError
    def combine(self, gradient, step, group): raise AssertionError
    def answer(self, x, payload, stream): raise AssertionError
    def load_state(self, tensors): pass
    def load_values(self, values): pass


class FromProtocol(MemberByMember, Synchroniser):
    pass
"""
OVERRIDDEN = {
    "says", "begin", "scope", "renews", "renew", "adopted", "notes", "wind_up", "settle", "state", "values", "mix",
}  # fmt: skip
MINIMAL = """
from pipeline.sync.comm_ops import average


class Mixes:
    partners, even = "all", True

    def mix(self, x, step, group, *, learning_rate=1.0):
        return average(group, x)


class Combines:
    def combine(self, gradient, step, group):
        return average(group, gradient)
"""


def train(folder: Path, **values: Any) -> dict[str, Tensor]:
    export = folder / "weights.safetensors"
    train_here(folder, pipelines=2, task={}, epochs=1, export=str(export), **values)
    return load_file(export)


def plugin(folder: Path, source: str, name: str) -> str:
    (folder / "calls").mkdir()
    (folder / "mine.py").write_text(source)
    return f"{folder / 'mine.py'}:{name}"


@pytest.fixture(scope="module")
def averaged(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Tensor]:
    return train(tmp_path_factory.mktemp("local_sgd"), sync="local_sgd", local_steps=1)


@pytest.mark.parametrize("name", ["FromBase", "FromBuiltIn", "MemberByMember", "FromProtocol"])
def test_plugin_for_the_released_interface_trains_and_its_overrides_are_called(
    tmp_path: Path, averaged: dict[str, Tensor], name: str
) -> None:
    weights = train(tmp_path, sync=plugin(tmp_path, RELEASED, name), checkpoint=str(tmp_path / "checkpoint"))
    assert {path.name for path in (tmp_path / "calls").iterdir()} == OVERRIDDEN
    torch.testing.assert_close(weights, averaged, rtol=0, atol=0)


def test_a_class_with_only_mix_trains_like_local_sgd(tmp_path: Path, averaged: dict[str, Tensor]) -> None:
    torch.testing.assert_close(train(tmp_path, sync=plugin(tmp_path, MINIMAL, "Mixes")), averaged, rtol=0, atol=0)


def test_a_class_with_only_combine_trains_like_all_reduce(tmp_path: Path) -> None:
    weights = train(tmp_path, sync=plugin(tmp_path, MINIMAL, "Combines"))
    torch.testing.assert_close(weights, train(tmp_path / "calls", sync="allreduce"))


def with_members(*methods: str, bases: tuple[type, ...] = (), **attributes: Any) -> Any:
    return type("Mine", bases, {**dict.fromkeys(methods, lambda self, *_: None), **attributes})()


def test_the_base_class_has_a_default_for_every_member_of_every_protocol() -> None:
    assert {NEW_NAME.get(name, name) for name in dir(FullSynchroniser) if not name.startswith("_")} <= MEMBERS


def test_a_complete_synchroniser_is_not_wrapped() -> None:
    sync = BaseSynchroniser()
    assert complete_plugin(sync, name="mine") is sync


def test_defaults_replace_stubs_inherited_from_a_protocol() -> None:
    sync = complete_plugin(with_members("mix", bases=(Synchroniser,)), name="mine")
    assert (sync.timing, sync.scope(1), sync.notes()) == ("blocking", "", {})


def test_defaults_see_the_members_of_the_plugin() -> None:
    mine = with_members("combine", "state", "load_state", remembers=frozenset({ERROR, "anchor"}))
    assert complete_plugin(mine, name="mine").differs == {ERROR}


@pytest.mark.parametrize(
    ("mine", "expected"),
    [
        (with_members("scope"), "cannot mix weights or combine gradients"),
        (with_members("mix", "combine"), "has both `mix` and `combine`; add acts_on"),
        (with_members("mix", acts_on=frozenset({"gradients"})), "acts on gradients but has no `combine`"),
        (with_members("mix", "state", "load_state"), "has `load_state` but no `state_keys`"),
        (with_members("mix", "state", remembers=frozenset({"a"})), "sets `remembers` but has no `load_state`"),
        (with_members("mix", "renews", paced=True), "sets `paced` but has no `refresh`"),
        (with_members("mix", "answer"), "has `answer` but no `serves`"),
        (with_members("mix", "values"), "has `values` but no `load_values`"),
    ],
)
def test_partly_implemented_protocol_is_rejected(mine: object, expected: str) -> None:
    with pytest.raises(UserError, match=f"^--sync mine:? .*{expected}"):
        complete_plugin(mine, name="mine")
