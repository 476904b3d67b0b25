"""Large batches, as MXNet's lbsgd has them: an update takes in m batches, and its rate grows to m times as much.

    --macrobatch-size M    m = ceil(M / (batch size * pipelines)), one at least: batches per update, as of --accumulate
    --warmup-strategy      what the rate is multiplied with when n of the first N batches have been seen

    linear                 1 + (m - 1) n / N
    power2                 1 + (m - 1) (n / N)^2
    sqrt                   1 + (m - 1) sqrt(n / N)          all: m from the N-th on
    lars                   1; every layer has a rate of its own (`pipeline/stage/optim/lars.py`)

So --learning-rate is what suits one batch of all pipelines. The last update of an epoch may have fewer batches than the
others, and its rate is multiplied as for so many.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from types import MappingProxyType

from pipeline.core.config.optimizer import LearningRateConfig, OptimizerConfig
from pipeline.core.log import STDOUT, get_logger
from pipeline.data.epochs import StepSchedule
from pipeline.settings import Settings

logger = get_logger(__name__, rank_zero_only=True)

GROWTH: Mapping[str, Callable[[float], float]] = MappingProxyType(  # part of the warm-up -> part of the way to m
    {"linear": lambda part: part, "power2": lambda part: part**2, "sqrt": math.sqrt}
)


def multiplier(strategy: str, scale: int, *, seen: int, warmup: int) -> float:
    """What the rate of an update of `scale` batches is multiplied with, when `seen` of `warmup` batches have been seen.

    >>> multiplier("linear", 8, seen=25, warmup=100)
    2.75
    """
    return 1 + (scale - 1) * GROWTH[strategy](seen / warmup) if seen < warmup else float(scale)


def multipliers(settings: LearningRateConfig, *, batches_per_epoch: int) -> Callable[[int], float]:
    """The number of an update of lbsgd, from 0 -> what its rate is multiplied with."""
    strategy = settings.warmup_strategy
    if strategy not in GROWTH:
        return lambda update: 1.0
    step_schedule = StepSchedule(
        batches_per_epoch=batches_per_epoch, epochs=settings.epochs, accumulate=settings.accumulate
    )
    seen = step_schedule.batch_after
    warmup = seen(settings.warmup_updates(step_schedule.updates_per_epoch))
    return lambda update: multiplier(strategy, seen(update + 1) - seen(update), seen=seen(update + 1), warmup=warmup)


def batches_per_update(settings: OptimizerConfig, *, pipelines: int) -> int:
    """Of each pipeline: so many that all have --macrobatch-size samples together, or what --accumulate says."""
    if not settings.macrobatch_size:
        return settings.accumulate
    return -(-settings.macrobatch_size // (settings.batch_size * pipelines))


def with_macrobatch(settings: Settings, *, pipelines: int) -> Settings:
    """The settings with --macrobatch-size said as --accumulate, for so many pipelines."""
    if not settings.macrobatch_size:
        return settings
    one = settings.batch_size * pipelines
    if settings.macrobatch_size < one:
        logger.warning(
            f"--macrobatch-size {settings.macrobatch_size} is raised to {one}, a batch of every pipeline", extra=STDOUT
        )
    return replace(settings, accumulate=batches_per_update(settings, pipelines=pipelines), macrobatch_size=0)


def describe_large_batch(settings: LearningRateConfig, step_schedule: StepSchedule) -> str:
    """What lbsgd is about to do, in a few words."""
    scale = min(settings.accumulate, step_schedule.batches_per_epoch)
    updates, strategy = settings.warmup_updates(step_schedule.updates_per_epoch), settings.warmup_strategy
    rate = f"{strategy} warm-up over {updates} updates" if strategy in GROWTH else "a rate for every layer (lars)"
    return f"lbsgd: {scale} batch(es) an update, {rate}"
