"""Choose the checkpoint that --resume continues from, so that repeating a command never loses progress.

    --checkpoint NEW --resume                the newest intact checkpoint in NEW, if there is any
    --checkpoint NEW --resume OLD            the same, if NEW has the continuation of OLD; else OLD
    --checkpoint NEW --resume NEW/step-N     a roll-back; the newest intact checkpoint if this command has written it

Nothing is changed here. The job sets damaged checkpoints aside once it holds the lock (`store.py`).
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from pipeline.checkpointing.directory import (
    VALUES_FILE,
    find_latest,
    find_replica_checkpoints,
    newest_first,
)
from pipeline.checkpointing.manifest import Manifest, NewerFormat, from_text
from pipeline.cluster.snapshots.store import local_snapshot
from pipeline.core.io.atomic_write import file_checksum
from pipeline.core.io.file_status import is_file
from pipeline.core.options.default import Default
from pipeline.core.startup import report_progress
from pipeline.errors import UserError
from pipeline.settings import Settings

# A roll-back in which one of these options differs is another attempt, and not a requeued job.
ATTEMPT_OPTIONS = ("learning_rate", "lr_schedule", "momentum", "weight_decay", "clip_grad_norm", "amp", "sync")


class Selection(NamedTuple):
    """Where a run resumes.

    Attributes:
        path: a checkpoint, or a directory that stands for its newest checkpoint; None for a new run.
        damaged: the checkpoints to set aside.
        warnings: why `path` is not what the options name.
    """

    path: str | None
    damaged: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()


def select_checkpoint(settings: Settings) -> Selection:
    """Return where a run with these settings resumes.

    Raises:
        UserError: the run must continue in the --checkpoint directory, and all checkpoints there are damaged; or a
            directory cannot be read.
    """
    try:
        return _select(settings)
    except OSError as error:
        raise UserError(
            f"--resume: {error.filename or settings.resume_directory} cannot be read ({error.strerror}); "
            "make it readable, or resume another directory"
        ) from None


def _select(settings: Settings) -> Selection:
    resume_dir = settings.resume_directory
    checkpoint_dir = settings.checkpoint
    if resume_dir is None or checkpoint_dir is None or settings.evaluate or local_snapshot(resume_dir):
        return Selection(resume_dir)
    if find_latest(checkpoint_dir) is None:
        return Selection(settings.resume or None)
    if not settings.resume:
        return _newest_intact(Path(checkpoint_dir))
    if not _has_continuation(Path(checkpoint_dir), Path(resume_dir), settings):
        return Selection(resume_dir)
    selection = _newest_intact(Path(checkpoint_dir))
    warning = (
        f"--checkpoint {checkpoint_dir} already contains a continuation of --resume {resume_dir}, so this run resumes "
        f"from {selection.path}; to start from the older checkpoint, use another --checkpoint directory"
    )
    return selection._replace(warnings=(*selection.warnings, warning))


def _has_continuation(own: Path, given: Path, settings: Settings) -> bool:
    """Return whether the newest checkpoint in `own` holds progress that resuming from `given` would lose."""
    start_path = find_latest(given)
    if given.resolve() == own.resolve():
        return False
    latest = find_latest(own)
    if start_path is not None and latest is not None and start_path.resolve() == latest.resolve():
        return False
    readable_manifests = filter(None, map(_manifest, newest_first(own)))
    newest = next(readable_manifests, None)
    if newest is None:
        return False

    is_repeated_command = _was_resumed_from(newest, given)
    start = None if start_path is None else _manifest(start_path)
    if given.resolve().parent == own.resolve():  # a roll-back
        return is_repeated_command and _same_attempt(newest.values["settings"], settings)
    if start is None or not start.run:  # `given` is gone or damaged, or from a release that had no run ids
        return is_repeated_command
    if start.run != newest.run:
        return False
    if newest.step > start.step:
        return True
    return is_repeated_command and not _was_resumed_from(start, own)


def _was_resumed_from(manifest: Manifest, path: Path) -> bool:
    return bool(manifest.resumed_from) and Path(manifest.resumed_from).resolve() == path.resolve()


def _same_attempt(stored: Mapping[str, Any], settings: Settings) -> bool:
    """Return whether each of `ATTEMPT_OPTIONS` that the user has given has its stored value, as has the codec."""
    if settings.takes_codecs and settings.compressor != stored.get("compressor"):  # also if --compressor is left out
        return False
    for name in ATTEMPT_OPTIONS:
        value = getattr(settings, name)
        is_given = value is not None and not isinstance(value, Default)
        if is_given and value != stored.get(name):
            return False
    return True


def _manifest(checkpoint: Path) -> Manifest | None:
    try:
        return from_text((checkpoint / VALUES_FILE).read_bytes())
    except OSError, ValueError:  # `find_damage` or loading reports the error
        return None


def _newest_intact(directory: Path) -> Selection:
    if is_file(directory / VALUES_FILE):
        return Selection(str(directory))
    damaged: dict[Path, str] = {}
    for checkpoint in newest_first(directory):
        damage = find_damage(checkpoint)
        if damage is None:
            break
        damaged[checkpoint] = damage
    else:
        newest, damage = next(iter(damaged.items()))
        raise UserError(
            f"checkpoint {newest}: {damage}, and that directory has no other intact checkpoint; "
            "restore one from a backup, or use another --checkpoint directory"
        )
    warnings = [f"checkpoint {path}: {reason}; falling back to {checkpoint.name}" for path, reason in damaged.items()]
    for replica in find_replica_checkpoints(checkpoint):
        damage = find_damage(replica)
        if damage is not None:
            damaged[replica] = damage
            warnings.append(f"checkpoint {replica}: {damage}; that replica resumes from the averaged weights")
    return Selection(str(checkpoint), tuple(map(str, damaged)), tuple(warnings))


def find_damage(checkpoint: Path) -> str | None:
    """Return which file of a checkpoint is missing or fails its checksum, or None.

    A read error or a newer format is not damage: the checkpoint may be good, and loading it reports the cause.
    """
    try:
        return _read_damage(checkpoint)
    except OSError, NewerFormat:
        return None


def is_intact(checkpoint: Path) -> bool:
    """Return whether all files of a checkpoint can be read, and match their checksums."""
    try:
        return _read_damage(checkpoint) is None
    except OSError, NewerFormat:
        return False


def _read_damage(checkpoint: Path) -> str | None:
    name = VALUES_FILE  # the file that is being read
    try:
        manifest = from_text((checkpoint / VALUES_FILE).read_bytes())
        for name, expected in manifest.files.items():
            report_progress()
            if file_checksum(checkpoint / name) != expected:
                return f"{name} is damaged"
    except FileNotFoundError:
        return f"{name} is missing"
    except NewerFormat:
        raise
    except ValueError:
        return f"{name} is damaged"
    return None
