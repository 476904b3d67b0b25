"""Adapt a library when the user's script imports it, without importing it here."""

import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType

from pipeline.core import patches


def when_imported(name: str, adapt: Callable[[ModuleType], None]) -> None:
    """Call `adapt` with the submodule `name`: now if it has been imported, else at the end of its import."""
    if name in sys.modules:
        adapt(sys.modules[name])
        return
    _FINDER.adapters.setdefault(name, []).append(adapt)
    if _FINDER not in sys.meta_path:
        sys.meta_path.insert(0, _FINDER)


class _AdaptingFinder:
    def __init__(self) -> None:
        self.adapters: dict[str, list[Callable[[ModuleType], None]]] = {}

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in self.adapters:
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_adapt(module: ModuleType) -> None:
            execute(module)
            for adapt in self.adapters[name]:
                adapt(module)

        patches.IMPORT_HOOK.set(spec.loader, exec_module=execute_and_adapt)
        return spec


_FINDER = _AdaptingFinder()
