"""What is watched does not depend on where a program is installed."""

import sys
from importlib import import_module

import pytest

from pipeline.core import program_code
from pipeline.models.python_state import PythonState, Reachable
from pipeline.split.attributes import Attributes

LAYERS = """
from torch import nn
from some_library import shifted
SCALE = 1.0
class Scaled(nn.Linear):
    def forward(self, x):
        return shifted(super().forward(x) * SCALE)
"""
LIBRARY = """
SHIFT = 0.0
def shifted(x):
    return x + SHIFT
"""


@pytest.fixture(params=["project", "my-packages", "lib/site-packages"])
def layers(request, tmp_path, monkeypatch):
    home = tmp_path / request.param
    home.mkdir(parents=True)
    (home / "some_layers.py").write_text(LAYERS)
    record = tmp_path / "target/some_library-1.dist-info/RECORD"
    record.parent.mkdir(parents=True)
    record.write_text("some_library.py,,\n")
    (tmp_path / "target/some_library.py").write_text(LIBRARY)
    monkeypatch.syspath_prepend(home)
    monkeypatch.syspath_prepend(tmp_path / "target")
    monkeypatch.setattr(program_code, "_packages", set())
    yield import_module("some_layers")
    del sys.modules["some_layers"], sys.modules["some_library"]


def test_the_globals_of_layers_are_state_and_those_of_a_library_are_not(layers):
    before = PythonState(Reachable(layers.Scaled(2, 2)).holders)
    layers.SCALE = sys.modules["some_library"].SHIFT = 2.0
    assert list(before.changes()) == ["SCALE"]


def test_split_also_follows_a_librarys_settings(layers):
    attributes = Attributes(layers.Scaled(2, 2))
    layers.SCALE = sys.modules["some_library"].SHIFT = 2.0
    assert set(attributes.changes()) == {"SCALE", "some_library:SHIFT"}
