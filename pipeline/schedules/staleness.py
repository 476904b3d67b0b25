"""How old a schedule's gradients are: the updates that a stage makes between a batch's forward and its own update."""

from math import ceil

from pipeline.core.config.optimizer import OptimizerConfig
from pipeline.schedules.config import STALE_SCHEDULES, ScheduleConfig
from pipeline.schedules.orders import pipedream_window

MAX_AGE = 1  # with staler gradients, training clearly needs more samples
# SGD tolerates staler gradients if its momentum or its learning rate is at most this large.
SAFE_MOMENTUM = 0.5
SAFE_LEARNING_RATE = 0.01


def gradient_age(schedule: ScheduleConfig, *, stages: int) -> int:
    """Return the age in updates of the oldest gradient in a pipeline, once its accumulation has been decided.

    >>> configs = [ScheduleConfig(pipeline="pipedream", extra_in_flight=2, accumulate=count) for count in (1, 4, 5)]
    >>> [gradient_age(config, stages=4) for config in configs]
    [5, 2, 1]
    """
    if schedule.pipeline == "2bw":
        return 1
    if schedule.pipeline not in STALE_SCHEDULES:
        return 0
    return ceil((_in_flight(schedule, stages) - 1) / schedule.accumulate)


def tolerates_old_gradients(optimizer: OptimizerConfig) -> bool:
    """Return whether the optimiser is SGD with little momentum or a small learning rate."""
    is_gentle = optimizer.momentum <= SAFE_MOMENTUM or optimizer.learning_rate <= SAFE_LEARNING_RATE
    return optimizer.optimizer == "sgd" and is_gentle


def staleness_warning(
    schedule: ScheduleConfig,
    optimizer: OptimizerConfig,
    *,
    stages: int,
    efficiency: float | None = None,
    advises_prediction: bool = False,
) -> str:
    """Return a warning if gradients are more than one update old, else "".

    Args:
        efficiency: the schedule's sample efficiency, if that is measured.
    """
    age = gradient_age(schedule, stages=stages)
    if age <= MAX_AGE:
        return ""
    is_tolerant = tolerates_old_gradients(optimizer)
    if is_tolerant and schedule.preset is None:
        return ""

    needed = _in_flight(schedule, stages) - 1
    remedies = [f"--accumulate {needed} or more"]
    if schedule.global_batch is not None:
        remedies = [f"a smaller --batch-size or a larger --global-batch, so that --accumulate is {needed} or more"]
    if advises_prediction:
        remedies.insert(0, "--predict-weights")
    if schedule.pipeline == "pipedream":
        remedies.append("--pipeline 1f1b")
    if optimizer.optimizer == "sgd" and not is_tolerant:
        remedies.append(f"--momentum {SAFE_MOMENTUM:g}")
    effect = "it may need far more samples than synchronous training"
    if efficiency is not None:
        effect = (
            f"the schedule alone lowers the sample efficiency to about {efficiency:.2f} times that of synchronous "
            "training (an estimate from small models)"
        )
    return (
        f"warning: --pipeline {schedule.pipeline} with {stages} stages applies gradients up to {age} updates late, so "
        f"{effect}; use {', or '.join(remedies)}"
    )


def _in_flight(schedule: ScheduleConfig, stages: int) -> int:
    return pipedream_window(0, schedule.stage_placement(stages))
