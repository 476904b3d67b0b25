"""Adapt the values of a recipe that were meant for another run, unless the user has set them.

    value                      is meant for                 becomes
    a preset's learning rate   the preset's global batch    scaled to the typed one
    a preset's decay epochs    the preset's --epochs        shrunk to fewer typed --epochs that would not reach them
    --model-ema-decay          a data set like ImageNet     smaller, if the average would stay near the first weights

A resumed run keeps its stored value, unless it changes what that value was adapted to.
"""

import os
from collections.abc import Mapping
from typing import Any

from pipeline.checkpointing.resume import kept_value
from pipeline.core.config.images import WeightAverageConfig
from pipeline.core.log import get_logger
from pipeline.core.options.flags import as_typed
from pipeline.core.options.piecewise_lr import parse_lr_pieces
from pipeline.core.options.presets import read_preset
from pipeline.settings import Settings, default_settings
from pipeline.train.decisions import Decided, Decisions

logger = get_logger(__name__, rank_zero_only=True)

LONG_SPAN = 0.25  # fraction of the run; with this span, the initial weights still make up 2 % of the final average
USUAL_SPAN = 0.04  # torchvision's default on ImageNet


def adapt_recipe(decisions: Decisions, *, epoch_samples: int, stored: Mapping[str, Any]) -> Decided:
    """Return the values of the table in the module docstring that differ in this run.

    Args:
        stored: the settings of the checkpoint that is resumed; empty for a new run.
    """
    settings = decisions.settings
    decided = _decay_epochs(settings, stored) | _average_decay(settings, epoch_samples, stored)
    if settings.learning_rate == decisions.asked.learning_rate:  # else it is the synchroniser's or the checkpoint's
        decided |= _rate_scale(settings, stored)
    return decided | _rate_batch(settings, stored)


def _rate_scale(settings: Settings, stored: Mapping[str, Any]) -> Decided:
    """Scale linearly under SGD (Goyal et al., 2017), and by the square root otherwise (Malladi et al., 2022)."""
    is_unscaled = settings.scale_lr == "none" and not settings.is_chosen("scale_lr")
    if not is_unscaled or settings.rate_batch in (None, settings.global_batch) or settings.optimizer == "lbsgd":
        return Decided()
    if stored and stored["global_batch"] == settings.global_batch:
        return Decided(scale_lr=stored["scale_lr"])
    return Decided(scale_lr="linear" if settings.optimizer == "sgd" else "sqrt")


def _rate_batch(settings: Settings, stored: Mapping[str, Any]) -> Decided:
    """Let --scale-lr start from the batch size that a resumed, unchanged learning rate was meant for."""
    if not stored or settings.rate_batch is not None or settings.scale_lr == "none":
        return Decided()
    if (stored["scale_lr"], stored["learning_rate"]) != (settings.scale_lr, settings.learning_rate):
        return Decided()
    stored_size = max(stored["nominal_batch_sizes"] or [stored["batch_size"]])
    if stored["rate_batch"] is None and stored_size == settings.nominal_batch_size:
        return Decided()
    return Decided(rate_batch=stored["rate_batch"] or stored_size)


def _decay_epochs(settings: Settings, stored: Mapping[str, Any]) -> Decided:
    if settings.preset is None or "epochs" not in settings.typed or settings.steps_set_length:
        return Decided()
    milestones = settings.lr_milestones if "lr_milestones" in settings.from_preset else None
    pieces = parse_lr_pieces(settings.lr_pieces or "") if "lr_pieces" in settings.from_preset else ()
    misses_milestone = bool(milestones and milestones[-1] >= settings.epochs)
    if not misses_milestone and not (pieces and pieces[-1].end > settings.epochs):
        return Decided()
    meant_for = read_preset(settings.preset, os.environ).flags.get("--epochs") or default_settings(settings.task).epochs
    share = min(1, settings.epochs / float(meant_for))
    kept = stored if stored.get("epochs") == settings.epochs else {}
    if milestones:
        shrunk = sorted({max(1, round(share * epoch)) for epoch in milestones})
        decided = Decided(lr_milestones=tuple(kept.get("lr_milestones") or shrunk))
    else:
        text = "/".join(f"{share * end:g}:{first}:{last}:{shape}" for end, first, last, shape in pieces)
        decided = Decided(lr_pieces=kept.get("lr_pieces") or text)
    for name, value in decided.items():
        logger.info(f"using {as_typed(name, value)}, since the preset's schedule is longer than --epochs")
    return decided


def _average_decay(settings: Settings, epoch_samples: int, stored: Mapping[str, Any]) -> Decided:
    is_default = settings.model_ema_decay == WeightAverageConfig.model_ema_decay
    if not settings.model_ema or not is_default or settings.is_chosen("model_ema_decay"):
        return Decided()
    if (kept := kept_value("model_ema_decay", settings, stored)) is not None:
        return Decided(model_ema_decay=kept)
    span = 1 / ((1 - settings.model_ema_decay) * epoch_samples)  # as a fraction of the run; see `average_rate`
    if span <= LONG_SPAN:
        return Decided()
    return Decided(model_ema_decay=max(0.0, 1 - 1 / (USUAL_SPAN * epoch_samples)))
