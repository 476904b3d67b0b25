"""Keep a restart from going back beyond the job's last checkpoint, as when its disk is not mounted yet.

The workers report each checkpoint that they write or resume, and the launcher hands the last report to later starts.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from pipeline.checkpointing.directory import TRAINER_STATE_DIRECTORY, VALUES_FILE, head_of, run_of
from pipeline.cluster.exit_handler import control_channel
from pipeline.cluster.launcher_client import (
    EMERGENCY_SAVE,
    EXPORTING,
    FIRST_STEP,
    OWN_LOOP,
    RECOVERY_IN_OUT,
    VALIDATES,
    LauncherClient,
)
from pipeline.cluster.world import World
from pipeline.core.attempt import current_attempt
from pipeline.core.io.file_status import is_file
from pipeline.core.resume_rule import LAST_SAVE, RESTART_VARIABLE, SHARED_DIRECTORY, Save
from pipeline.errors import UserError

_has_trained: list[bool] = []  # not empty once this process has made a step, and so no longer counts as starting


def report_first_step(world: World) -> None:
    """Tell the launcher, once, that this process has completed its start-up."""
    if not _has_trained:
        _has_trained.append(True)
        _publish(world, FIRST_STEP, "")


def report_resumed_validation(world: World) -> None:
    """Tell the launcher that this process has resumed, and now validates; an error from here on is the script's own."""
    _publish(world, VALIDATES, "")


def report_step(world: World, step: int) -> None:
    """Tell the launcher, from a last stage, which step is done; the launcher counts the steps that a resume repeats."""
    if world.is_last_stage and isinstance(world.control, LauncherClient):
        world.control.report_step(step)


def report_own_loop(world: World) -> None:
    """Tell the launcher that only the program knows whether steps remain."""
    _publish(world, OWN_LOOP, "")


def report_save(world: World, save: Save) -> None:
    """Tell the launcher of a checkpoint that the job has written, or resumes."""
    path = Path(save.path)
    is_part_of_a_trainers = path.parent.name == TRAINER_STATE_DIRECTORY and path.parent.parent.match("checkpoint-*")
    if not is_part_of_a_trainers:  # the Trainer reports its whole checkpoint itself
        _publish(world, LAST_SAVE, save.to_json())


def report_emergency_save(world: World, allowed_s: float) -> None:
    """Ask the launcher not to end the job while this pipeline may still be saving."""
    _publish(world, EMERGENCY_SAVE, str(allowed_s))


def report_recovery(world: World, advice: str) -> None:
    """Tell the launcher where the recovery checkpoint of a run without --checkpoint is, and how to resume it."""
    _publish(world, RECOVERY_IN_OUT, advice)


@contextmanager
def limited_export(allowed_s: float) -> Iterator[None]:
    """Have the launcher end the job if the body takes longer. No other rank waits for an export, or would notice."""

    def publish(value: str) -> None:
        with suppress(OSError, EOFError):  # a job that has lost its launcher still saves
            if (control := control_channel()) is not None:
                control.publish(EXPORTING, value)

    publish(str(allowed_s))
    try:
        yield
    finally:
        publish("")


def report_resume(world: World, folder: str) -> None:
    """Tell the launcher which checkpoint the job resumes."""
    header = head_of(Path(folder))
    report_save(world, Save(folder, header.step, header.run, is_resumed=True))


def _publish(world: World, key: str, value: str) -> None:
    if world.control is not None:
        with suppress(ConnectionError):  # a job that has lost its launcher still saves
            world.control.publish(key, value)


def last_save_before_start(world: World) -> Save | None:
    """Return the job's last checkpoint, if this process is part of a restart and has not trained yet."""
    attempt = current_attempt(os.environ)
    is_relaunch = attempt is not None and attempt.is_relaunch
    is_restart = is_relaunch or RESTART_VARIABLE in os.environ or world.incarnation > 0
    if world.control is None or not is_restart or _has_trained:
        return None
    (text,) = world.control.peek([LAST_SAVE])
    return Save.from_json(text) if text else None


def check_on_sharing_host(world: World) -> None:
    """Raise `UserError` if this host has shared the job's directory, and does not see the last checkpoint now.

    Even a pipeline that copies a live replica must see that checkpoint, since the pipeline may write the next one.
    """
    save = last_save_before_start(world)
    if save is not None and world.control is not None and any(world.control.peek([SHARED_DIRECTORY])):
        check_visible(save, world.host)


def check_visible(save: Save | None, host: str) -> None:
    """Raise `UserError` unless this host sees the checkpoint `save`, damaged or not, or a later one of its run."""
    if save is not None and not _is_visible(save):
        raise UserError(
            f"{host} cannot see {save.path}, the job's last checkpoint, and cannot train without it; "
            "mount its disk, or stop the job and resume another checkpoint with --resume"
        )


def _is_visible(save: Save) -> bool:
    path = Path(save.path)
    try:
        if is_file(path / VALUES_FILE) and run_of(path) == save.run:  # a resumed checkpoint may have any name
            return True
        return save.is_among({entry.name: run_of(entry) for entry in path.parent.iterdir()})
    except OSError:
        return False
