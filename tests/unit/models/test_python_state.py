"""Inspecting a program's state runs none of its code."""

from collections import OrderedDict, deque

import pytest

from pipeline.models.python_state import IDLE_COMPARISONS, PythonState, Reachable


def runs_code(*_):
    raise AssertionError("the program's code has run")


class Key:
    __repr__ = runs_code


@pytest.mark.parametrize("base", [dict, OrderedDict, list, set, deque])
def test_a_lazy_container_is_read_and_restored_without_its_own_methods(base):
    names = ("items", "keys", "values", "clear", "__iter__", "__len__", "__getitem__", "__setitem__")
    lazy = type("Lazy", (base,), dict.fromkeys(names, runs_code))()
    state = PythonState(Reachable(None, {"lazy": lazy, "by_key": {Key(): [1]}}).holders)
    if issubclass(base, dict):
        base.__setitem__(lazy, "added", 1)
    else:
        (base.add if base is set else base.append)(lazy, 1)
    assert [name.partition(".")[0] for name in state.changes()] == ["lazy"]
    state.restore()
    assert base.__len__(lazy) == 0


@pytest.mark.parametrize(
    ("change", "names"),
    [
        (lambda holders: holders["layer"].update(gain=True), {"layer.gain"}),
        (lambda holders: holders["layer"].update(slope=holders["layer"].pop("gain")), {"layer.gain", "layer.slope"}),
        (lambda holders: holders["layer"].update([holders["head"].popitem()]), {"layer.size", "head.size"}),
        (lambda holders: holders["hooks"].update(first=print), {"hooks.first"}),
        (lambda holders: holders["log"].append(2), {"log"}),
    ],
    ids=["value", "key", "moved entry", "empty table", "list"],
)
def test_a_change_is_found_after_many_calls_without_one(change, names):
    holders = {"layer": {"gain": 1}, "head": {"size": 2}, "hooks": OrderedDict(), "log": [1]}
    state = PythonState(holders)
    for _ in range(2 * IDLE_COMPARISONS):
        assert state.changes() == {}
    change(holders)
    assert state.changes().keys() == names


def test_a_functions_own_attributes_are_state_and_an_attributes_name_is_no_global():
    def loss(output):
        loss.calls += 1
        return output.Reachable

    loss.calls = 0
    holders = Reachable(None, {"loss": loss}).holders
    state = PythonState(holders)
    loss.calls += 1
    assert list(state.changes()) == ["loss.calls"] and "Reachable" not in holders
    state.restore()
    assert loss.calls == 0
