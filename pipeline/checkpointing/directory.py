"""The layout of a checkpoint directory: atomic publishing, finding the newest checkpoint, rotation and clean-up.

    DIR/step-00000100/                                one checkpoint
    DIR/step-00000100/keep                            spares it from rotation
    DIR/damaged-step-00000150/                        set aside at a resume
    DIR/latest                                        "step-00000100"
    DIR/.step-00000200.tmp-5f0c91.p1.g2.9a01.../      being written by job 5f0c91, pipeline 1, generation 2
    DIR/.lock                                         the job that writes here (`lock.py`)

A checkpoint gets its name by one rename, after all its files have reached the disk; `latest` changes by another.
Unfinished files are removed once their writer is certainly gone: it is of another job, which no longer holds the lock,
or of an earlier generation of a pipeline. Rotation removes only the same run's checkpoints, oldest first.
"""

from __future__ import annotations

import errno
import os
import re
import secrets
import shutil
from collections.abc import Mapping
from itertools import count
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

from pipeline.checkpointing.manifest import HEAD_BYTES, ManifestHeader, head
from pipeline.core.io.atomic_write import atomic_replace, fsync_directory, write_bytes

VALUES_FILE = "checkpoint.json"
POINTER = "latest"
SPARED = "keep"
_NAME = re.compile(r"step-(\d+)(?:-(\d+))?")
_UNFINISHED = re.compile(r"\.(?:step-.*|latest|lock)\.tmp-(?:([0-9a-f]+)\.p(\d+)\.g(\d+)\.)?[0-9a-f]+")
_TAKEN = (errno.ENOTEMPTY, errno.EEXIST, errno.ENOTDIR)


class Writer(NamedTuple):
    """The identity of a writer: its job, pipeline and generation, and the run, which spans the jobs that resume it.

    `generations` are the newest known generations of all pipelines; older ones no longer write. `keep_every` makes it
    spare every Nth checkpoint of a directory from rotation; 0 for none. Of the steps in `best`, it spares the first
    that has a checkpoint.
    """

    job: str
    run: str = ""
    pipeline: int = 0
    generation: int = 0
    generations: Mapping[int, int] = MappingProxyType({})
    keep_every: int = 0
    best: tuple[int, ...] = ()

    @property
    def mark(self) -> str:
        """The tag in the names of this writer's unfinished files."""
        return f"{self.job}.p{self.pipeline}.g{self.generation}."


def temporary_writer() -> Writer:
    """Return a writer for a directory that has no other, for the duration of one checkpoint."""
    return Writer(secrets.token_hex(8))


def is_abandoned(name: str, writer: Writer) -> bool:
    """Return whether `name` is an unfinished file whose writer is gone, as far as `writer` knows.

    >>> mine = Writer("5f", pipeline=0, generation=1, generations={0: 1, 1: 3})
    >>> [is_abandoned(f".step-00000009.tmp-{mark}9a", mine) for mark in ("", "77.p1.g0.", "5f.p1.g3.", "5f.p1.g2.")]
    [True, True, False, True]
    """
    match = _UNFINISHED.fullmatch(name)
    if match is None:
        return False
    job, pipeline, generation = match[1], int(match[2] or 0), int(match[3] or 0)
    newest = writer.generation if pipeline == writer.pipeline else writer.generations.get(pipeline, 0)
    return job != writer.job or generation < newest


def sweep(directory: Path, writer: Writer) -> None:
    """Remove abandoned unfinished files, also from the per-replica directories."""
    for folder in (directory, *directory.glob(replica_folder(Path(), "*").name)):
        for left in folder.iterdir():
            if is_abandoned(left.name, writer):
                shutil.rmtree(left, ignore_errors=True) if left.is_dir() else left.unlink(missing_ok=True)


def begin(directory: Path, step: int, writer: Writer) -> Path:
    """Create and return a temporary directory for a new checkpoint."""
    directory.mkdir(parents=True, exist_ok=True)
    sweep(directory, writer)
    folder = directory / _unfinished_name(f"step-{step:08d}", writer)
    folder.mkdir()
    return folder.absolute()


def publish(folder: Path, directory: Path, step: int, writer: Writer, *, keep: int) -> str:
    """Rename a finished checkpoint into place, update `latest` and remove the run's oldest; return its name."""
    if writer.keep_every and head_of(folder).number % writer.keep_every == 0:
        (folder / SPARED).touch()  # a file, so that it also holds for later jobs without the option
    fsync_directory(folder)
    name = _rename_into_place(folder, directory, step)
    fsync_directory(directory)
    if not _is_behind(directory, step, writer):
        _write_pointer(directory, name, writer)
    _rotate(directory, writer, keep=keep, but=name)
    return name


def find_latest(directory: str | Path) -> Path | None:
    """Return the newest complete checkpoint in a directory, or None; a checkpoint itself is returned as it is."""
    directory = Path(directory)
    if (directory / VALUES_FILE).is_file():
        return directory
    found = _read_pointer(directory)
    if found is not None:
        return found
    complete = checkpoints(directory)
    return complete[-1] if complete else None


def checkpoints(directory: Path) -> list[Path]:
    """Return the complete checkpoints in a directory in the order of writing; those of format 1 by step."""
    found = []
    for path in directory.iterdir() if directory.is_dir() else ():
        match = _NAME.fullmatch(path.name)
        if match and (path / VALUES_FILE).is_file():
            found.append((head_of(path).number, int(match[1]), int(match[2] or 1), path))
    return [path for *_, path in sorted(found)]


def find_step(directory: Path, step: int) -> Path | None:
    """Return the checkpoint of this step that was written last, or None."""
    return next((path for path in reversed(checkpoints(directory)) if head_of(path).step == step), None)


def newest_first(directory: Path) -> list[Path]:
    """Return the checkpoints to try at a resume, damaged ones too: that of `latest`, then by the order of writing.

    One whose manifest does not tell when it was written comes early if its step is later than those of the others.
    """
    named = {path: int(match[1]) for path in directory.iterdir() if (match := _NAME.fullmatch(path.name))}
    written = [path for path in reversed(checkpoints(directory)) if head_of(path).number]
    others = sorted((path for path in named if path not in written and path.is_dir()), reverse=True)
    later = [path for path in others if not written or named[path] >= named[written[0]]]
    pointed = _read_pointer(directory)
    return list(dict.fromkeys([*([] if pointed is None else [pointed]), *later, *written, *others]))


def set_aside(checkpoint: Path) -> Path:
    """Rename a damaged checkpoint, so that no run resumes or removes it; return its new path."""
    names = (f"damaged-{checkpoint.name}" + f".{copy}" * (copy > 1) for copy in count(1))
    return checkpoint.rename(next(path for path in map(checkpoint.with_name, names) if not path.exists()))


def head_of(checkpoint: Path) -> ManifestHeader:
    """Read a checkpoint's run, job, number and step, without its values."""
    try:
        with open(checkpoint / VALUES_FILE, "rb") as file:
            return head(file.read(HEAD_BYTES))
    except OSError:  # being removed, or unreadable: it belongs to no run
        return head(b"")


def run_of(checkpoint: Path) -> str:
    """Return the id of the run that wrote a checkpoint, or "" if it is unknown."""
    return head_of(checkpoint).run


def replica_folder(directory: Path, pipeline: int | str) -> Path:
    """Return the directory of a pipeline's per-replica checkpoints."""
    return directory / f"replica-{pipeline}"


def find_replica_checkpoint(checkpoint: Path, pipeline: int | str) -> Path | None:
    """Return the per-replica checkpoint that `pipeline` wrote at the same sync point as `checkpoint`, if any."""
    shared = head_of(checkpoint)._replace(number=0)
    candidates = checkpoints(replica_folder(checkpoint.parent, pipeline))
    return next((path for path in candidates if head_of(path)._replace(number=0) == shared), None)


def find_replica_checkpoints(checkpoint: Path) -> list[Path]:
    """Return the per-replica checkpoints that all pipelines wrote at the same sync point as `checkpoint`."""
    directories = sorted(checkpoint.parent.glob(replica_folder(Path(), "*").name))
    found = (find_replica_checkpoint(checkpoint, directory.name.partition("-")[2]) for directory in directories)
    return [path for path in found if path is not None]


def unfinished_replica_checkpoints(directory: Path, step: int, writer: Writer) -> list[Path]:
    """Return the per-replica checkpoints of this step that live pipelines are still writing."""
    pattern = f"{replica_folder(Path(), '*').name}/.step-{step:08d}.tmp-*"
    return [path for path in directory.glob(pattern) if not is_abandoned(path.name, writer)]


def next_number(directory: Path) -> int:
    """Return the sequence number of the next checkpoint."""
    return 1 + max((head_of(path).number for path in checkpoints(directory)), default=0)


def _unfinished_name(name: str, writer: Writer) -> str:
    return f".{name}.tmp-{writer.mark}{secrets.token_hex(8)}"


def _rename_into_place(folder: Path, directory: Path, step: int) -> str:
    """Rename a checkpoint into place; a step that is written again after a resume gets a suffix."""
    name, copy = f"step-{step:08d}", 1
    while True:
        try:
            if not (directory / name).exists():  # renaming would replace an empty directory
                os.rename(folder, directory / name)
                return name
        except OSError as error:
            if error.errno not in _TAKEN:  # taken by another writer meanwhile
                raise
        copy += 1
        name = f"step-{step:08d}-{copy}"


def _read_pointer(directory: Path) -> Path | None:
    """Return the checkpoint that `latest` names, if it exists."""
    try:
        pointed = directory / (directory / POINTER).read_text(encoding="utf-8").strip()
    except (OSError, UnicodeDecodeError):
        return None  # a missing or damaged pointer: the caller lists the directory
    return pointed if _NAME.fullmatch(pointed.name) and (pointed / VALUES_FILE).is_file() else None


def _is_behind(directory: Path, step: int, writer: Writer) -> bool:
    """Return whether the job has published a later step, as when this writer was stalled in a checkpoint."""
    pointed = _read_pointer(directory)
    newest = None if pointed is None else head_of(pointed)
    return newest is not None and newest.job == writer.job and newest.step > step


def _write_pointer(directory: Path, name: str, writer: Writer) -> None:
    with atomic_replace(f"checkpoint {directory}", directory / POINTER, mark=writer.mark) as unfinished:
        write_bytes(unfinished, f"{name}\n".encode())


def _rotate(directory: Path, writer: Writer, *, keep: int, but: str) -> None:
    same_run = [path for path in checkpoints(directory) if run_of(path) == writer.run]
    best = next(filter(None, (find_step(directory, step) for step in writer.best)), None)
    for old in same_run[:-keep]:
        if old.name != but and old != best and not _is_spared(old):
            unfinished = directory / _unfinished_name(old.name, writer)
            os.rename(old, unfinished)  # so that nobody reads half a checkpoint
            shutil.rmtree(unfinished, ignore_errors=True)


def _is_spared(checkpoint: Path) -> bool:
    """Return whether a checkpoint is marked to be kept, or is the per-replica part of one that is."""
    if not checkpoint.parent.match(replica_folder(Path(), "*").name):
        return (checkpoint / SPARED).exists()
    own = head_of(checkpoint)._replace(number=0)
    marks = checkpoint.parent.parent.glob(f"step-{own.step:08d}*/{SPARED}")
    return (checkpoint / SPARED).exists() or any(head_of(mark.parent)._replace(number=0) == own for mark in marks)
