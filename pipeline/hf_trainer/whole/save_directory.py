"""A directory to which several ranks may save a model at once, while others load it."""

import fcntl
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from pipeline.core.io.atomic_write import scratch_path

_SHARD = re.compile(r"(?P<stem>.+?)(?P<number>-\d{5}-of-\d{5})?\.(safetensors|bin)")
_CARD = "README.md"


@contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Let a host's ranks write to a directory in turn. The lock is released when its holder ends, even by a kill."""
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
    with scratch_path(directory, "saving") as staging:
        staging.mkdir()
        with suppress(FileNotFoundError):
            shutil.copy2(directory / _CARD, staging)  # peft updates the model card that it finds
        yield str(staging)
        _move_files(staging, directory)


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


class SaveMark(NamedTuple):
    """Identifies one rank's save, so that another rank can check whether it sees the same directory."""

    directory_id: str
    newest_file: str
    written_ns: int


def mark_of(directory: Path, host: str) -> SaveMark | None:
    """Return the mark of the save that has just been made; None if it has left no file."""
    with suppress(OSError, ValueError):
        written_ns, name = max((path.stat().st_mtime_ns, path.name) for path in directory.iterdir())
        return SaveMark(_directory_id(directory, host), name, written_ns)
    return None


def sees_save(directory: Path, host: str, mark: SaveMark) -> bool:
    """Whether this host has the marked save's files. A newer file proves nothing: it may be this host's own."""
    with suppress(OSError):
        if _directory_id(directory, host) == mark.directory_id:
            return True
        return (directory / mark.newest_file).stat().st_mtime_ns == mark.written_ns
    return False


def _directory_id(directory: Path, host: str) -> str:
    status = directory.stat()
    return f"{host} {status.st_dev} {status.st_ino}"


def has_weights_since(directory: Path, since: float) -> bool:
    """Whether a file of weights was written to `directory` at or after the time `since`."""
    with suppress(OSError):
        return any(_SHARD.fullmatch(path.name) and path.stat().st_mtime >= since for path in directory.iterdir())
    return False
