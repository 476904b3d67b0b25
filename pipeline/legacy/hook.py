"""The import hook that serves the old module paths of `modules.py`, and the old names of `names.py` and `arguments.py`.

Old names are looked up when they are asked for, so the hook imports nothing that a program does not use.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

from typing_extensions import override

from pipeline.legacy.arguments import OLD_FIELDS, OLD_KEYWORDS, add_old_arguments
from pipeline.legacy.modules import MOVED_MODULES
from pipeline.legacy.names import OLD_NAMES


class LegacyFinder:
    """Finds modules under their old paths, and gives current modules their old names."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname in MOVED_MODULES and not _belongs_to_other_datasets(fullname):
            return ModuleSpec(fullname, _MovedModuleLoader(MOVED_MODULES[fullname].split()))  # type: ignore[arg-type]
        if not any(fullname in table for table in (OLD_NAMES, OLD_FIELDS, OLD_KEYWORDS)):
            return None
        spec = PathFinder.find_spec(fullname, path)
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _OldNamesLoader(spec.loader.name, spec.loader.path)
        return spec


def _belongs_to_other_datasets(fullname: str) -> bool:
    """Return whether an old `datasets.*` path must be left to the `datasets` package that has been imported.

    That package may be heturun's forwarding package, Hugging Face's, a released checkout's or the user's own. Its real
    submodules take precedence over old paths, and a package unrelated to heturun or Hugging Face gets no old paths.
    """
    package, *submodules = fullname.split(".")
    if package != "datasets":
        return False
    directories = list(getattr(sys.modules.get(package), "__path__", ()))
    markers = ("prepare_wiki.py", "arrow_dataset.py")  # files that identify heturun's package and Hugging Face's
    if not any(Path(directory, marker).is_file() for directory in directories for marker in markers):
        return True
    spec = PathFinder.find_spec(f"{package}.{submodules[0]}", directories)
    return spec is not None and spec.origin is not None  # no origin: a leftover directory with only __pycache__


class _MovedModuleLoader:
    """Loads an old module from the modules that hold its contents now.

    If there is one such module and the old path has no `OLD_NAMES`, the path is an alias of that module. Otherwise the
    modules' names are copied, and the first module that has a name supplies it.
    """

    def __init__(self, current: Sequence[str]) -> None:
        self._current = current

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        parts = [import_module(name) for name in self._current]
        if len(parts) == 1 and module.__name__ not in OLD_NAMES:
            sys.modules[module.__name__] = parts[0]
            return
        for part in reversed(parts):
            vars(module).update({name: value for name, value in vars(part).items() if not name.startswith("__")})
        _add_old_names(module, OLD_NAMES.get(module.__name__, {}))

    def get_code(self, fullname: str) -> CodeType:
        """Return the code that `python -m OLD.PATH` runs."""
        source = f"import runpy; runpy.run_module({self._current[0]!r}, run_name='__main__', alter_sys=True)"
        return compile(source, fullname, "exec")


class _OldNamesLoader(SourceFileLoader):
    """Loads a current module as usual, then adds its old names."""

    @override
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        add_old_arguments(module)
        if self.name in OLD_NAMES:
            _add_old_names(module, OLD_NAMES[self.name])


def _add_old_names(module: ModuleType, names: Mapping[str, str]) -> None:
    own_getattr = vars(module).get("__getattr__")

    def find(name: str) -> Any:
        if name in names:
            path, _, current = names[name].rpartition(":")
            return getattr(import_module(path) if path else module, current)
        if own_getattr is None:
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
        return own_getattr(name)

    vars(module)["__getattr__"] = find
    exported = vars(module).get("__all__")
    if exported is not None:  # `from module import *` must give the old names too
        vars(module)["__all__"] = [
            *exported,
            *(old for old, new in names.items() if new in exported or new.endswith(f":{old}")),
        ]
    protocols = [old for old, new in names.items() if new.startswith("pipeline.legacy.sync_protocols:")]
    if protocols:  # `import *` exported the old protocol classes too, even without an `__all__`
        public = vars(module).get("__all__", [name for name in vars(module) if not name.startswith("_")])
        vars(module)["__all__"] = [*public, *protocols]


def install() -> None:
    """Put the finder first, so that no module is loaded a second time through the old path of its package."""
    sys.meta_path.insert(0, LegacyFinder())
