"""A digest of the files that a command runs, by which the launcher notices an edit that breaks the program's start."""

import hashlib
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from heturun.launch.backends.launchers import PACKAGE_PARENT
from heturun.launch.process_plan import ProcessPlan
from pipeline.core.training_script import imported_files

SUFFIXES = (".py", ".sh", ".yml", ".yaml", ".toml")  # programs and their configs; not JSON, which a job may write
MAX_FILES = 100
OWN_PACKAGES = (Path(PACKAGE_PARENT, "heturun"), Path(PACKAGE_PARENT, "pipeline"))


def program_digest(plan: ProcessPlan) -> str:
    return files_digest(plan.command, Path(plan.directory))


def files_digest(command: Sequence[str], directory: Path) -> str:
    """Hash the files that a command names, and the modules next to them that they import."""
    paths = []
    for before, word in zip(("", *command), command, strict=False):
        if before == "-m":
            word = word.replace(".", "/") + ".py"
        name, _, _ = word.rpartition("=")[2].partition(":")  # as in --model=mine.py:net
        if name.endswith(SUFFIXES):
            paths.append(directory / name)

    digest = hashlib.sha256()
    seen: set[Path] = set()
    while paths and len(seen) < MAX_FILES:
        path = paths.pop(0)
        if path in seen or any(path.is_relative_to(package) for package in OWN_PACKAGES):
            continue
        seen.add(path)
        with suppress(OSError):  # the workers report a file that is missing
            digest.update(path.read_bytes())
            if path.suffix == ".py":
                paths += imported_files(path)
    return digest.hexdigest()[:8]
