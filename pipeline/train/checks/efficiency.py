"""Estimate the sample efficiency of a job that is about to start, and warn if it is low."""

from collections.abc import Sequence

from pipeline.core.io.formatting import plural
from pipeline.planning.sample_efficiency import (
    LOW_EFFICIENCY,
    ONE_HOST,
    Efficiency,
    efficiency_of_milder,
    estimate_efficiency,
    setting_of,
)
from pipeline.schedules.config import STALE_SCHEDULES
from pipeline.schedules.staleness import staleness_warning, tolerates_old_gradients
from pipeline.settings import Settings
from pipeline.sync.registry import SERVED
from pipeline.train.choices.layout_costs import strategy_of
from pipeline.train.prediction_rules import suits_second_order


def efficiency_at_start(settings: Settings, depths: Sequence[int]) -> Efficiency:
    """Return the estimate for pipelines of these depths, as on one host, where rounds are short."""
    return estimate_efficiency(strategy_of(settings), depths, accumulate=settings.accumulate, spread=ONE_HOST)


def _known_bound(settings: Settings, depths: Sequence[int]) -> float:
    """Return the measured efficiency of this setting, or else of a milder setting; 1 if neither is measured."""
    efficiency = efficiency_at_start(settings, depths)
    if efficiency.is_measured:
        return efficiency.value
    strategy = strategy_of(settings)
    if strategy.is_variant:
        return 1.0
    return efficiency_of_milder(setting_of(strategy, depths, accumulate=settings.accumulate))


def _staleness_warning(settings: Settings, *, stages: int, could_predict: bool) -> str:
    """Return the warning of old gradients, unless predicted weights are known to make up for much of their age."""
    of_schedule = efficiency_at_start(settings, [stages])
    if settings.predict_weights and of_schedule.is_measured and of_schedule.value >= LOW_EFFICIENCY:
        return ""
    is_turned_off = could_predict and settings.is_chosen("predict_weights") and settings.synchroniser not in SERVED
    is_remedy = is_turned_off or (could_predict and settings.synchroniser == "hetpipe")
    return staleness_warning(
        settings,
        settings,
        stages=stages,
        efficiency=of_schedule.value if of_schedule.is_measured and not tolerates_old_gradients(settings) else None,
        advises_prediction=is_remedy and suits_second_order(settings),
    )


def efficiency_warning(settings: Settings, *, stages: int, pipelines: int, may_predict: bool = True) -> str:
    """Return a warning if gradients are too stale or the sample efficiency is low, else "".

    Args:
        may_predict: False if start-up has turned --predict-weights off, so that the flag is no remedy.
    """
    could_predict = may_predict and settings.pipeline in STALE_SCHEDULES and not settings.predict_weights
    stale = _staleness_warning(settings, stages=stages, could_predict=could_predict)
    if stale:
        return stale
    # The efficiency table was measured with optimisers of more momentum, which suffer more from PipeDream's delay.
    is_tolerant = settings.pipeline in STALE_SCHEDULES and tolerates_old_gradients(settings) and settings.preset is None
    depth = 1 if is_tolerant else stages
    of_schedule = _known_bound(settings, [depth])
    efficiency = min(of_schedule, _known_bound(settings, [depth] * pipelines))
    # 2BW exceeds `LOW_EFFICIENCY` only at the lower learning rate with which it was measured.
    if efficiency >= LOW_EFFICIENCY and settings.pipeline != "2bw":
        return ""

    causes = []
    remedies = []
    if of_schedule < 1:
        causes.append(f"--pipeline {settings.pipeline} with {plural(stages, 'stage')}")
        remedies.append("--pipeline 1f1b")
    if of_schedule < 1 and settings.pipeline in STALE_SCHEDULES:
        remedies.append("a larger --accumulate" if settings.global_batch is None else "a smaller --batch-size")
    if efficiency < of_schedule:
        causes.append(f"--sync {settings.synchroniser} on {pipelines} pipelines")
        remedies.append("--sync allreduce")
        if settings.synchroniser == "hetpipe" and settings.staleness != 0:
            remedies.insert(0, "--staleness 0")
        if settings.synchroniser == "hetpipe" and could_predict:
            remedies.insert(0, "--predict-weights")
    finding = f"the sample efficiency is about {efficiency:.2f} times that of synchronous training"
    if not efficiency_at_start(settings, [depth] * pipelines).is_measured:
        finding = (
            f"the sample efficiency has not been measured, but even a milder setting reaches only {efficiency:.2f}"
        )
    return (
        f"warning: under {' and '.join(causes)}, {finding} (an estimate from small models); "
        f"use {', or '.join(remedies)}"
    )
