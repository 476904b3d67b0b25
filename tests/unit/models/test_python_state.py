"""Inspecting a program's state runs none of its code."""

from __future__ import annotations

from collections import OrderedDict, deque

import pytest

from pipeline.models.python_state import PythonState, Reachable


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
