"""--model-ema in a run: build the moving average from the plan, describe it, and mark its validation."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

from pipeline.core.io.formatting import plural
from pipeline.loading.loader import Samples
from pipeline.loading.loader_options import LoaderOptions
from pipeline.stage.stage import Stage
from pipeline.stage.weight_average import WeightAverage, average_rate
from pipeline.train.plan import RunPlan

LONG_SPAN = 0.25  # fraction of the run; with this span, the initial weights still make up 2 % of the final average
USUAL_SPAN = 0.04  # torchvision's default on ImageNet


@dataclass(frozen=True)
class ForAverage:
    """A validation set that is evaluated with the moving average in place of the weights."""

    inputs: Samples
    targets: Samples
    size: int
    loader_options: LoaderOptions | None = None


def _rate(plan: RunPlan) -> float:
    settings = plan.settings
    assert plan.global_batch is not None
    return average_rate(
        settings.model_ema_decay, global_batch=plan.global_batch, every=settings.model_ema_steps, epochs=settings.epochs
    )


def make_weight_average(plan: RunPlan, stage: Stage, guard: AbstractContextManager[Any]) -> WeightAverage | None:
    """Return the moving average of a stage, if the run keeps one. It begins after the learning rate's warm-up."""
    settings = plan.settings
    if not settings.model_ema:
        return None
    warmup = settings.warmup_updates(plan.steps.updates_per_epoch)
    return WeightAverage(stage, rate=_rate(plan), every=settings.model_ema_steps, warmup=warmup, guard=guard)


def describe_average(plan: RunPlan, *, info: Callable[[str], None], warning: Callable[[str], None]) -> None:
    """Log the decay that the options amount to, and warn if the average would stay near the initial weights."""
    settings = plan.settings
    if not settings.model_ema:
        return
    rate = _rate(plan)
    span = settings.model_ema_steps / rate
    total = plan.steps.total_updates
    info(
        f"the moving average of the weights decays by {1 - rate:.6g} every "
        f"{plural(settings.model_ema_steps, 'step')}, and so spans about {span:.0f} of the run's {total} steps"
    )
    if span > LONG_SPAN * total and rate < 1:
        decay = max(0.0, 1 - (1 - settings.model_ema_decay) * span / (USUAL_SPAN * total))
        warning(
            "warning: the exported moving average of the weights will stay close to the early weights; "
            f"use --model-ema-decay {decay:.6g} to average over the last {USUAL_SPAN:.0%} of the run"
        )
