"""Detect a user's module `pipeline` that hides heturun's library. This file thus imports nothing from the library."""

import os
import re
import sys
from contextlib import suppress
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path


def exit_if_library_is_hidden(directory: str | None = None, *, module: str = "") -> None:
    """Print one line and exit with status 2 if the program needs a `pipeline` other than heturun's library.

    Args:
        directory: search only this directory, which was added to `sys.path` after the library was imported.
        module: the module that is to be run, if any.
    """
    if directory is None:
        spec = find_spec("pipeline")
    else:
        spec = PathFinder.find_spec("pipeline", [directory])
    if spec is not None and spec.origin is not None:
        path = Path(spec.origin)
        if spec.submodule_search_locations is not None:
            path = path.parent
        if not (path / "core" / "version.py").is_file():
            _refuse(path, "hides")

    # Any package takes precedence over a folder without __init__.py. Under -m, the program is not known yet.
    if sys.path and (directory is not None or sys.argv[:1] != ["-m"]):
        folder = Path(directory or sys.path[0], "pipeline").absolute()
        if os.path.isdir(folder) and not (folder / "__init__.py").exists() and _is_imported(folder, module):
            _refuse(folder, "is hidden by")


def _is_imported(folder: Path, module: str) -> bool:
    """Return whether `module`, or a file of the surrounding project, imports from the user's `pipeline` directory."""
    sources = [f"import {module}"]
    for pattern in ("*.py", "*/*.py", "*/*/*.py"):
        for file in folder.parent.glob(pattern):
            if folder not in file.parents:
                with suppress(OSError):
                    sources.append(file.read_text(errors="replace"))
    names = re.findall(r"^\s*(?:(?:from|import) pipeline\.|from pipeline import[\s(]+)(\w+)", "\n".join(sources), re.M)
    return any((folder / f"{name}.py").is_file() or any((folder / name).glob("*.py")) for name in names)


def _refuse(path: Path, relation: str) -> None:
    print(
        f"heturun: {path} {relation} heturun's own package `pipeline`; "
        f"rename it, for example to my_{path.name}, and update the imports that refer to it",
        file=sys.stderr,
    )
    raise SystemExit(2)
