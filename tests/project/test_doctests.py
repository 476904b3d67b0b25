"""The examples in the source's docstrings give the results that they show."""

import doctest
import importlib

from tests.conftest import ROOT, thorough


@thorough
def test_every_example_in_a_docstring_is_true():
    paths = [path for package in ("heturun", "pipeline") for path in sorted((ROOT / package).rglob("*.py"))]
    failures = {}
    examples = 0
    for path in paths:
        if ">>> " in path.read_text():
            name = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
            result = doctest.testmod(importlib.import_module(name), verbose=False)
            examples += result.attempted
            if result.failed:
                failures[name] = result.failed
    assert not failures
    assert examples > 200
