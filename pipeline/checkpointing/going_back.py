"""Keep the checkpoint that a warning advises going back to, and name it.

    DIR/step-00000100/keep-advised      spares the checkpoint from rotation
    OUTPUT_DIR/kept-checkpoint-100/     hard links to a Trainer's checkpoint-100, which transformers may remove

A directory keeps the first and the latest of these checkpoints: the loss may never have recovered from its first jump,
or that jump may have been harmless.
"""

import atexit
import os
import secrets
import shutil
from contextlib import suppress
from pathlib import Path

from pipeline.checkpointing.directory import ADVISED, checkpoints, find_latest
from pipeline.checkpointing.disk import Disk
from pipeline.cluster.world import World
from pipeline.core.io.file_status import exists, is_dir
from pipeline.core.log import get_logger
from pipeline.core.resume_rule import ADVICE, KEPT_FOR_ADVICE, LAST_SAVE, Save
from pipeline.errors import UserError, first_line

logger = get_logger(__name__)

KEPT_PREFIX = "kept-"
DISK_S = 5.0  # longest time that training waits for the disk


def advise_going_back(problem: str, directory: str | None, world: World) -> None:
    """Warn that the run may be spoilt, keep its newest checkpoint, and have the warning repeated at the end.

    Args:
        directory: --checkpoint; without it, the launcher knows where a Trainer or a loop has saved.
    """
    warning = f"warning: {problem}; if the loss has jumped too, check that replica's device and data"
    try:
        kept = Disk(DISK_S).call(lambda: _keep_newest(directory, world))
    except (OSError, UserError) as error:
        logger.warning(
            f"{warning}, and resume from an earlier checkpoint. heturun could not protect one from deletion: "
            f"{first_line(error)}"
        )
        return
    if kept is None:
        logger.warning(f"{warning}; there is no earlier checkpoint")
        return
    warning += f", and resume from {kept}, which will not be deleted"
    logger.warning(warning)
    if world.control is None:
        atexit.register(logger.warning, warning)
        return
    with suppress(ConnectionError):
        world.control.publish(ADVICE, warning)


def _keep_newest(directory: str | None, world: World) -> Path | None:
    newest = None
    if directory is not None:
        newest = find_latest(directory)
    elif world.control is not None:
        (text,) = world.control.peek([LAST_SAVE])
        newest = Path(Save.from_json(text).path) if text else None
    return None if newest is None else keep(newest)


def keep(checkpoint: Path) -> Path:
    """Spare a checkpoint from rotation, release another if too many are kept, and return the kept path."""
    if checkpoint.match("checkpoint-*"):
        return _keep_links(checkpoint)
    (checkpoint / ADVISED).touch()
    kept = [path for path in checkpoints(checkpoint.parent) if exists(path / ADVISED)]
    for released in _surplus(kept, but=checkpoint):
        (released / ADVISED).unlink(missing_ok=True)
    return checkpoint


def _keep_links(checkpoint: Path) -> Path:
    copy = checkpoint.with_name(KEPT_PREFIX + checkpoint.name)
    unfinished = checkpoint.with_name(f".{copy.name}.tmp-{secrets.token_hex(8)}")
    try:
        shutil.copytree(checkpoint, unfinished, copy_function=os.link)
        unfinished.rename(copy)
    except OSError:
        shutil.rmtree(unfinished, ignore_errors=True)
        if not is_dir(copy):  # otherwise another stage has warned too
            raise
    kept = sorted(checkpoint.parent.glob(f"{KEPT_PREFIX}checkpoint-*"), key=lambda path: (len(path.name), path.name))
    for released in _surplus(kept, but=copy):
        shutil.rmtree(released, ignore_errors=True)
    return copy


def _surplus(kept: list[Path], *, but: Path) -> list[Path]:
    """Return the kept checkpoints that are neither the first nor among the latest."""
    return [path for path in kept[1 : 1 - KEPT_FOR_ADVICE] if path != but]
