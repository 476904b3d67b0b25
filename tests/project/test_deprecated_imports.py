"""Module paths, public names and `python -m` entry points of earlier releases keep working.

tests/releases/public_names.json lists the names that the releases' docs, `__all__`, scripts, data sets and examples
show, by module. It also has internal modules of the early releases, without names. Those stay, and no more are added.
"""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import dataclass, replace
from importlib import import_module
from inspect import signature
from operator import attrgetter

import pytest

from pipeline.legacy.arguments import OLD_KEYWORDS
from pipeline.legacy.modules import MOVED_MODULES
from pipeline.legacy.names import OLD_NAMES
from tests.conftest import ROOT, thorough

PUBLIC = json.loads((ROOT / "tests/releases/public_names.json").read_text())


def test_every_released_module_imports_with_its_public_names():
    missing = []
    for path, names in PUBLIC.items():
        module = import_module(path)
        missing += [f"{path}.{name}" for name in names if not hasattr(module, name) and f"{path}.{name}" not in PUBLIC]
    assert missing == []


def test_the_legacy_tables_hold_only_what_was_released():
    """So the test above reaches every entry, and a misspelt one is noticed."""
    assert MOVED_MODULES.keys() - PUBLIC.keys() == set()
    released = set()
    for path, names in PUBLIC.items():
        for module in (path, *MOVED_MODULES.get(path, "").split()):
            released.update(f"{module}.{name}" for name in names)
    old_names = {f"{module}.{name}" for module, names in OLD_NAMES.items() for name in names}
    assert old_names - released == set()


def test_a_module_that_moved_whole_is_loaded_once():
    from pipeline.replicas.mesh import frames
    from pipeline.sync.dialogue import Dialogue

    from pipeline.sync import comm_ops

    assert frames is import_module("pipeline.replicas.p2p.frames")
    assert import_module("pipeline.world") is import_module("pipeline.cluster.world")
    assert import_module("pipeline.sync.dialogue") is comm_ops and Dialogue is comm_ops.CommGenerator


def test_a_module_that_was_split_has_the_names_of_its_parts():
    from pipeline.training import Task, Trainer

    assert Task is import_module("pipeline.train.plan").Task
    assert Trainer is import_module("pipeline.train.loop.fit_loop").Trainer


def test_an_unknown_module_or_name_is_still_an_error():
    with pytest.raises(ModuleNotFoundError, match=r"pipeline\.attic"):
        import_module("pipeline.attic")
    with pytest.raises(ImportError, match="attic"):
        from pipeline.schedules import attic  # noqa: F401


@thorough(except_cases=["pipeline.coordinator-*", "heturun.*"])
@pytest.mark.integration
@pytest.mark.parametrize(
    ("path", "option"),
    [
        ("pipeline.coordinator", "--until-eof"),
        ("pipeline.replicas.servers.server", "--address"),
        ("pipeline.simulation.search", "--jobs"),
        ("pipeline.simulation.staleness", "--orders"),
        ("heturun.launch.agent", "--lost-after"),
        ("heturun.agent", "--lost-after"),
    ],
)
def test_an_old_entry_point_runs(path, option):
    done = subprocess.run([sys.executable, "-m", path, "--help"], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0 and option in done.stdout, done.stderr


def test_renamed_fields_and_keywords_keep_their_old_names():
    from pipeline.core.catalogue import CatalogueEntry

    from pipeline.datasets.registry import DatasetEntry
    from pipeline.loading.sampler import TrainSampler
    from pipeline.models.criterion import Classification, LogFormat

    @dataclass(frozen=True, kw_only=True)
    class Own(CatalogueEntry):
        slow: bool = False

    assert Own(home="a:b", help="").entry_point == "a:b"
    entry = replace(DatasetEntry(home="a:b", help=""), photos=True)
    assert (entry.entry_point, entry.home, entry.imagenet_style) == ("a:b", "a:b", True)
    assert TrainSampler(size=8, batch_size=4, least=2).min_samples == 2
    assert Classification(wording=LogFormat("a", "b", "c")).log_format == LogFormat("a", "b", "c")


def test_every_old_keyword_stands_for_one_that_exists():
    for path, functions in OLD_KEYWORDS.items():
        for name, new_names in functions.items():
            function = attrgetter(name)(import_module(path))
            assert hasattr(function, "__wrapped__"), name
            assert set(new_names.values()) <= signature(function).parameters.keys(), name
