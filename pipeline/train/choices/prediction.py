"""Whether stages predict their weights. The first of these rules that applies decides:

    1. not under a hook after the optimiser's step, which may clamp the weights
    2. as typed
    3. as in the run that is resumed
    4. as in the preset
    5. under PipeDream without servers, if the optimiser suits the second-order rule and no global hook follows its step

A prediction that the command and its preset do not ask for is dropped if it does not fit in memory.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from torch.optim import Optimizer

from pipeline.checkpointing.resume import ResumeState, kept_value
from pipeline.core.log import get_logger
from pipeline.core.plugins import is_plugin
from pipeline.planning.balance import MAX_LOAD
from pipeline.replicas.collectives import Collectives
from pipeline.schedules.config import STALE_SCHEDULES
from pipeline.settings import Settings
from pipeline.stage.optim.trial_step import has_global_post_hook
from pipeline.stage.weight_prediction import prediction_horizon
from pipeline.sync.registry import SERVED
from pipeline.train.choices.flushes import load_unless_ample
from pipeline.train.decisions import Decided
from pipeline.train.prediction_rules import suits_second_order
from pipeline.train.profiling.memory_model import MemoryModel

logger = get_logger(__name__, rank_zero_only=True)

Load = Callable[[Settings], float]  # the share of its memory that the fullest device needs under these settings
HOOKED = "the optimiser has a post-step hook, which may clamp the weights"
BY_DEFAULT = (
    "PipeDream: stages compute with predicted weights, to make up for the delay of their gradients; "
    "--no-predict-weights gives the paper's algorithm"
)
MAY_BE_CLAMPED = (
    "PipeDream: stages do not predict their weights, since a global post-step hook may clamp them; if it does not, "
    "--predict-weights needs fewer samples"
)
DOES_NOT_FIT = (
    "PipeDream: stages do not predict their weights, since that would not fit in memory, so training needs more "
    "samples; pass --predict-weights to try anyway"
)


class Prediction(NamedTuple):
    """Whether a run predicts its weights, and the log line if that is not simply what was asked for."""

    predicts: bool
    line: str = ""


def decide_prediction(
    settings: Settings,
    stored: Mapping[str, Any],
    load: Load | None = None,
    *,
    optimizer: Optimizer | None = None,
    has_post_hook: bool = False,
) -> Prediction:
    """Decide whether a run predicts its weights.

    Args:
        stored: the settings of the run that is resumed; empty for a new run.
        load: None if memory is ample, or is not known yet.
        optimizer: the user's own or a plug-in's; None for a built-in one.
        has_post_hook: the optimiser has a `register_step_post_hook` of its own on some rank.
    """
    wanted = Prediction(settings.predict_weights)
    if _is_on_by_default(settings, optimizer):
        wanted = Prediction(False, MAY_BE_CLAMPED) if has_global_post_hook() else Prediction(True, BY_DEFAULT)
    kept = kept_value("predict_weights", settings, stored)
    if has_post_hook and (wanted.predicts or kept):
        return Prediction(False, f"--predict-weights: no stage predicts its weights, since {HOOKED}")
    if kept is not None and kept != wanted.predicts:
        this, other = ("", "no-") if kept else ("no-", "")
        wanted = Prediction(
            kept, f"keeping --{this}predict-weights from the checkpoint; pass --{other}predict-weights to change that"
        )

    is_optional = wanted.predicts and not settings.predict_weights and settings.synchroniser not in SERVED
    if is_optional and load is not None:
        predicting_load = load(with_prediction(settings, predicts=True))
        if predicting_load > MAX_LOAD and predicting_load > load(settings):
            return Prediction(False, DOES_NOT_FIT)
    return wanted


def _is_on_by_default(settings: Settings, optimizer: Optimizer | None) -> bool:
    if not settings.is_parsed or settings.is_chosen("predict_weights"):
        return False
    if settings.pipeline != "pipedream" or settings.synchroniser in SERVED:
        return False
    return suits_second_order(settings) if optimizer is None else prediction_horizon(optimizer) > 0


def with_prediction(settings: Settings, *, predicts: bool) -> Settings:
    """Return the settings with or without weight prediction, to estimate their time or memory."""
    return settings if predicts == settings.predict_weights else replace(settings, predict_weights=predicts)


def any_rank_has_post_hook(settings: Settings, memory: MemoryModel, collectives: Collectives | None) -> bool:
    """Agree on the hook, since a script may register it on some ranks only. A late joiner gets the job's value."""
    has_hook = memory.optimizer_has_post_hook(settings)
    is_built_in = memory.task.optimizer is None and not is_plugin(settings.optimizer)
    if collectives is None or is_built_in:
        return has_hook
    collectives.connect()
    if not collectives.joined_late:
        has_hook = any(collectives.gather_to_zero(has_hook) or [has_hook])
    return bool(collectives.broadcast_from_zero(has_hook))


def choose_prediction(
    settings: Settings,
    memory: MemoryModel,
    collectives: Collectives | None,
    *,
    resume: ResumeState | None,
    stored: Mapping[str, Any],
) -> Decided:
    """Return and log the leader's choice of `predict_weights`. All ranks call it; a dry run has no `collectives`."""
    drains_each_step = memory.task.train is None  # a caller's loop
    if settings.pipeline not in STALE_SCHEDULES or drains_each_step:
        return Decided()
    has_post_hook = any_rank_has_post_hook(settings, memory, collectives)
    load = None if settings.no_memory_check else partial(load_unless_ample, memory, resume)

    def decide() -> list[Any]:
        optimizer = memory.own_optimizer(settings)
        return list(decide_prediction(settings, stored, load, optimizer=optimizer, has_post_hook=has_post_hook))

    predicts, line = memory.ask_leader(collectives, decide)
    if not line:
        return Decided()
    if max(memory.world.placement.depths) > 1 or settings.synchroniser in SERVED:
        logger.info(line)
    return Decided(predict_weights=predicts)
