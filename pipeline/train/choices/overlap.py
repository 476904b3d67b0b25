"""Whether partial reduce overlaps its rounds.

A late correction extrapolates, so it may leave a range that a step hook enforces. `decide_extrapolation` has the rules
for a job, its start-up advice, `simulate` and `plan`.

`Settings.overlap_sync` is False in a command that does not set it. The decided value is stored in its place.
"""

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import torch
from torch.optim import Optimizer

from pipeline.checkpointing.resume import ResumeState, kept_value, settings_to_resume
from pipeline.core.log import get_logger
from pipeline.core.plugins import is_plugin
from pipeline.planning.balance import MAX_LOAD
from pipeline.replicas.collectives import Collectives
from pipeline.schedules.config import STALE_SCHEDULES
from pipeline.settings import Settings
from pipeline.stage.optim.trial_step import ELEMENTWISE
from pipeline.train.choices.flushes import load_unless_ample
from pipeline.train.choices.prediction import HOOKED, Load, any_rank_has_post_hook, decide_prediction, with_prediction
from pipeline.train.decisions import Decided
from pipeline.train.profiling.memory_model import MemoryModel

logger = get_logger(__name__, rank_zero_only=True)

AS_GIVEN = "as given"
NEED_BLOCKING = ("reset", "quasi-global")  # values of --sync-momentum


class Extrapolation(NamedTuple):
    """A run's decision on overlap.

    Attributes:
        why_block: why rounds of partial reduce would block; "" if they would overlap.
        may_advise_overlap: whether --overlap-sync would be accepted, and would undo no step hook.
    """

    why_block: str
    may_advise_overlap: bool


def decide_extrapolation(
    settings: Settings,
    stored: Mapping[str, Any],
    load: Load | None = None,
    *,
    is_own_loop: bool = False,
    has_post_hook: bool = False,
    optimizer: Optimizer | None = None,
) -> Extrapolation:
    """Decide whether a run overlaps its rounds.

    Args:
        stored: the settings of the run that is resumed; empty for a new run.
        load: None if memory is ample, or is not known yet.
        is_own_loop: the run is a `heturun.Pipeline`.
        has_post_hook: the optimiser has a `register_step_post_hook` of its own.
        optimizer: the user's own object, if there is one.
    """
    why_block = _why_rounds_block(settings, stored, load, is_own_loop=is_own_loop, has_post_hook=has_post_hook)
    risks_state = settings.sync_momentum == "average" and not _floor_keeps_state_valid(settings, optimizer)
    if risks_state and not why_block and not _is_overlap_typed(settings):
        why_block = "since under --sync-momentum average, a late correction could make this optimiser's state invalid"
    return Extrapolation(
        why_block=why_block,
        may_advise_overlap=settings.sync_momentum not in NEED_BLOCKING and not has_post_hook and not risks_state,
    )


def _floor_keeps_state_valid(settings: Settings, optimizer: Optimizer | None) -> bool:
    """Return whether the optimiser's state is known to be valid as long as no tensor of it loses its sign.

    That is all that `replicas/flat_params.py` ensures. Centred RMSprop takes the root of a difference of two tensors.
    """
    if optimizer is None:
        return not is_plugin(settings.optimizer)
    is_known = isinstance(optimizer, tuple(getattr(torch.optim, name) for name in ELEMENTWISE))
    return is_known and not any(group.get("centered") for group in optimizer.param_groups)


def _is_overlap_typed(settings: Settings) -> bool:
    return "overlap_sync" in settings.typed or not settings.is_parsed


def _why_rounds_block(
    settings: Settings, stored: Mapping[str, Any], load: Load | None, *, is_own_loop: bool, has_post_hook: bool
) -> str:
    if _is_overlap_typed(settings):
        return "" if settings.overlap_sync else AS_GIVEN
    if kept_value("overlap_sync", settings, stored) is False:
        return "as in the resumed run; --overlap-sync overlaps rounds with training"
    if settings.overlap_sync:
        return ""
    if "overlap_sync" in settings.from_preset:
        return AS_GIVEN
    if settings.wait == "reference":
        return "since --wait reference follows SDPipe's algorithm"
    if settings.sync_momentum in NEED_BLOCKING:
        return f"as --sync-momentum {settings.sync_momentum} requires"
    if settings.replica_transport == "nccl":
        return "as --replica-transport nccl requires"
    if has_post_hook:
        return f"since {HOOKED}; if it does not, --overlap-sync is faster"
    if is_own_loop:
        return "since your loop may change the weights between steps; if it does not, --overlap-sync is faster"
    if load is not None:
        overlapped_load = load(with_overlap(settings, overlaps=True))
        if overlapped_load > MAX_LOAD and overlapped_load > load(settings):
            return "since overlapped rounds would not fit in memory; pass --overlap-sync to try anyway"
    return ""


def with_overlap(settings: Settings, *, overlaps: bool) -> Settings:
    """Return the settings with rounds that overlap or block, to estimate their time or memory."""
    return replace(settings, overlap_sync=overlaps)


def describe_rounds(why_block: str) -> str:
    """Return the log line for an `Extrapolation.why_block`."""
    if why_block:
        return f"partial reduce: each update waits for its averaging round, {why_block}"
    return "partial reduce: averaging rounds overlap training; with --no-overlap-sync, each update would wait for them"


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
    decide = partial(
        decide_extrapolation,
        settings,
        stored,
        is_own_loop=memory.task.train is None,
        has_post_hook=any_rank_has_post_hook(settings, memory, collectives),
        optimizer=None if memory.task.optimizer is None else memory.task.optimizer.optimizer,
    )
    if memory.world.num_pipelines == 1:  # one pipeline has no rounds, but a resumed run with replicas keeps this choice
        return Decided(overlap_sync=not decide().why_block)

    load = partial(load_unless_ample, memory, resume)
    why_block = memory.ask_leader(collectives, lambda: decide(load).why_block)
    logger.info(describe_rounds(why_block))
    return Decided(overlap_sync=not why_block)


def predicted_rounds(settings: Settings, load: Load | None = None) -> tuple[Settings, str]:
    """Return the settings as start-up would leave them, and why the rounds of partial reduce block, if they do."""
    depends_on_resume = settings.synchroniser == "preduce" or settings.pipeline in STALE_SCHEDULES
    stored = settings_to_resume(settings) if depends_on_resume else {}
    settings = with_prediction(settings, predicts=decide_prediction(settings, stored, load).predicts)
    if settings.synchroniser != "preduce":
        return settings, ""
    why_block = decide_extrapolation(settings, stored, load).why_block
    return with_overlap(settings, overlaps=not why_block), why_block


def with_least_memory(settings: Settings) -> Settings:
    """Return the settings by which a planner judges what fits: a job blocks if overlapped rounds do not fit."""
    if settings.synchroniser != "preduce" or not settings.is_parsed or settings.is_chosen("overlap_sync"):
        return settings
    return with_overlap(settings, overlaps=False)
