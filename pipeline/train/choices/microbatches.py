"""The number of micro-batches of `fit` and `Pipeline` where none is given (`planning/microbatch_count.py`).

    one stage                           1
    S stages                            from max(4, S) to 4 S, weighing the bubble against small matrix products
    the same on GPUs, with flushes      from 1 to 4 S
    BatchNorm, or loss= without count=  4 in place of either range
    a Trainer with coupled samples      1

A small batch may lower the count, and scarce memory may raise it. A checkpoint or existing --profile keeps its count.

The scripts use 4, but split a preset's batch only as far as needed to give each update enough micro-batches.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import ceil
from pathlib import Path
from typing import Any

from pipeline.core.host_data import is_host_data
from pipeline.core.log import get_logger
from pipeline.errors import UserError, attempt
from pipeline.models.layered import LayeredModel
from pipeline.models.min_batch_size import has_batch_norm
from pipeline.models.profile_file import read_profile_file
from pipeline.models.replay.batch import default_loss
from pipeline.models.replay.cut import CutModel
from pipeline.planning.balance import MAX_LOAD
from pipeline.planning.microbatch_count import fastest_count, fitting_count
from pipeline.replicas.collectives import Collectives
from pipeline.schedules.config import stored_microbatches
from pipeline.schedules.orders import schedule_of
from pipeline.settings import Settings
from pipeline.stage.rng import GENERATOR_LOCK
from pipeline.train.choices.flushes import changing_tensor, highest_load
from pipeline.train.choices.layout_costs import strategy_of
from pipeline.train.choices.partitioning import static_partition
from pipeline.train.decisions import Decisions
from pipeline.train.plan import Task, microbatch_size
from pipeline.train.profiling.memory_model import MemoryModel, separate_pipelines

logger = get_logger(__name__, rank_zero_only=True)

# Tokens or rows whose matrix products take as long as reading the weights and adding up their gradients.
OVERHEAD_ROWS = {"cpu": 64, "cuda": 512}
PIXELS_PER_ROW = 3 * 16 * 16  # a vision transformer's patch
MAX_PER_STAGE = 4  # most micro-batches per stage that still pay off through a smaller bubble (Huang et al., 2019)
ENOUGH_PER_STAGE = 2  # micro-batches per stage and update; splitting a preset's batch further does not pay

Choice = tuple[int, str]  # a count, and the reason for it


def choose_microbatches(
    settings: Settings, memory: MemoryModel, collectives: Collectives | None, stored: Mapping[str, Any]
) -> int:
    """Return the micro-batch count that the leader chooses. All ranks call it; a dry run has no `collectives`.

    Args:
        stored: the settings of the checkpoint that the run resumes, or {}.
    """
    workers = max(memory.world.placement.depths)
    of_checkpoint = _count_for_checkpoint_size(settings, stored, workers=workers)
    count: int
    if of_checkpoint is None:
        count, reason = memory.ask_leader(collectives, lambda: _choose(settings, memory))
    else:
        count, reason = of_checkpoint
    schedule_of(settings.pipeline).check_microbatches(count, workers=workers)
    _log_count(count, reason)
    return count


def preset_counts(settings: Settings, *, workers: int) -> list[int]:
    """Return the numbers of micro-batches for a preset's batch; a new run takes the first that fits in memory."""
    default = settings.num_microbatches
    if not settings.has_preset_batch_to_cut or settings.accumulate == 1:
        return [default]
    enough = ENOUGH_PER_STAGE * workers / settings.accumulate
    counts = [count for count in (1, 2) if enough <= count < default]
    counts.append(default)
    of_profile = _profiled_count(settings, counts)
    return counts if of_profile is None else [of_profile]


def choose_preset_microbatches(
    settings: Settings, memory: MemoryModel, collectives: Collectives | None, stored: Mapping[str, Any]
) -> int:
    """As `choose_microbatches`, for a script's run with `has_preset_batch_to_cut`."""
    default = settings.num_microbatches

    def choose() -> int:
        *fewer, most = preset_counts(settings, workers=max(memory.world.placement.depths))
        if changing_tensor(settings, memory.task.model):  # see `choose_flushes`
            return most
        for count in fewer:
            candidate = settings.trying_microbatches(count)
            if memory.is_ample(candidate) or highest_load(candidate, memory) <= MAX_LOAD:
                return count
        return most

    count: int
    if stored:
        count = _stored_preset_count(stored) or default
        reason = "as in the checkpoint"
    else:
        count = memory.ask_leader(collectives, choose)
        reason = f"since an update has {settings.accumulate} batches"
    if settings.nominal_batch_sizes:  # a relaunch has divided the global batch anew
        count = ceil(count * settings.batch_size / settings.nominal_batch_size)
    count = min(count, settings.smallest_batch_size)
    if count != default:
        _log_count(count, reason)
    return count


def _stored_preset_count(stored: Mapping[str, Any]) -> int | None:
    """Return the micro-batches per batch with which a checkpoint's job began, before any relaunch."""
    if stored["batch_sizes"] and stored["nominal_microbatches"] and stored_microbatches(stored):
        count: int = stored["nominal_microbatches"] // len(stored["nominal_batch_sizes"])
        return count
    return stored_microbatches(stored)


def _log_count(count: int, reason: str) -> None:
    plural = "es" if count > 1 else ""
    logger.info(f"{count} micro-batch{plural} per batch, {reason}; --microbatches overrides this")


def kept_microbatches(decisions: Decisions, stored: Mapping[str, Any], *, workers: int) -> int | None:
    """Return the micro-batch count of a checkpoint's `stored` settings; None if unusable, or if the user gives one."""
    settings = decisions.before_startup
    if not settings.chooses_microbatches:
        return None
    of_checkpoint = _checkpoint_count(settings, stored, workers=workers)
    if of_checkpoint is None:
        return None
    count, _ = of_checkpoint
    return count


def _checkpoint_count(settings: Settings, stored: Mapping[str, Any], *, workers: int) -> Choice | None:
    """Return the checkpoint's micro-batch count, if this run can use it."""
    if not stored or settings.nominal_batch_sizes:  # with nominal sizes, the pipelines' shares have changed
        return None
    count = stored_microbatches(stored)
    if count is not None and _min_count(settings, workers) <= count <= settings.smallest_batch_size:
        return count, "as in the checkpoint"
    return None


def _count_for_checkpoint_size(settings: Settings, stored: Mapping[str, Any], *, workers: int) -> Choice | None:
    """Return the count that keeps the checkpoint's micro-batch size, on which memory and BatchNorm depend."""
    count = stored_microbatches(stored) if stored else None
    if count is None or stored["batch_size"] == settings.batch_size or stored["batch_sizes"] or settings.batch_sizes:
        return _checkpoint_count(settings, stored, workers=workers)
    count, rest = divmod(count * settings.batch_size, stored["batch_size"])
    if rest or count < _min_count(settings, workers):
        return None
    return count, "to keep the checkpoint's micro-batch size"


def _min_count(settings: Settings, workers: int) -> int:
    return workers if schedule_of(settings.pipeline).delayed else 1


def _choose(settings: Settings, memory: MemoryModel) -> Choice:
    task = memory.task
    model = memory.task.model
    if task.needs_single_samples:
        return settings.smallest_batch_size, "since the samples differ in shape"
    if isinstance(model, CutModel) and model.recipe.needs_full_microbatch and not task.keeps_batches_whole:
        return settings.num_microbatches, "since the model runs at this micro-batch size but fails on two samples"
    count, reason = _for_speed(
        settings, task, workers=max(memory.world.placement.depths), device=memory.world.device.type
    )
    flushing = settings.trying_flushes(each_batch=True)  # saves memory without changing the weights
    if not memory.is_ample(flushing):
        needed = _for_memory(flushing, memory, count)
        if needed > count:
            count = needed
            reason = "to fit in memory"
    return _of_profile(settings, count) or (count, reason)


def _for_speed(settings: Settings, task: Task, *, workers: int, device: str) -> Choice:
    if workers == 1:
        return 1, "since one stage has no pipeline to fill"
    if task.keeps_batches_whole:
        return _min_count(settings, workers), "since splitting a batch would change the result"
    batch = task.own_batch_size or settings.batch_size
    fewest = max(settings.num_microbatches, _min_count(settings, workers))
    most = fewest if depends_on_batch(task) else MAX_PER_STAGE * workers
    most = min(most, _max_count(settings, task, most))
    first = min(most, max(fewest, workers))
    # On a GPU, short samples may take longer in several small matrix products than the bubble does.
    if device == "cuda" and not schedule_of(settings.pipeline).delayed and not depends_on_batch(task):
        first = 1
    strategy = strategy_of(settings)
    count = fastest_count(
        batch,
        range(first, most + 1),
        steps=lambda count: replace(strategy, microbatches=count).steps(workers),
        overhead=overhead_samples(task.model, device),
    )
    if count < min(most, workers):
        return count, "since smaller micro-batches would cost more time than they save"
    return count, f"to keep {workers} stages busy"


def _for_memory(settings: Settings, memory: MemoryModel, fewest: int) -> int:
    """Return a count that fits in memory. If the model cannot be measured, return the scripts' default or `fewest`."""
    task = memory.task
    world = memory.world
    partitions = {
        pipeline: static_partition(settings, task, world, pipeline) for pipeline in separate_pipelines(settings, world)
    }
    most = max(fewest, _max_count(settings, task, settings.smallest_batch_size))
    usual = max(fewest, min(most, settings.num_microbatches))

    def load(count: int) -> float:
        trial = settings.trying_microbatches(count)
        return max(memory.load(trial, counts, pipeline) or 0.0 for pipeline, counts in partitions.items())

    if most == fewest or not load(most):
        return usual
    if task.keeps_batches_whole:
        return next((count for count in range(fewest, most) if load(count) <= MAX_LOAD), most)
    count = fitting_count(task.own_batch_size or settings.batch_size, range(fewest, most + 1), load=load)
    if count > usual and depends_on_batch(task) and load(usual) <= MAX_LOAD:
        return usual  # the usual count fits too, and smaller micro-batches may train worse
    return count


def _max_count(settings: Settings, task: Task, wanted: int) -> int:
    """Return the most micro-batches that a batch allows; the model is tried only if `wanted` makes single samples."""
    samples = task.own_batch_size or settings.smallest_batch_size
    with GENERATOR_LOCK:
        least = 1 if 2 * wanted <= samples else task.least_samples
    return max(1, min(settings.smallest_batch_size, samples // least))


def depends_on_batch(task: Task) -> bool:
    """Whether smaller micro-batches may train worse, through BatchNorm or a user's loss that compares samples."""
    with GENERATOR_LOCK:
        return may_compare_samples(task) or has_batch_norm(task.model)


def may_compare_samples(task: Task) -> bool:
    """Whether the loss may depend on which samples share a micro-batch, for another reason than BatchNorm."""
    model = task.model
    is_unknown = isinstance(model, CutModel) and model.recipe.loss is not default_loss and not task.has_count
    return is_unknown or bool(task.keeps_batches_whole)


def overhead_samples(model: LayeredModel, device: str) -> float:
    """Return the time that every micro-batch takes however small it is, as a number of samples."""
    return OVERHEAD_ROWS.get(device, OVERHEAD_ROWS["cuda"]) / _rows_per_sample(model)


def _rows_per_sample(model: LayeredModel) -> int:
    """Return about how many rows a sample adds to the matrix products: its tokens, frames or patches."""

    def rows(shape: Sequence[int], elements: int, *, is_floating: bool) -> int:
        if len(shape) > 3:
            return elements // PIXELS_PER_ROW
        if is_floating and shape:  # the last dimension holds the features
            return elements // max(1, shape[-1])
        return elements

    inputs = (tensor for tensor in model.sample(1) if not is_host_data(tensor))
    row_counts = [rows(tensor.shape, tensor.numel(), is_floating=tensor.is_floating_point()) for tensor in inputs]
    return max([1, *row_counts])


def _of_profile(settings: Settings, count: int) -> Choice | None:
    """Return the count for the micro-batch size that an existing --profile has, if `count` gives another size."""
    profiled = _profiled_count(settings, [count, settings.num_microbatches])
    if profiled is None or profiled == count:
        return None
    return profiled, f"as in {settings.profile}"


def _profiled_count(settings: Settings, preferred: Sequence[int]) -> int | None:
    """Return a count that gives the micro-batch size of an existing --profile, if there is one."""
    if not settings.profile:
        return None
    path = Path(settings.profile)
    if not path.exists():
        return None
    profile = attempt(lambda: read_profile_file(path))
    if profile is None or isinstance(profile, UserError):  # the code that needs the profile reports the error
        return None
    size = profile.conditions.batch
    for candidate in (*preferred, settings.batch_size // size):
        if not 0 < candidate <= settings.smallest_batch_size:
            continue
        if microbatch_size(settings.trying_microbatches(candidate)) == size:
            return candidate
    return None
