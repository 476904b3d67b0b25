"""Patches check an attribute before they set it, and put back exactly what was there."""

import importlib
import sys

import pytest

from pipeline.core.import_hooks import when_imported
from pipeline.core.patching import Patch
from pipeline.errors import UserError

PATCH = Patch("pytest", "Base._size Base._renamed", "For these tests.")


class Base:
    _size = 1


class Derived(Base):
    pass


@pytest.mark.parametrize("owner", [Base, Derived, Derived()], ids=["class", "subclass", "object"])
def test_a_patch_is_undone_after_an_error(owner):
    before = dict(vars(owner))
    with pytest.raises(KeyError), PATCH.applied(owner, _size=2):
        assert owner._size == 2
        raise KeyError
    assert dict(vars(owner)) == before


def test_a_missing_attribute_is_named_and_nothing_is_set():
    owner = Base()
    with pytest.raises(UserError, match=f"pytest {pytest.__version__} has no Base._renamed"):
        PATCH.set(owner, _size=2, _renamed=3)
    assert vars(owner) == {}


def test_a_flag_is_set_only_if_the_library_reads_it():
    owner = Base()
    for name in ("_size", "_renamed"):
        PATCH.mark(owner, name, reader=lambda base: getattr(base, "_size", False))
    assert vars(owner) == {"_size": True}


def test_all_hooks_of_a_module_run_in_order_after_its_import(tmp_path, monkeypatch):
    (tmp_path / "hooked_library.py").write_text("calls = []")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    when_imported("hooked_library", lambda module: module.calls.append(1))
    when_imported("hooked_library", lambda module: module.calls.append(2))
    assert importlib.import_module("hooked_library").calls == [1, 2]
    del sys.modules["hooked_library"]
