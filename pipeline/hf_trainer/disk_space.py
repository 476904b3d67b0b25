"""Free disk space for a Trainer's next checkpoint, as `checkpointing/disk_space.py` does for `fit`'s checkpoints.

transformers applies `save_total_limit` only after a save. Without that limit, every checkpoint is kept on purpose.
"""

import shutil
from pathlib import Path

from transformers.trainer import TRAINER_STATE_NAME

from pipeline.checkpointing.directory import TRAINER_STATE_DIRECTORY, checkpoints
from pipeline.checkpointing.disk_space import count_to_delete, free_space, size_on_disk, warn_if_too_small
from pipeline.checkpointing.going_back import KEPT_PREFIX
from pipeline.checkpointing.selection import is_intact
from pipeline.core.log import get_logger
from pipeline.hf_trainer.resuming import is_complete, step_of

logger = get_logger(__name__)


def make_room(target: Path, *, limit: int | None, best: str | None) -> None:
    """Delete failed saves and then the oldest checkpoints, if the checkpoint `target` would not fit otherwise."""
    earlier = _earlier(target)
    complete = [path for path in earlier if is_complete(path)]
    needed_bytes = size_on_disk(complete[-1:]) - size_on_disk([target])
    if free_space(target.parent) >= needed_bytes:
        return
    for path in earlier:
        # A folder with only weights may be the user's.
        if path not in complete and (path / TRAINER_STATE_DIRECTORY).is_dir():
            shutil.rmtree(path, ignore_errors=True)
    if limit is None or limit <= 0:
        return

    while complete:  # keep the newest intact checkpoint
        newest = complete.pop()
        if all(is_intact(state) for state in checkpoints(newest / TRAINER_STATE_DIRECTORY)):
            break
    expendable = []
    for path in complete:
        is_best = best is not None and path.name == Path(best).name
        is_linked = path.with_name(KEPT_PREFIX + path.name).exists()  # deleting it would free nothing
        if not is_best and not is_linked:
            expendable.append(path)
    sizes = [size_on_disk([path]) for path in expendable]
    count = count_to_delete(sizes, needed_bytes - free_space(target.parent))
    for path in expendable[:count]:
        logger.info(f"deleting {path} to make room for {target.name}")
        (path / TRAINER_STATE_NAME).unlink()  # delete this first, so that nobody resumes half a checkpoint
        shutil.rmtree(path, ignore_errors=True)


def check_limit_fits(checkpoint: Path, *, limit: int | None) -> None:
    """Warn if the disk cannot hold `save_total_limit` checkpoints of this checkpoint's size."""
    if limit is None or limit <= 0:
        return
    directory = checkpoint.parent
    size_bytes = size_on_disk([checkpoint])
    room_bytes = free_space(directory) + size_bytes + size_on_disk(_earlier(checkpoint))
    warn_if_too_small(directory, room_bytes=room_bytes, size_bytes=size_bytes, keep=limit, option="save_total_limit")


def _earlier(checkpoint: Path) -> list[Path]:
    """Return the checkpoints of earlier steps in the same directory, oldest first."""
    paths = sorted(checkpoint.parent.glob("checkpoint-*"), key=step_of)
    return [path for path in paths if 0 < step_of(path) < step_of(checkpoint)]
