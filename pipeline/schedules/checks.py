"""Which options about the work of a pipeline go together."""

from __future__ import annotations

from typing import Any

from pipeline.core.plugins import is_plugin
from pipeline.errors import UserError

STALE_SCHEDULES = ("pipedream", "hetpipe")
RISKY_STALENESS = 3  # updates between a forward and its backward on the first stage
SAFE_MOMENTUM, SAFE_LEARNING_RATE = 0.5, 0.01


def check_schedule(settings: Any, *, splits_batches: bool) -> None:
    """Raises `UserError`; `splits_batches` is the schedule's, and one of the user's own may do either."""
    flushed = splits_batches or is_plugin(settings.pipeline)
    if not flushed and settings.num_microbatches > 1:
        raise UserError(
            f"--microbatches {settings.microbatches} with --pipeline {settings.pipeline}: it moves whole "
            "batches; choose gpipe or 1f1b, or a smaller --batch-size"
        )
    if settings.num_microbatches > settings.batch_size:
        raise UserError(
            f"--microbatches {settings.microbatches} from --batch-size {settings.batch_size}: "
            "a micro-batch needs a sample; give fewer micro-batches"
        )
    if settings.num_stages_per_worker > 1 and settings.pipeline != "interleaved":
        raise UserError(
            f"--stages-per-worker {settings.stages_per_worker} with --pipeline {settings.pipeline}: a worker holds one "
            "stage there; choose interleaved"
        )
    if settings.batchnorm == "deferred" and not flushed:
        raise UserError(
            f"--batchnorm deferred with --pipeline {settings.pipeline}: it gathers the statistics of "
            "a batch's micro-batches; choose gpipe or 1f1b"
        )


def staleness_warning(settings: Any, *, stages: int) -> str:
    """Return a warning if SGD's momentum and learning rate are too high for PipeDream's stale gradients, else ""."""
    staleness = (stages - 1) // settings.accumulate
    if settings.pipeline not in STALE_SCHEDULES or settings.optimizer != "sgd" or staleness < RISKY_STALENESS:
        return ""
    if settings.momentum <= SAFE_MOMENTUM or settings.learning_rate <= SAFE_LEARNING_RATE:
        return ""
    synchronous = ", or use --pipeline 1f1b" if settings.pipeline == "pipedream" else ""
    return (
        f"warning: --pipeline {settings.pipeline} with {stages} stages applies gradients up to {staleness} updates "
        f"late, which can cost much accuracy at momentum {settings.momentum:g} and learning rate "
        f"{settings.learning_rate:g}; give --momentum {SAFE_MOMENTUM:g} or --learning-rate {SAFE_LEARNING_RATE:g}"
        f"{synchronous}"
    )
