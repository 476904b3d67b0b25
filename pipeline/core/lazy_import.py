"""Lazy re-exports for packages (PEP 562): a module is imported when one of its names is first used.

__getattr__ = exports(__name__, {"OUTER_RULES": "pipeline.sync.factory"})
"""

from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any


def exports(package: str, modules: Mapping[str, str]) -> Callable[[str], Any]:
    """Return a `__getattr__` for a package, given a mapping from each name to the module that defines it."""

    def find(name: str) -> Any:
        if name not in modules:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return getattr(import_module(modules[name]), name)

    return find
