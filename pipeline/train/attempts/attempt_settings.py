"""The settings of one attempt under `heturun --replan`: the launcher's layout, with the first attempt's updates.

                        a pipeline's batch                     an update is
    all-reduce          its share of the first global batch    that global batch
    local SGD           the same                               that global batch, averaged by the shares
    partial reduce      --batch-size, as before                as many batches as the first attempt had pipelines

The script runs again with the same options, so the first global batch follows from them and the first pipeline count.
A single pipeline has no replica to average with, and under any synchroniser trains the whole global batch at once.

The plan keeps the batch sizes as they were typed. The step schedule, the rule for an epoch's last batch and the
learning rate follow the typed sizes. `--microbatches 24,8` divides a batch in the same way.
"""

import math
import os

from pipeline.cluster.world import World
from pipeline.core.attempt import Attempt, current_attempt
from pipeline.core.sections import format_partitions
from pipeline.core.shares import proportional_shares
from pipeline.errors import UserError
from pipeline.schedules.config import SPLITTING
from pipeline.settings import Settings
from pipeline.sync.config import any_of
from pipeline.sync.registry import ASYNCHRONOUS, REPLANNING, nearest
from pipeline.train.choices.global_batch import fitted_batch_size
from pipeline.train.decisions import Decided, Decisions
from pipeline.train.plan import Task


def attempt_decisions(settings: Settings, world: World) -> Decisions:
    """Return the script's settings with what follows from the launcher's layout for this attempt.

    Raises:
        UserError: the job cannot be planned again, or the layout does not fit it.
    """
    attempt = current_attempt(os.environ)
    if settings.attempt is not None:  # the attempt's values are already applied, as in a `Result`
        return Decisions(settings)
    if attempt is None:
        return Decisions(settings, by_launcher=fitted_batch_size(settings, pipelines=world.num_pipelines))
    first_batch = fitted_batch_size(settings, pipelines=attempt.first_pipelines or world.num_pipelines)
    first_settings = Decisions(settings, by_launcher=first_batch).settings
    layout = decided_by(attempt, first_settings, depths=world.placement.depths)
    return Decisions(settings, by_launcher=first_batch | layout)


def for_this_attempt(settings: Settings, world: World) -> Settings:
    """Return the options in effect in this attempt before start-up; raises as `attempt_decisions`."""
    return attempt_decisions(settings, world).settings


def decided_by(attempt: Attempt, settings: Settings, *, depths: tuple[int, ...]) -> Decided:
    """Return the values that an attempt on pipelines of these `depths` gives to the script's options."""
    check_options(settings)
    if attempt.first_pipelines is None:
        return Decided(attempt=attempt.number)
    pipeline_counts = {len(per_pipeline) for per_pipeline in (attempt.partitions, attempt.microbatches) if per_pipeline}
    if (attempt.depths or depths) != depths or pipeline_counts - {len(depths)}:
        raise UserError(f"--replan: the planned layout does not match the running pipelines' depths, {depths}")
    decided = _batches(settings, attempt, _first_batch_sizes(settings, attempt), pipelines=len(depths))
    if settings.emulate is not None and attempt.partitions:  # the model stays as it is, whatever the depth
        decided["emulate_blocks"] = settings.emulate_blocks or sum(attempt.partitions[0])
    if attempt.only_measures:  # this layout never trains, so it need not fit in memory, and is not logged
        decided |= Decided(no_memory_check=True, log_level="error")
    return decided | Decided(
        attempt=attempt.number,
        placement=None,
        partition=format_partitions(attempt.partitions) if attempt.partitions else None,
        pipeline=attempt.schedule or settings.pipeline,
        min_replicas=min(settings.min_replicas, len(depths)),
    )


def _first_batch_sizes(settings: Settings, attempt: Attempt) -> tuple[int, ...]:
    """Return --batch-size for each pipeline of the first attempt."""
    pipelines = attempt.first_pipelines or 1
    sizes = settings.nominal_batch_sizes or settings.batch_sizes or (settings.batch_size,) * pipelines
    if attempt.global_batch in (None, sum(sizes)):
        return sizes
    return proportional_shares(attempt.global_batch or 0, (1,) * pipelines)


def _batches(settings: Settings, attempt: Attempt, first: tuple[int, ...], *, pipelines: int) -> Decided:
    """Return the fields that divide the first attempt's batches, `first`, among pipelines and into micro-batches."""
    global_batch = sum(first)
    nominal_microbatches = settings.nominal_microbatches or settings.num_microbatches * len(first)
    shares = attempt.microbatches or (1,) * pipelines
    if settings.synchroniser not in ASYNCHRONOUS:
        sizes = proportional_shares(global_batch, attempt.batch_sizes or shares)
    elif pipelines == 1:
        sizes = (global_batch,)
        shares = (shares[0] * len(first),)
    else:
        sizes = (max(first),) * pipelines
        shares = (max(shares),) * pipelines
    if not min(sizes):
        raise UserError(
            f"--replan: a global batch of {global_batch} leaves one of {pipelines} pipelines without a sample; "
            "use a larger --batch-size"
        )
    if not attempt.microbatches:  # no micro-batch is larger than in the first attempt
        shares = tuple(math.ceil(size * nominal_microbatches / global_batch) for size in sizes)
    counts = tuple(map(min, shares, sizes))
    splits = (attempt.schedule or settings.pipeline) in SPLITTING or settings.num_microbatches > 1
    microbatches: int | tuple[int, ...] | None
    is_left_to_startup = settings.chooses_microbatches or settings.has_script_batch_to_cut
    if not splits or (is_left_to_startup and not attempt.microbatches):
        microbatches = None
    elif len(set(counts)) > 1:
        microbatches = counts
    else:
        microbatches = counts[0]
    is_kept = set(sizes) == set(first) == {max(first)} and not isinstance(microbatches, tuple)
    return {
        "batch_size": max(sizes),
        "batch_sizes": None if is_kept else sizes,
        "microbatches": microbatches,
        "microbatch_counts": None,
        "nominal_batch_sizes": first,
        "nominal_microbatches": nominal_microbatches,
    }


def check_options(settings: Settings) -> None:
    """Raise `UserError` for the options that --replan does not support."""
    if settings.synchroniser not in REPLANNING:
        others = any_of(nearest(settings.synchroniser, REPLANNING)[:2])
        raise UserError(
            f"--replan cannot be used with {settings.given_synchroniser}, whose state belongs to a fixed set of "
            f"replicas; choose {others}, or remove --replan"
        )
    if settings.codec and settings.synchroniser == "local_sgd":
        raise UserError(
            f"--replan cannot be used with {settings.given_synchroniser} and --compressor {settings.codec}: a new "
            "layout may have unequal batch sizes, which need uncompressed averaging; remove --compressor, or choose "
            "all-reduce or --preduce"
        )
    if settings.team > 1:
        raise UserError(
            f"--replan cannot be used with --team {settings.team}: a new layout would break up the teams; "
            "use only one of these options"
        )
    if settings.partition_data != "random":
        raise UserError(
            f"--replan cannot be used with --partition-data {settings.partition_data}: each pipeline has its own data, "
            "so the number of pipelines cannot change; use only one of these options"
        )


def reads_in_order(task: Task) -> bool:
    """Return whether each pipeline reads its own part of the data in order."""
    return task.order is not None or bool(getattr(task.train, "places", False))


def check_task(settings: Settings, task: Task, world: World) -> None:
    """Raise `UserError` if a relaunch could not continue this training."""
    if settings.attempt is None:
        return
    if reads_in_order(task):
        raise UserError(
            f"--replan cannot be used with --dataset {settings.dataset}: each pipeline reads its own part of the data "
            "in order, so the number of pipelines cannot change; remove --replan"
        )
    if world.earlier_runs and not settings.evaluate:
        raise trains_once()


def trains_once() -> UserError:
    """Return the error for a second training in one script."""
    return UserError(
        "a job with --replan can train only once, since a relaunch runs the script from its start; "
        "start another job for the next run"
    )
