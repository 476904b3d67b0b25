"""--model-ema in a run: build the moving average from the plan, describe it, and mark its validation."""

from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

from pipeline.core.io.formatting import plural
from pipeline.loading.loader import Samples
from pipeline.loading.loader_options import LoaderOptions
from pipeline.stage.stage import Stage
from pipeline.stage.weight_average import WeightAverage, average_rate
from pipeline.train.plan import RunPlan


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


def describe_average(plan: RunPlan) -> str:
    """Describe the decay that the options amount to."""
    every = plan.settings.model_ema_steps
    rate = _rate(plan)
    return (
        f"the moving average of the weights decays by {1 - rate:.6g} every {plural(every, 'step')}, and so spans "
        f"about {every / rate:.0f} of the run's {plan.steps.total_updates} steps"
    )
