"""An import hook that keeps the module paths of earlier releases working."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType

from pipeline.legacy.modules import MOVED_MODULES


class MovedModules(MetaPathFinder, Loader):
    """Imports a module under its old path.

    Args:
        moves: old path -> today's paths, separated by blanks. With one, the old path gives that very module. With
            several, it gives the names of all of them, and the first module that has a name supplies it.
    """

    def __init__(self, moves: Mapping[str, str]) -> None:
        self._homes = {old: now.split() for old, now in moves.items()}

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        return ModuleSpec(fullname, self) if fullname in self._homes else None

    def exec_module(self, module: ModuleType) -> None:
        homes = [import_module(home) for home in self._homes[module.__name__]]
        if len(homes) == 1:
            sys.modules[module.__name__] = homes[0]
            return
        for home in reversed(homes):
            vars(module).update({name: value for name, value in vars(home).items() if not name.startswith("__")})


def install() -> None:
    """Make the old module paths importable."""
    sys.meta_path.insert(0, MovedModules(MOVED_MODULES))
