"""MXNet's large-batch SGD (lbsgd): an update accumulates m batches, and its learning rate grows m-fold.

    --macrobatch-size M    m = ceil(M / (batch size * pipelines)), at least 1; acts like --accumulate m
    --warmup-strategy      the learning rate's multiplier after n of the N warm-up batches:

    linear                 1 + (m - 1) n / N
    power2                 1 + (m - 1) (n / N)^2
    sqrt                   1 + (m - 1) sqrt(n / N)          all three: m after the warm-up
    lars                   1; each layer has its own learning rate (`pipeline/stage/optim/lars.py`)

So --learning-rate is the rate for a single batch of all pipelines. The last update of an epoch may have fewer batches,
and uses their number as m.
"""

import math
from collections.abc import Callable, Mapping
from types import MappingProxyType

from pipeline.core.config.optimizer import LearningRateConfig, OptimizerConfig
from pipeline.core.io.formatting import plural
from pipeline.core.log import STDOUT, get_logger
from pipeline.loading.epochs import StepSchedule
from pipeline.settings import Settings
from pipeline.train.decisions import Decided

logger = get_logger(__name__, rank_zero_only=True)

# fraction of the warm-up -> fraction of the growth to m
GROWTH: Mapping[str, Callable[[float], float]] = MappingProxyType(
    {"linear": lambda part: part, "power2": lambda part: part**2, "sqrt": math.sqrt}
)


def multiplier(strategy: str, scale: int, *, seen: int, warmup: int) -> float:
    """Return the learning-rate multiplier of an update of `scale` batches, after `seen` of `warmup` batches.

    >>> multiplier("linear", 8, seen=25, warmup=100)
    2.75
    """
    if seen >= warmup:
        return float(scale)
    return 1 + (scale - 1) * GROWTH[strategy](seen / warmup)


def multipliers(settings: LearningRateConfig, *, batches_per_epoch: int) -> Callable[[int], float]:
    """Return the function from an update's number, from 0, to its learning-rate multiplier."""
    strategy = settings.warmup_strategy
    if strategy not in GROWTH:
        return lambda update: 1.0
    step_schedule = StepSchedule(
        batches_per_epoch=batches_per_epoch, epochs=settings.epochs, accumulate=settings.accumulate
    )
    warmup_updates = settings.warmup_updates(step_schedule.updates_per_epoch)
    warmup_batches = step_schedule.batch_after(warmup_updates)

    def multiplier_at(update: int) -> float:
        batches_seen = step_schedule.batch_after(update + 1)
        batches_in_update = batches_seen - step_schedule.batch_after(update)
        return multiplier(strategy, batches_in_update, seen=batches_seen, warmup=warmup_batches)

    return multiplier_at


def batches_per_update(settings: OptimizerConfig, *, pipelines: int) -> int:
    """Return the batches per pipeline and update: --accumulate, or what --global-batch or --macrobatch-size need."""
    if settings.global_batch is not None and settings.accumulate == 1 and "accumulate" not in settings.typed:
        return max(1, round(settings.global_batch / settings.global_batch_size(pipelines)))
    if not settings.macrobatch_size:
        return settings.accumulate
    return math.ceil(settings.macrobatch_size / settings.global_batch_size(pipelines))


def macrobatch_accumulation(settings: Settings, *, pipelines: int) -> Decided:
    """Return the --accumulate that takes the place of --macrobatch-size, if that is given."""
    if not settings.macrobatch_size:
        return Decided()
    global_batch = settings.global_batch_size(pipelines)
    if settings.macrobatch_size < global_batch:
        logger.warning(
            f"--macrobatch-size {settings.macrobatch_size} is raised to {global_batch}, one batch per pipeline",
            extra=STDOUT,
        )
    return Decided(accumulate=batches_per_update(settings, pipelines=pipelines), macrobatch_size=0)


def describe_large_batch(settings: LearningRateConfig, step_schedule: StepSchedule) -> str:
    """Describe lbsgd's accumulation and warm-up, for the line at the start of a run."""
    scale = min(settings.accumulate, step_schedule.batches_per_epoch)
    updates = settings.warmup_updates(step_schedule.updates_per_epoch)
    if settings.warmup_strategy in GROWTH:
        warmup_text = f"{settings.warmup_strategy} warm-up over {updates} updates"
    else:
        warmup_text = "layer-wise learning rates (lars)"
    return f"lbsgd: {plural(scale, 'batch')} per update, {warmup_text}"
