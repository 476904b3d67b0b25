"""Detect a user's own module `pipeline`, which hides heturun's library. It can therefore import nothing from there."""

from __future__ import annotations

import sys
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path


def exit_if_library_is_hidden(directory: str | None = None) -> None:
    """Print one line and exit with status 2 if `import pipeline` would give something other than heturun's library.

    Args:
        directory: look only there, since the library has been imported before it was added to `sys.path`.
    """
    if directory is None:
        spec = find_spec("pipeline")
    else:
        spec = PathFinder.find_spec("pipeline", [directory])
    if spec is None or spec.origin is None:
        return
    path = Path(spec.origin)
    if spec.submodule_search_locations is not None:
        path = path.parent
    if (path / "core" / "version.py").is_file():
        return
    print(
        f"heturun: {path} hides heturun's own package `pipeline`; rename it, for example to my_{path.name}, "
        "and change the imports of it",
        file=sys.stderr,
    )
    raise SystemExit(2)
