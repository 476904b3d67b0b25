"""Whether the rounds of partial reduce overlap training or block it. A job, `simulate` and `plan` all decide it here.

`Settings.overlap_sync` is False in a command that does not give it. The decided value is stored in its place.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from pipeline.checkpointing.resume import ResumeState, checkpoint_partition
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.planning.balance import MAX_LOAD
from pipeline.replicas.collectives import Collectives
from pipeline.settings import Settings
from pipeline.sync.registry import chosen
from pipeline.train.choices.flushes import highest_load
from pipeline.train.decisions import Decided
from pipeline.train.profiling.memory_model import MemoryModel

logger = get_logger(__name__, rank_zero_only=True)

Load = Callable[[Settings], float]  # the share of its memory that the fullest device needs under these settings
AS_GIVEN = "as given"


def why_rounds_block(
    settings: Settings, stored: Mapping[str, Any], load: Load | None = None, *, is_own_loop: bool = False
) -> str:
    """Return why the rounds of a run with partial reduce block; "" if they overlap.

    Args:
        stored: the settings of the run that is resumed; empty for a new run.
        load: None if memory is ample, or is not known yet.
        is_own_loop: the run is a `heturun.Pipeline`.
    """
    is_parsed = bool(settings.typed)  # `Settings` that a program builds itself are taken literally
    if "overlap_sync" in settings.typed or not is_parsed:
        return "" if settings.overlap_sync else AS_GIVEN
    if chosen(stored.get) == "preduce" and not stored["overlap_sync"]:
        return "as in the run that is resumed; --overlap-sync overlaps them"
    if settings.overlap_sync:
        return ""
    if "overlap_sync" in settings.from_preset:
        return AS_GIVEN
    if settings.wait == "reference":
        return "since --wait reference is SDPipe's algorithm"
    if settings.sync_momentum in ("reset", "quasi-global"):
        return f"as --sync-momentum {settings.sync_momentum} needs"
    if settings.replica_transport == "nccl":
        return "as --replica-transport nccl needs"
    if is_own_loop:
        return "since your loop may change the weights between steps; if it does not, --overlap-sync is faster"
    if load is not None:
        overlapped_load = load(with_overlap(settings, overlaps=True))
        if overlapped_load > MAX_LOAD and overlapped_load > load(settings):
            return "since overlapped ones would not fit in memory; --overlap-sync tries them anyway"
    return ""


def with_overlap(settings: Settings, *, overlaps: bool) -> Settings:
    """Return the settings with rounds that overlap or block, to estimate their time or memory."""
    return replace(settings, overlap_sync=overlaps)


def describe_rounds(why_block: str) -> str:
    """Return the log line for a result of `why_rounds_block`."""
    if why_block:
        return f"partial reduce: each update waits for its round, {why_block}"
    return "partial reduce: rounds overlap training; with --no-overlap-sync, each update would wait for its round"


def choose_overlap(
    settings: Settings,
    memory: MemoryModel,
    collectives: Collectives | None,
    *,
    resume: ResumeState | None,
    stored: Mapping[str, Any],
) -> Decided:
    """Return and log the leader's choice of `overlap_sync`. All ranks call it; a dry run has no `collectives`."""
    if settings.synchroniser != "preduce":
        return Decided()
    is_own_loop = memory.task.train is None
    if memory.world.num_pipelines == 1:  # one pipeline has no rounds, but a resumed run with replicas keeps this choice
        return Decided(overlap_sync=not why_rounds_block(settings, stored, is_own_loop=is_own_loop))

    def load(candidate: Settings) -> float:
        return 0.0 if memory.is_ample(candidate) else highest_load(candidate, memory, resume)

    why_block = memory.ask_leader(
        collectives, lambda: why_rounds_block(settings, stored, load, is_own_loop=is_own_loop)
    )
    logger.info(describe_rounds(why_block))
    return Decided(overlap_sync=not why_block)


def predicted_rounds(settings: Settings, load: Load | None = None) -> tuple[Settings, str]:
    """Return the settings as start-up would leave them, and the result of `why_rounds_block`."""
    if settings.synchroniser != "preduce":
        return settings, ""
    stored: Mapping[str, Any] = {}
    if settings.resume_directory is not None:
        with suppress(UserError):  # the checkpoint may not exist yet, or be on another host
            _, stored = checkpoint_partition(settings.resume_directory)
    why_block = why_rounds_block(settings, stored, load)
    return with_overlap(settings, overlaps=not why_block), why_block


def with_least_memory(settings: Settings) -> Settings:
    """Return the settings by which a planner judges what fits: a job blocks if overlapped rounds do not fit."""
    if settings.synchroniser != "preduce" or not settings.typed or settings.is_chosen("overlap_sync"):
        return settings
    return with_overlap(settings, overlaps=False)
