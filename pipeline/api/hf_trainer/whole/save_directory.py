"""A directory to which several ranks may save a model at once, while others load it."""

from __future__ import annotations

import fcntl
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

_SHARD = re.compile(r"(?P<stem>.+?)(?P<number>-\d{5}-of-\d{5})?\.(safetensors|bin)")
_CARD = "README.md"


@contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Let a host's ranks write to a directory in turn. The lock ends with its holder, also after a kill."""
    with ExitStack() as stack:
        with suppress(OSError):  # the write reports a bad path, and is safe on a file system without locks
            directory.mkdir(parents=True, exist_ok=True)
            descriptor = os.open(directory, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield


@contextmanager
def staging_for(directory: Path) -> Iterator[str]:
    """Yield a temporary directory, whose files then have the effect of a `save_pretrained` to `directory`."""
    with TemporaryDirectory(dir=directory, prefix=".saving-") as staging:
        with suppress(FileNotFoundError):
            shutil.copy2(directory / _CARD, staging)  # peft updates the model card that it finds
        yield staging
        _move_files(Path(staging), directory)


def _move_files(source: Path, target: Path) -> None:
    """Move all files, and remove the shards of an earlier save of the same weights, as transformers does."""
    names = {str(path.relative_to(source)) for path in source.rglob("*") if path.is_file()}
    for name in sorted(names):
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).replace(target / name)
    stems = {match["stem"] for match in map(_SHARD.fullmatch, names) if match}
    for path in target.iterdir():
        match = _SHARD.fullmatch(path.name)
        if match and match["number"] and match["stem"] in stems and path.name not in names:
            path.unlink(missing_ok=True)


def newest_file(directory: Path) -> tuple[int, str] | None:
    """Return the time and the name of the file by which another rank can tell whether it shares the directory."""
    with suppress(OSError):
        return max(((path.stat().st_mtime_ns, path.name) for path in directory.iterdir()), default=None)
    return None


def has_file(directory: Path, written_ns: int, name: str) -> bool:
    """Whether this host sees the `newest_file` of another, or a later version of it."""
    with suppress(OSError):
        return (directory / name).stat().st_mtime_ns >= written_ns
    return False


def has_weights_since(directory: Path, since: float) -> bool:
    """Whether a file of weights was written there after this time."""
    with suppress(OSError):
        return any(_SHARD.fullmatch(path.name) and path.stat().st_mtime >= since for path in directory.iterdir())
    return False
