"""Detect a user's own module `pipeline`, which hides heturun's library. It can therefore import nothing from there."""

from __future__ import annotations

import sys
from importlib.util import find_spec
from pathlib import Path


def exit_if_library_is_hidden() -> None:
    """Print one line and exit with status 2 if `import pipeline` would give something other than heturun's library."""
    spec = find_spec("pipeline")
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
