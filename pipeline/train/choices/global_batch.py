"""The batch size and the accumulation that follow from --global-batch or --macrobatch-size on a layout."""

from pipeline.core.io.formatting import plural
from pipeline.core.log import STDOUT, get_logger
from pipeline.errors import UserError
from pipeline.planning.global_batch import TOLERANCE
from pipeline.settings import Settings
from pipeline.train.decisions import Decided, Decisions
from pipeline.train.lr.large_batch import batches_per_update, macrobatch_accumulation

logger = get_logger(__name__, rank_zero_only=True)


def fitted_batch_size(settings: Settings, *, pipelines: int) -> Decided:
    """Return the batch size that --global-batch needs, if it needs another one. A typed size stays.

    That is the case if one batch of every pipeline is too much, if --accumulate is typed too, or if whole batches
    would miss a typed --global-batch.
    """
    if settings.global_batch is None or "batch_size" in settings.typed or settings.batch_sizes:
        return Decided()
    batches = settings.counted_pipelines(pipelines)
    if "accumulate" in settings.typed:
        batches *= settings.accumulate
    elif settings.global_batch_size(pipelines) <= settings.global_batch:
        may_shrink = "global_batch" in settings.typed and "microbatches" not in settings.typed
        may_shrink &= settings.partition_data == "random"  # otherwise a resume needs the batch size that it stored
        if may_shrink and settings.attempt is None:  # an attempt's batches are planned already
            return _dividing_batch_size(settings.global_batch / batches, default=settings.batch_size)
        return Decided()
    return Decided(batch_size=max(1, settings.global_batch // batches))


def _dividing_batch_size(samples: float, *, default: int) -> Decided:
    """Return a batch size of at least half the default that divides a pipeline's `samples`, if that is needed."""

    def error(size: int) -> float:
        return abs(round(samples / size) * size / samples - 1)

    best = min(range(default, (default - 1) // 2, -1), key=error)
    if error(best) <= TOLERANCE < error(default):
        return Decided(batch_size=best)
    return Decided()


def with_global_batch(decisions: Decisions, *, pipelines: int) -> Decisions:
    """Return the decisions with the batch size and the accumulation for this number of pipelines."""
    decisions = decisions.add(**fitted_batch_size(decisions.settings, pipelines=pipelines))
    decisions = decisions.add(**macrobatch_accumulation(decisions.settings, pipelines=pipelines))
    if decisions.settings.global_batch is None:
        return decisions
    return decisions.add(accumulate=batches_per_update(decisions.settings, pipelines=pipelines))


def check_global_batch(decisions: Decisions, *, pipelines: int, may_refuse: bool) -> None:
    """Log the global batch of a run with --preset or --global-batch, and warn if it is not the requested size.

    Args:
        may_refuse: False for a run that has begun with these options.

    Raises:
        UserError: a typed --global-batch is below one batch of every pipeline, or contradicts a typed --accumulate.
    """
    asked = decisions.asked
    settings = decisions.settings
    if asked.global_batch is None and asked.preset is None:
        return
    samples = settings.global_batch_size(pipelines) * settings.accumulate
    division = (
        f"--batch-size {settings.batch_size_text} on {plural(settings.counted_pipelines(pipelines), 'pipeline')}, "
        f"with --accumulate {settings.accumulate}"
    )
    if may_refuse and asked.global_batch is not None and "global_batch" in asked.typed:
        problem = f"--global-batch {asked.global_batch} cannot be met: {division}, makes {samples}"
        if "accumulate" in asked.typed and samples != asked.global_batch:
            raise UserError(f"{problem}; remove --accumulate or --global-batch")
        if settings.global_batch_size(pipelines) > (1 + TOLERANCE) * asked.global_batch:  # as in `heturun plan`
            remedy = "fewer pipelines" if settings.batch_size == 1 else "a smaller --batch-size"
            raise UserError(f"{problem}; use {remedy}, or a larger --global-batch")
    line = f"global batch {samples}: {division}"
    if "batch_size" in asked.from_preset and settings.batch_size != asked.batch_size:
        line += f"; the preset has --batch-size {asked.batch_size}"
    logger.info(line)
    if asked.global_batch not in (None, samples):
        logger.warning(
            f"warning: --global-batch {asked.global_batch} is rounded to {samples}, a whole number of batches for "
            "each pipeline; another --batch-size may give a closer match",
            extra=STDOUT,
        )
