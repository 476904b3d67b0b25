"""The layout of a checkpoint directory: atomic publishing, finding the newest checkpoint, rotation and clean-up.

    DIR/step-00000100/                                one checkpoint
    DIR/step-00000100/keep                            spares the checkpoint from rotation
    DIR/step-00000100/keep-advised                    likewise, since a warning has named it (`going_back.py`)
    DIR/step-00000120/recovery                        marks a recovery checkpoint (`recovery.py`)
    DIR/damaged-step-00000150/                        set aside at a resume
    DIR/latest                                        "step-00000100"
    DIR/.step-00000200.tmp-5f0c91.p1.g2.9a01.../      being written by job 5f0c91, pipeline 1, generation 2
    DIR/.lock                                         the job that writes here (`lock.py`)

A checkpoint gets its name by one rename, after all its files have reached the disk; `latest` changes by another.
Unfinished files are removed once their writer is certainly gone: the writer belongs to another job, which no longer
holds the lock, or to a pipeline's earlier generation. Rotation removes only the same run's checkpoints, oldest first.

A checkpoint whose validation is outstanding is replaced by the next one of its step, which takes its name and number.
A recovery checkpoint is removed after the run's next checkpoint of either kind, and counts in no rotation.
"""

import errno
import os
import re
import secrets
import shutil
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

from pipeline.checkpointing.manifest import HEAD_BYTES, Manifest, ManifestHeader, from_text, head
from pipeline.core.io.atomic_write import atomic_replace, fsync_directory, write_bytes
from pipeline.core.io.file_status import exists, is_dir, is_file
from pipeline.errors import UserError

TRAINER_STATE_DIRECTORY = "heturun"  # subdirectory of a Trainer's checkpoint-N: weights and optimiser state
VALUES_FILE = "checkpoint.json"
POINTER = "latest"
SPARED = "keep"
ADVISED = "keep-advised"
RECOVERY = "recovery"
UNVALIDATED = "unvalidated"  # key in a checkpoint's values: its validation is outstanding
_NAME = re.compile(r"step-(\d+)(?:-(\d+))?")
_UNFINISHED = re.compile(r"\.(?:step-.*|latest|lock)\.tmp-(?:([0-9a-f]+)\.p(\d+)\.g(\d+)\.)?[0-9a-f]+")
_TAKEN = (errno.ENOTEMPTY, errno.EEXIST, errno.ENOTDIR)


class Writer(NamedTuple):
    """The identity of a writer: its job, pipeline and generation, and the run, which spans the jobs that resume it.

    `generations` are the newest known generations of all pipelines; older generations no longer write. With
    `keep_every` = N, every Nth checkpoint of a directory is spared from rotation; 0 spares none. The first step in
    `best` that has a checkpoint is spared too. With `is_recovery`, it writes a recovery checkpoint.

    These fields serve to make room on a full disk: whether the save `is_per_replica`, the number of `pipelines`, the
    name of the checkpoint that the job has `resumed`, and whether an earlier save found that the job `is_over_quota`.
    A job that has resumed a snapshot instead sets `snapshot_step`.
    """

    job: str
    run: str = ""
    pipeline: int = 0
    generation: int = 0
    generations: Mapping[int, int] = MappingProxyType({})
    keep_every: int = 0
    best: tuple[int, ...] = ()
    is_recovery: bool = False
    is_per_replica: bool = False
    pipelines: int = 1
    resumed: str = ""
    snapshot_step: int | None = None
    is_over_quota: bool = False

    @property
    def mark(self) -> str:
        """The tag in the names of this writer's unfinished files."""
        return f"{self.job}.p{self.pipeline}.g{self.generation}."


def temporary_writer() -> Writer:
    """Return a writer for a directory that has no other writer, for the duration of one checkpoint."""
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
    job = match[1]
    pipeline = int(match[2] or 0)
    generation = int(match[3] or 0)
    if pipeline == writer.pipeline:
        newest_generation = writer.generation
    else:
        newest_generation = writer.generations.get(pipeline, 0)
    return job != writer.job or generation < newest_generation


def sweep(directory: Path, writer: Writer) -> None:
    """Remove abandoned unfinished files, also from the per-replica directories."""
    for folder in (directory, *replica_folders(directory)):
        for path in folder.iterdir():
            if not is_abandoned(path.name, writer):
                continue
            if is_dir(path):
                shutil.rmtree(path, ignore_errors=True)
            else:
                path.unlink(missing_ok=True)


def begin(directory: Path, step: int, writer: Writer) -> Path:
    """Create and return a temporary directory for a new checkpoint."""
    directory.mkdir(parents=True, exist_ok=True)
    sweep(directory, writer)
    folder = directory / _unfinished_name(f"step-{step:08d}", writer)
    folder.mkdir()
    return folder.absolute()


def publish(folder: Path, directory: Path, step: int, writer: Writer, *, keep: int) -> str:
    """Rename a finished checkpoint into place, update `latest` and remove the run's oldest; return its name."""
    if writer.is_recovery:
        (folder / RECOVERY).touch()
    elif writer.keep_every and head_of(folder).number % writer.keep_every == 0:
        (folder / SPARED).touch()  # a file, so that later jobs without the option also spare the checkpoint
    replaced = find_replaced(directory, step, writer)
    fsync_directory(folder)
    name = _rename_into_place(folder, directory, step)
    fsync_directory(directory)
    if not _is_behind(directory, step, writer):
        _write_pointer(directory, name, writer)
    if replaced is not None:
        name = _replace(replaced[0], directory / name, writer)
    _remove_recoveries(directory, writer, but=name)
    if not writer.is_recovery:
        _rotate(directory, writer, keep=keep, but=name)
    return name


def check_can_publish(directory: Path, option: str) -> None:
    """Raise `UserError` if the directory's file system lacks an operation of `publish`. Any ranks may call it at once.

    A directory that is full or cannot be written passes, since that shows nothing of its file system.
    """
    trial = directory / f".trial-{secrets.token_hex(8)}"
    operation = ""
    try:
        (trial / "unfinished").mkdir(parents=True)
        for name in ("unfinished/file", "old", "new"):
            (trial / name).touch()
        operation = "rename a directory"
        os.rename(trial / "unfinished", trial / "finished")
        operation = "replace a file by renaming another"
        os.replace(trial / "new", trial / "old")
        operation = "flush a directory"
        fsync_directory(trial)
    except OSError as error:
        if operation and error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise UserError(
                f"{option} {directory}: checkpoints cannot be saved there, since the file system cannot {operation} "
                f"({error.strerror}); use a directory on a local disk or a network file system, and copy the "
                "checkpoints afterwards"
            ) from None
    finally:
        shutil.rmtree(trial, ignore_errors=True)


def find_replaced(directory: Path, step: int, writer: Writer) -> tuple[Path, Manifest] | None:
    """Return the unvalidated checkpoint that a save of this step replaces, and its manifest."""
    for name, header in list(_heads(directory).items())[-1:]:
        newest = directory / name
        is_resumed = newest.name == writer.resumed or step == writer.snapshot_step
        has_same_weights = header.job == writer.job or is_resumed  # false after a roll-back
        if header.step == step and has_same_weights and run_of(newest) == writer.run and not writer.is_recovery:
            with suppress(ValueError):  # a damaged checkpoint stays
                manifest = from_text((newest / VALUES_FILE).read_bytes())
                if manifest.values.get(UNVALIDATED):
                    return newest, manifest
    return None


def _replace(old: Path, new: Path, writer: Writer) -> str:
    """Give a published checkpoint the name and the marks of `old`, so that one of the two is complete at any time."""
    for mark in (SPARED, ADVISED):
        if exists(old / mark):
            (new / mark).touch()
    is_latest = _read_pointer(new.parent) == new
    remove(old, writer)
    os.rename(new, old)
    fsync_directory(old.parent)
    if is_latest:
        _write_pointer(old.parent, old.name, writer)
    return old.name


def find_latest(directory: str | Path) -> Path | None:
    """Return the newest complete checkpoint in a directory, or None; a checkpoint itself is returned as it is."""
    directory = Path(directory)
    if is_file(directory / VALUES_FILE):
        return directory
    latest = _read_pointer(directory)
    if latest is not None:
        return latest
    complete = checkpoints(directory)
    return complete[-1] if complete else None


def checkpoints(directory: Path) -> list[Path]:
    """Return the complete checkpoints in a directory in the order of writing; format 1 checkpoints sort by step."""
    return [directory / name for name in _heads(directory)]


def _heads(directory: Path) -> dict[str, ManifestHeader]:
    """Return the names of `checkpoints`, with their headers."""
    if not is_dir(directory):
        return {}
    entries = []
    for name in os.listdir(directory):
        if match := _NAME.fullmatch(name):
            with suppress(FileNotFoundError, NotADirectoryError):  # incomplete, or being removed
                header = _head(f"{directory}/{name}/{VALUES_FILE}")
                entries.append((header.number, int(match[1]), int(match[2] or 1), name, header))
    return {name: header for *_, name, header in sorted(entries)}


def _head(file: str) -> ManifestHeader:
    status = os.stat(file)
    try:
        return _read_head(file, (status.st_ino, status.st_size, status.st_ctime_ns))
    except OSError:  # unreadable: it belongs to no run
        return head(b"")


@lru_cache(maxsize=1 << 14)  # each save lists the directory several times, which may keep thousands of checkpoints
def _read_head(file: str, version: tuple[int, ...]) -> ManifestHeader:
    with open(file, "rb") as opened:
        return head(opened.read(HEAD_BYTES))


def find_step(directory: Path, step: int) -> Path | None:
    """Return the checkpoint of this step that was written last, or None. Recovery checkpoints do not count."""
    for name, header in reversed(_heads(directory).items()):
        if header.step == step and not is_recovery(directory / name):
            return directory / name
    return None


def newest_first(directory: Path) -> list[Path]:
    """Return the checkpoints to try at a resume, damaged ones too: the target of `latest`, then newest first.

    A checkpoint whose manifest has no sequence number comes early if its step is later than the others' steps.
    """
    step_of = {}
    for path in directory.iterdir():
        match = _NAME.fullmatch(path.name)
        if match:
            step_of[path] = int(match[1])
    numbered = [path for path in reversed(checkpoints(directory)) if head_of(path).number]
    unnumbered = [path for path in step_of if path not in numbered and is_dir(path)]
    unnumbered.sort(reverse=True)
    possibly_newer = [path for path in unnumbered if not numbered or step_of[path] >= step_of[numbered[0]]]

    candidates = [*possibly_newer, *numbered, *unnumbered]
    latest = _read_pointer(directory)
    if latest is not None:
        candidates.insert(0, latest)
    return list(dict.fromkeys(candidates))  # each checkpoint at its first position


def set_aside(checkpoint: Path, why: str = "damaged") -> Path:
    """Put `why` before a checkpoint's name, so that no run resumes or removes it; return its new path."""
    name = f"{why}-{checkpoint.name}"
    target = checkpoint.with_name(name)
    copy = 1
    while exists(target):
        copy += 1
        target = checkpoint.with_name(f"{name}.{copy}")
    return checkpoint.rename(target)


def head_of(checkpoint: Path) -> ManifestHeader:
    """Read a checkpoint's run, job, number and step, without its values."""
    try:
        return _head(f"{checkpoint}/{VALUES_FILE}")
    except OSError:  # being removed, or unreadable: it belongs to no run
        return head(b"")


def run_of(checkpoint: Path) -> str:
    """Return the id of the run that wrote a checkpoint, or "" if it is unknown."""
    return head_of(checkpoint).run


def is_recovery(checkpoint: Path) -> bool:
    return exists(checkpoint / RECOVERY)


def replica_folder(directory: Path, pipeline: int | str) -> Path:
    """Return the directory of a pipeline's per-replica checkpoints."""
    return directory / f"replica-{pipeline}"


def replica_folders(directory: Path) -> list[Path]:
    """Return the per-replica directories of all pipelines that have one."""
    return sorted(directory.glob(replica_folder(Path(), "*").name))


def has_checkpoint_of(directory: Path, job: str) -> bool:
    return any(header.job == job for header in _heads(directory).values())


def find_shared_checkpoint(per_replica: Path) -> Path | None:
    """Return the shared checkpoint of the sync point at which a per-replica one was written, if any."""
    header = head_of(per_replica)._replace(number=0)
    for path in sorted(per_replica.parent.parent.glob(f"step-{header.step:08d}*")):
        if head_of(path)._replace(number=0) == header:
            return path
    return None


def find_replica_checkpoint(checkpoint: Path, pipeline: int | str) -> Path | None:
    """Return the per-replica checkpoint that `pipeline` wrote at the same sync point as `checkpoint`, if any."""
    shared_header = head_of(checkpoint)._replace(number=0)  # every directory numbers its own checkpoints
    for path in checkpoints(replica_folder(checkpoint.parent, pipeline)):
        if head_of(path)._replace(number=0) == shared_header:
            return path
    return None


def find_replica_checkpoints(checkpoint: Path) -> list[Path]:
    """Return the per-replica checkpoints that all pipelines wrote at the same sync point as `checkpoint`."""
    paths = []
    for directory in replica_folders(checkpoint.parent):
        pipeline = directory.name.partition("-")[2]
        path = find_replica_checkpoint(checkpoint, pipeline)
        if path is not None:
            paths.append(path)
    return paths


def unfinished_replica_checkpoints(directory: Path, step: int, writer: Writer) -> list[Path]:
    """Return the per-replica checkpoints of this step that live pipelines are still writing."""
    pattern = f"{replica_folder(Path(), '*').name}/.step-{step:08d}.tmp-*"
    return [path for path in directory.glob(pattern) if not is_abandoned(path.name, writer)]


def next_number(directory: Path, writer: Writer | None = None) -> int:
    """Return the sequence number of `writer`'s next checkpoint; without a writer, the lowest that it can have."""
    last_number = max((header.number for header in _heads(directory).values()), default=0)
    if writer is not None and writer.is_recovery and writer.keep_every:
        return last_number + writer.keep_every  # a whole cycle, so that `keep_every` spares the same checkpoints
    return last_number + 1


def rotating_checkpoints(directory: Path, writer: Writer) -> list[Path]:
    """Return the run's checkpoints that rotation will remove in time, oldest first: not the best or spared ones."""
    best = None
    for step in writer.best:
        best = find_step(directory, step)
        if best is not None:
            break
    unmarked = [directory / name for name in _of_run(directory, writer) if not _has(directory, name, SPARED)]
    return [path for path in unmarked if path != best and not _is_spared(path)]


def _of_run(directory: Path, writer: Writer) -> list[str]:
    return [name for name, header in _heads(directory).items() if header.run == writer.run]


def _has(directory: Path, checkpoint: str, mark: str) -> bool:
    """Return whether a checkpoint certainly has a mark; this is several times faster than a `Path`."""
    return os.access(f"{directory}/{checkpoint}/{mark}", os.F_OK)


def remove(checkpoint: Path, writer: Writer) -> None:
    """Remove a checkpoint, so that nobody reads half of it."""
    unfinished = checkpoint.with_name(_unfinished_name(checkpoint.name, writer))
    try:
        os.rename(checkpoint, unfinished)
    except FileNotFoundError:  # another pipeline has made room
        return
    shutil.rmtree(unfinished, ignore_errors=True)


def _unfinished_name(name: str, writer: Writer) -> str:
    return f".{name}.tmp-{writer.mark}{secrets.token_hex(8)}"


def _rename_into_place(folder: Path, directory: Path, step: int) -> str:
    """Rename a checkpoint into place; a step that is written again after a resume gets a suffix."""
    name = f"step-{step:08d}"
    copy = 1
    while True:
        try:
            if not exists(directory / name):  # renaming would replace an empty directory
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
        name = (directory / POINTER).read_text(encoding="utf-8").strip()
    except OSError, UnicodeDecodeError:
        return None  # a missing or damaged pointer: the caller lists the directory
    checkpoint = directory / name
    if _NAME.fullmatch(checkpoint.name) and is_file(checkpoint / VALUES_FILE):
        return checkpoint
    return None


def _is_behind(directory: Path, step: int, writer: Writer) -> bool:
    """Return whether the job has published a later step, as when this writer was stalled in a checkpoint."""
    latest = _read_pointer(directory)
    if latest is None:
        return False
    header = head_of(latest)
    return header.job == writer.job and header.step > step


def _write_pointer(directory: Path, name: str, writer: Writer) -> None:
    with atomic_replace(f"checkpoint {directory}", directory / POINTER, mark=writer.mark) as unfinished:
        write_bytes(unfinished, f"{name}\n".encode())


def _remove_recoveries(directory: Path, writer: Writer, *, but: str) -> None:
    """Remove the run's recovery checkpoints, except the spared ones, the one named `but`, and the latest."""
    latest = _read_pointer(directory)  # not `but`, if this writer was stalled
    for old in [directory / name for name in _of_run(directory, writer) if _has(directory, name, RECOVERY)]:
        if old.name != but and old != latest and not _is_marked(old):
            remove(old, writer)


def _rotate(directory: Path, writer: Writer, *, keep: int, but: str) -> None:
    """Remove the run's checkpoints, except the newest `keep`, the best, the spared ones and the one named `but`."""
    rotating = rotating_checkpoints(directory, writer)
    if not rotating:
        return
    counted = [name for name in _of_run(directory, writer) if not _has(directory, name, RECOVERY)]
    surplus = set(counted[:-keep]) - {but}
    for old in rotating:
        if old.name in surplus:
            remove(old, writer)


def _is_spared(checkpoint: Path) -> bool:
    """Return whether a checkpoint is marked to be kept, or is the per-replica part of a marked checkpoint."""
    is_per_replica = checkpoint.parent.match(replica_folder(Path(), "*").name)
    if _is_marked(checkpoint) or not is_per_replica:
        return _is_marked(checkpoint)
    shared = find_shared_checkpoint(checkpoint)
    return shared is not None and _is_marked(shared)


def _is_marked(checkpoint: Path) -> bool:
    return exists(checkpoint / SPARED) or exists(checkpoint / ADVISED)
