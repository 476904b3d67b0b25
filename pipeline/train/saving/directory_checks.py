"""Checks of --checkpoint that `fit` and the scripts run before they choose what to resume. --replan has its own."""

import os
from pathlib import Path
from time import monotonic, sleep

from pipeline.checkpointing.directory import check_can_publish
from pipeline.checkpointing.job_link import check_link, warning_from_link
from pipeline.checkpointing.last_save import check_on_sharing_host, check_visible, last_save_before_start
from pipeline.checkpointing.lock import wait_for_ending_job
from pipeline.checkpointing.sharing import check_shared, spans_hosts
from pipeline.checkpointing.visibility import is_listed
from pipeline.core.extra_arguments import started_for
from pipeline.core.log import get_logger
from pipeline.errors import attempt
from pipeline.replicas.collectives import Collectives
from pipeline.settings import Settings

logger = get_logger(__name__)


def check_checkpoint_directory(settings: Settings, collectives: Collectives) -> None:
    """Check that the hosts share the directory, and wait for an earlier job that is still saving there.

    Raises:
        UserError: as `check_shared` and `check_link`; or this is a restart, and the leader or a host that has shared
            the directory cannot see the job's last checkpoint; or, under --replan, the launcher's host could not
            publish the final checkpoint.
    """
    world = collectives.world
    is_hidden = started_for(os.environ).get("checkpoint", "") is None  # the launcher has not seen the directory
    if settings.attempt is None and (world.control is None or is_hidden):
        _check_snapshots(settings, warns=world.rank == 0)
    if settings.checkpoint is None:
        return
    directory = Path(settings.checkpoint)
    if settings.attempt is not None:
        # If the hosts share no directory, only the launcher's host saves, and the check of the outputs skips it.
        if world.places[world.rank].host == started_for(os.environ).get("chief"):
            check_can_publish(directory, "--checkpoint")
        return
    check_on_sharing_host(world)
    if settings.resume_directory is not None:
        collectives.connect()
        problem = None
        if collectives.is_leader and not collectives.joined_late:
            wait_for_ending_job(directory, clock=monotonic, sleep=sleep)
            problem = attempt(lambda: check_visible(last_save_before_start(world), world.host))
        collectives.broadcast_from_zero(problem)
    if spans_hosts(world):
        collectives.connect()
        check_shared(
            settings.checkpoint,
            collectives,
            option="--checkpoint",
            is_main=collectives.is_leader and not collectives.joined_late,
            of_main=collectives.broadcast_from_zero,
            resumes=settings.resume is not None,
        )


def _check_snapshots(settings: Settings, *, warns: bool) -> None:
    """Refuse to go on from before a --replan job's snapshots in its directory, and warn if the run only reads there.

    The launcher checks a directory that it sees.
    """
    directory = settings.resume_directory or settings.checkpoint
    if directory is None or not is_listed(directory):  # another host may be about to create it
        return
    if settings.checkpoint is not None:
        own = Path(settings.checkpoint)
        rolls_back = Path(directory).resolve().parent == own.resolve()
        if not rolls_back:
            check_link(own, os.environ)
    warning = warning_from_link(Path(directory)) if warns else None
    if warning is not None:
        logger.warning(warning)
