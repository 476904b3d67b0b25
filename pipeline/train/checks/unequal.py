"""Reject the options that do not work with pipelines of unequal depth or partition."""

from pipeline.core.sections import are_unequal, partition_of
from pipeline.errors import UserError
from pipeline.placement import Placement
from pipeline.schedules.orders import schedule_of
from pipeline.settings import Settings
from pipeline.sync.config import any_of
from pipeline.sync.registry import ALLREDUCE, SECTIONED, nearest


def check_unequal(settings: Settings, placement: Placement) -> None:
    """Raise `UserError` if the pipelines are unequal, and these settings need equal pipelines."""
    partition_of(settings.partition, placement.depths, 0)  # raises if --partition does not fit the layout
    if not are_unequal(settings.partition, placement.depths):
        return
    cause = f"--partition {settings.partition}" if placement.is_rectangle else f"layout {placement.name}"
    problem = _problem(settings)
    if problem:
        raise UserError(f"{cause} has unequal pipelines, which {problem}")


def allows_unequal(settings: Settings) -> bool:
    """Return whether the synchroniser and the schedule work with unequal pipelines as they are."""
    return not _problem(settings)


def _problem(settings: Settings) -> str:
    sync = settings.synchroniser
    schedule = f"--pipeline {settings.pipeline}"
    if sync not in SECTIONED:
        others = any_of(nearest(sync, SECTIONED)[:2])
        return f"{settings.given_synchroniser} cannot synchronise; choose {others}, or equal pipelines"
    if settings.num_stages_per_worker > 1:
        return f"need one stage per worker, but {schedule} uses several; choose 1f1b, gpipe or zb-h1"
    if settings.team > 1:
        return f"cannot form teams; remove --team {settings.team}"
    if sync != ALLREDUCE:
        return ""
    if not schedule_of(settings.pipeline).flushes and not settings.evaluate:
        remedy = "choose 1f1b or zb-h1, or add --preduce"
        return f"need a schedule that flushes under all-reduce, but {schedule} never flushes; {remedy}"
    return ""
