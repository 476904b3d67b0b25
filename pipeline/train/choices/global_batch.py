"""The batch size and the accumulation that follow from --global-batch or --macrobatch-size on a layout."""

from __future__ import annotations

from pipeline.core.io.formatting import plural
from pipeline.core.log import STDOUT, get_logger
from pipeline.settings import Settings
from pipeline.train.decisions import Decided, Decisions
from pipeline.train.lr.large_batch import batches_per_update, macrobatch_accumulation

logger = get_logger(__name__, rank_zero_only=True)


def fitted_batch_size(settings: Settings, *, pipelines: int) -> Decided:
    """Lower a preset's --batch-size if one batch of every pipeline exceeds --global-batch. A typed size stays."""
    if settings.global_batch is None or "batch_size" not in settings.from_preset or settings.batch_sizes:
        return Decided()
    if settings.global_batch_size(pipelines) <= settings.global_batch:
        return Decided()
    return Decided(batch_size=max(1, settings.global_batch // settings.counted_pipelines(pipelines)))


def with_global_batch(decisions: Decisions, *, pipelines: int) -> Decisions:
    """Return the decisions with the batch size and the accumulation for this number of pipelines."""
    decisions = decisions.add(**fitted_batch_size(decisions.settings, pipelines=pipelines))
    decisions = decisions.add(**macrobatch_accumulation(decisions.settings, pipelines=pipelines))
    if decisions.settings.global_batch is None:
        return decisions
    return decisions.add(accumulate=batches_per_update(decisions.settings, pipelines=pipelines))


def log_global_batch(decisions: Decisions, *, pipelines: int) -> None:
    """Log the global batch of a run with --preset or --global-batch, and warn if it is not the requested size."""
    asked = decisions.asked
    settings = decisions.settings
    if asked.global_batch is None and asked.preset is None:
        return
    samples = settings.global_batch_size(pipelines) * settings.accumulate
    line = (
        f"global batch {samples}: --batch-size {settings.batch_size_text} on "
        f"{plural(settings.counted_pipelines(pipelines), 'pipeline')}, with --accumulate {settings.accumulate}"
    )
    if "batch_size" in asked.from_preset and settings.batch_size != asked.batch_size:
        line += f"; the preset has --batch-size {asked.batch_size}"
    logger.info(line)
    if asked.global_batch not in (None, samples):
        logger.warning(
            f"warning: --global-batch {asked.global_batch} is rounded to {samples}, a whole number of batches for "
            "each pipeline; the learning rate is unchanged; another --batch-size may give a closer match",
            extra=STDOUT,
        )
