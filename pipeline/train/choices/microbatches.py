"""The number of micro-batches where none is given (`planning/microbatch_count.py`), after the test of the loss.

                                        `fit` and `Pipeline`        the scripts
    one stage                           1                           1
    S stages                            from max(4, S) to 4 S       4
    the same on GPUs, with flushes      from 1 to 4 S               4
    a loss that could not be tested     4                           4
    coupled samples                     1                           1
    means with several counts           as for S stages, or 1       1
    a built-in model with BatchNorm                                 up to 4, of 16 samples or more

A small batch may lower the count, and scarce memory may raise it. A checkpoint or existing --profile keeps its count.
A preset's batch is split only as far as needed to give each update enough micro-batches.

Where memory or the schedule would split coupled samples, a new run is refused. A run that continues is never refused.
"""

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from math import ceil
from pathlib import Path
from typing import Any

from pipeline.checkpointing.resume import kept_value
from pipeline.cluster.world import World
from pipeline.core.attempt import current_attempt
from pipeline.core.config.base import FIT
from pipeline.core.host_data import is_host_data
from pipeline.core.log import get_logger
from pipeline.core.plugins import is_plugin
from pipeline.core.startup import startup_phase
from pipeline.errors import UserError, attempt
from pipeline.models.layered import LayeredModel
from pipeline.models.min_batch_size import BATCH_NORM, INDEPENDENT, Coupling, normalises_batches
from pipeline.models.profile_file import read_profile_file
from pipeline.models.replay.batch import default_loss
from pipeline.models.replay.cut import CutModel
from pipeline.planning.balance import MAX_LOAD
from pipeline.planning.microbatch_count import fastest_count, fitting_count
from pipeline.planning.shares import BATCH_NORM_SAMPLES
from pipeline.replicas.collectives import Collectives
from pipeline.schedules.config import stored_microbatches
from pipeline.schedules.orders import schedule_of
from pipeline.settings import Settings
from pipeline.stage.rng import GENERATOR_LOCK
from pipeline.train.choices.flushes import changing_tensor, load_unless_ample
from pipeline.train.choices.layout_costs import strategy_of
from pipeline.train.choices.partitioning import static_partition
from pipeline.train.decisions import Decisions
from pipeline.train.plan import SINGLE_SAMPLES, Task, microbatch_size
from pipeline.train.profiling.memory_check import SHAPE_ESTIMATE_ERROR
from pipeline.train.profiling.memory_model import MemoryModel, separate_pipelines

logger = get_logger(__name__, rank_zero_only=True)

# Tokens or rows whose matrix products take as long as reading the weights and adding up their gradients.
OVERHEAD_ROWS = {"cpu": 64, "cuda": 512}
PIXELS_PER_ROW = 3 * 16 * 16  # a vision transformer's patch
MAX_PER_STAGE = 4  # most micro-batches per stage that still pay off through a smaller bubble (Huang et al., 2019)
ENOUGH_PER_STAGE = 2  # micro-batches per stage and update; splitting a preset's batch further does not pay
WHOLE_BATCH_LOAD = 0.7  # leaves room for a partition and a schedule that are chosen for micro-batches

_ONE_STAGE = "since one stage has no pipeline to fill"

Choice = tuple[int, str]  # a count, and the reason for it


def with_tested_loss(task: Task, settings: Settings, world: World, collectives: Collectives | None) -> Task:
    """Return the task with what the leader's `LossTest` finds. All ranks call it; a dry run has no `collectives`."""
    test = task.loss_test
    if test is None:
        return task
    if collectives is not None:
        collectives.connect()
    values = None
    if collectives is None or (collectives.is_leader and not collectives.joined_late):
        with GENERATOR_LOCK, startup_phase("testing the loss", quiet=True):
            values = attempt(lambda: test.run(task, settings))
    if collectives is not None:
        values = collectives.broadcast_from_zero(values)
    elif isinstance(values, UserError):
        raise values
    task = replace(task, loss_test=None)
    return test.apply(task, values, settings, pipeline=world.pipeline, pipelines=world.num_pipelines)


def may_check_batches(decisions: Decisions, memory: MemoryModel, collectives: Collectives | None) -> bool:
    """Return whether batches are split, except that any one may run whole. All ranks call it."""
    settings = decisions.settings
    if settings.task != FIT or decisions.asked.microbatches is not None:
        return False

    def answer() -> bool:
        coupling = memory.task.coupling
        if coupling is None or not coupling.is_per_batch or memory.task.needs_single_samples:
            return False
        schedule = schedule_of(settings.pipeline)
        # A relaunch plans its layout for the memory that micro-batches need.
        if schedule.delayed or not schedule.splits_batches or current_attempt(os.environ) is not None:
            return False
        whole = settings.trying_flushes(each_batch=True).trying_microbatches(1)
        return memory.is_ample(whole) or 0 < _load(whole, memory, 1) <= WHOLE_BATCH_LOAD

    return bool(memory.ask_leader(collectives, answer))


def choose_microbatches(
    settings: Settings,
    memory: MemoryModel,
    collectives: Collectives | None,
    stored: Mapping[str, Any],
    *,
    checks_batches: bool = False,
) -> int:
    """Return the micro-batch count that the leader chooses. All ranks call it; a dry run has no `collectives`.

    Args:
        stored: the settings of the checkpoint that the run resumes, or {}.
        checks_batches: the result of `may_check_batches`.
    """
    workers = max(memory.world.placement.depths)
    coupling = coupling_of(memory.task)
    if coupling and kept_value("microbatches", settings, stored) == 1:  # batches stay whole, also at another size
        of_checkpoint = _checkpoint_count(settings, stored, workers=workers)
    else:
        of_checkpoint = _count_for_checkpoint_size(settings, stored, workers=workers)
    choose = partial(_choose, settings, memory, stored)
    if checks_batches:
        unchecked = replace(memory.task, coupling=INDEPENDENT._replace(fewest_samples=memory.task.loss_samples))
        choose = partial(
            _for_speed, settings, replace(unchecked, has_count=True), workers=workers, device=memory.world.device.type
        )
    count: int
    count, reason = of_checkpoint or memory.ask_leader(collectives, choose)
    schedule_of(settings.pipeline).check_microbatches(count, workers=workers)
    if checks_batches and count > 1:
        logger.info(
            f"{count} micro-batches per batch, {reason}; the loss adds means with several counts, so a batch in which "
            "these are not proportional runs whole"
        )
    elif of_checkpoint and memory.task.coupling and coupling and count > 1:
        warn_of_kept_count(count, memory.task)
    else:
        _log_count(count, reason, coupling, _cure(settings, memory.task))
    return count


def script_counts(settings: Settings, *, workers: int, has_batch_norm: bool = False) -> list[int]:
    """Return the numbers of micro-batches for a script's batch; a new run takes the first that fits in memory."""
    most = settings.num_microbatches
    if not settings.has_script_batch_to_cut:
        return [most]
    enough: float = most
    if workers == 1:
        enough = 1
    elif "batch_size" in settings.from_preset and schedule_of(settings.pipeline).spans_updates:
        enough = ENOUGH_PER_STAGE * workers / settings.accumulate
    if has_batch_norm:
        most = min(most, _batch_norm_limit(settings, workers))
    counts = [count for count in (1, 2) if max(enough, _min_count(settings, workers)) <= count < most]
    counts.append(most)
    of_profile = _profiled_count(settings, counts)
    if workers == 1 or of_profile is None or (has_batch_norm and of_profile > _batch_norm_limit(settings, workers)):
        return counts
    return [of_profile]


def _batch_norm_limit(settings: Settings, workers: int) -> int:
    """Return the most micro-batches for a built-in model with BatchNorm."""
    return 1 if workers == 1 else max(1, settings.smallest_batch_size // BATCH_NORM_SAMPLES)


def choose_script_microbatches(
    settings: Settings, memory: MemoryModel, collectives: Collectives | None, stored: Mapping[str, Any]
) -> int:
    """As `choose_microbatches`, for a run with `has_script_batch_to_cut`."""
    if memory.task.emulated_timing:  # its times are those of the micro-batches that it was made for
        return settings.num_microbatches
    workers = max(memory.world.placement.depths)
    if settings.measure:  # a profile serves to plan pipelines
        workers = max(2, workers)
    coupling = coupling_of(memory.task)
    is_built_in = memory.task.coupling is None and not is_plugin(settings.model)

    def choose() -> Choice:
        if coupling and not is_built_in:
            return _for_coupled(settings, memory, coupling, stored)
        *fewer, most = script_counts(settings, workers=workers, has_batch_norm=coupling is not None)
        if workers > 1 and changing_tensor(settings, memory.task.model):  # see `choose_flushes`
            fewer = []
        for count in fewer:
            if load_unless_ample(memory, None, settings.trying_microbatches(count)) <= MAX_LOAD:
                if workers > 1:
                    return count, f"since an update has {settings.accumulate} batches"
                return count, "to fit in memory" if count > 1 else _ONE_STAGE
        if coupling is None:
            return most, "to fit in memory" if workers == 1 and most > 1 else ""
        limit = _batch_norm_limit(settings, workers)
        needed, reason = _for_coupled(settings, memory, coupling, stored, harmless=most, limit=limit)
        if needed > most or workers == 1:
            return needed, reason
        return most, f"to leave BatchNorm {BATCH_NORM_SAMPLES} samples" if most < settings.num_microbatches else ""

    count = _stored_script_count(stored) if stored else None
    is_resumed = count is not None and count >= _min_count(settings, workers)
    if count is None or not is_resumed:
        count, reason = memory.ask_leader(collectives, choose)
        assert count is not None
        count = min(count, max(_min_count(settings, workers), settings.smallest_batch_size // memory.task.loss_samples))
    else:
        reason = "as in the checkpoint" if count != settings.num_microbatches else ""
        if settings.nominal_batch_sizes:  # a relaunch has divided the global batch anew
            count = ceil(count * settings.batch_size / settings.nominal_batch_size)
    count = min(count, settings.smallest_batch_size)
    if is_resumed and coupling and count > 1 and not is_built_in:
        warn_of_kept_count(count, memory.task)
    elif reason and reason != _ONE_STAGE:
        _log_count(count, reason, None if is_built_in else coupling, _cure(settings, memory.task))
    return count


def _stored_script_count(stored: Mapping[str, Any]) -> int | None:
    """Return the micro-batches per batch with which a checkpoint's job began, before any relaunch."""
    if stored["batch_sizes"] and stored["nominal_microbatches"] and stored_microbatches(stored):
        count: int = stored["nominal_microbatches"] // len(stored["nominal_batch_sizes"])
        return count
    return stored_microbatches(stored)


def _cure(settings: Settings, task: Task) -> str:
    """Return what lets the stages overlap without changing the result, if batches stay whole."""
    is_trainer = task.own_accumulate is not None
    if task.coupling is not None and task.coupling.may_be_mean and settings.task == FIT:
        option = "trainer.loss_is_mean_over" if is_trainer else "count="
        return f"if it is a mean, give the number of its items as {option} to let the stages overlap; "
    if task.train is None and not is_trainer:  # a `Pipeline` makes an update of each batch
        return ""
    return f"the stages overlap with {'gradient_accumulation_steps' if is_trainer else '--accumulate'}; "


def _log_count(count: int, reason: str, coupling: Coupling | None, cure: str) -> None:
    if coupling is None or reason == _ONE_STAGE:
        remark = "--microbatches overrides this"
    elif count == 1:
        remark = f"{cure}--microbatches would trade the result for speed"
    else:
        remark = f"the result differs from that of whole batches, since {coupling.reason}"
    plural = "es" if count > 1 else ""
    logger.info(f"{count} micro-batch{plural} per batch, {reason}; {remark}")


def warn_of_kept_count(count: int, task: Task) -> None:
    """Warn if a resumed run goes on splitting batches that a new run would keep whole."""
    coupling = task.coupling
    if count > 1 and coupling is not None and coupling.reason and not task.checks_batches:
        logger.warning(
            f"{count} micro-batches per batch, as in the checkpoint; the result differs from that of whole batches, "
            f"since {coupling.reason}; --microbatches 1 keeps them whole"
        )


def kept_microbatches(decisions: Decisions, stored: Mapping[str, Any], *, workers: int) -> int | None:
    """Return the micro-batch count of a checkpoint's `stored` settings; None if unusable, or if the user gives one."""
    settings = decisions.before_startup
    of_checkpoint = _checkpoint_count(settings, stored, workers=workers)
    return of_checkpoint[0] if of_checkpoint and settings.chooses_microbatches else None


def _checkpoint_count(settings: Settings, stored: Mapping[str, Any], *, workers: int) -> Choice | None:
    """Return the checkpoint's micro-batch count, if this run can use it."""
    if settings.nominal_batch_sizes:  # the pipelines' shares have changed
        return None
    count = kept_value("microbatches", settings, stored)
    if count is not None and _min_count(settings, workers) <= count <= settings.smallest_batch_size:
        return count, "as in the checkpoint"
    return None


def _count_for_checkpoint_size(settings: Settings, stored: Mapping[str, Any], *, workers: int) -> Choice | None:
    """Return the count that keeps the checkpoint's micro-batch size, on which memory and BatchNorm depend."""
    count = kept_value("microbatches", settings, stored)
    if count is None or stored["batch_size"] == settings.batch_size or stored["batch_sizes"] or settings.batch_sizes:
        return _checkpoint_count(settings, stored, workers=workers)
    count, rest = divmod(count * settings.batch_size, stored["batch_size"])
    if rest or count < _min_count(settings, workers):
        return None
    return count, "to keep the checkpoint's micro-batch size"


def _min_count(settings: Settings, workers: int) -> int:
    return workers if schedule_of(settings.pipeline).delayed else 1


def _choose(settings: Settings, memory: MemoryModel, stored: Mapping[str, Any]) -> Choice:
    task = memory.task
    model = memory.task.model
    if task.needs_single_samples:
        return settings.smallest_batch_size, "since the samples differ in shape"
    coupling = coupling_of(task)
    fewest = _min_count(settings, max(memory.world.placement.depths))
    if not coupling and task.loss_samples > 1 and _max_count(settings, task, settings.smallest_batch_size) < fewest:
        coupling = Coupling(SINGLE_SAMPLES)
    if coupling:
        return _for_coupled(settings, memory, coupling, stored)
    if isinstance(model, CutModel) and model.recipe.needs_full_microbatch:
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


def _for_coupled(
    settings: Settings,
    memory: MemoryModel,
    coupling: Coupling,
    stored: Mapping[str, Any],
    *,
    harmless: int = 1,
    limit: int = 1,
) -> Choice:
    """Return `harmless`, or more if the schedule or the memory needs more.

    Raises:
        UserError: a new run needs more than `limit`.
    """
    workers = max(memory.world.placement.depths)
    count = max(harmless, _min_count(settings, workers))
    need = f"--pipeline {settings.pipeline} needs one micro-batch per stage"
    remedy = "choose --pipeline 1f1b"
    # An estimate may be too high, so only a clear excess ends a run.
    max_load = 1 + SHAPE_ESTIMATE_ERROR if coupling.is_strict else MAX_LOAD
    fitting = _first_fitting(settings.trying_flushes(each_batch=True), memory, count, max_load=max_load)
    if fitting > count:
        count = fitting
        need = "larger micro-batches do not fit in memory"
        remedy = "use --recompute, more stages or a smaller --batch-size"
    if count == harmless:
        return count, _ONE_STAGE if workers == 1 else f"since {coupling.reason}"
    current = current_attempt(os.environ)
    continues = bool(stored) or (current is not None and current.is_relaunch)
    trains = not (settings.measure or settings.evaluate or (current is not None and current.only_measures))
    if trains and not continues and coupling.is_strict and limit < count <= settings.smallest_batch_size:
        raise UserError(
            f"a batch would have to run as {count} micro-batches, since {need}, but that changes the result, since "
            f"{coupling.reason}; {remedy}, or accept the change with --microbatches {count}"
        )
    return count, f"since {need}"


def _first_fitting(settings: Settings, memory: MemoryModel, fewest: int, *, max_load: float) -> int:
    """Return `fewest`, unless it needs more than `max_load` of the memory and a larger count fits."""
    if settings.no_memory_check or memory.is_ample(settings) or _load(settings, memory, fewest) <= max_load:
        return fewest
    most = _max_count(settings, memory.task, settings.smallest_batch_size)
    count = fewest
    while count < most:
        count = min(2 * count, most)
        if _load(settings, memory, count) <= (MAX_LOAD if count < most else 1.0):
            return count
    return fewest


def _load(settings: Settings, memory: MemoryModel, count: int) -> float:
    """Return the share of its memory that the fullest device needs; 0 if the model cannot be measured."""
    trial = settings.trying_microbatches(count)
    loads = []
    for pipeline in separate_pipelines(settings, memory.world):
        partition = static_partition(settings, memory.task, memory.world, pipeline)
        loads.append(memory.load(trial, partition, pipeline) or 0.0)
    return max(loads)


def _for_speed(settings: Settings, task: Task, *, workers: int, device: str) -> Choice:
    if workers == 1:
        return 1, _ONE_STAGE
    batch = task.own_batch_size or settings.batch_size
    fewest = max(settings.num_microbatches, _min_count(settings, workers))
    most = fewest if may_compare_samples(task) else MAX_PER_STAGE * workers
    most = min(most, _max_count(settings, task, most))
    first = min(most, max(fewest, workers))
    # On a GPU, short samples may take longer in several small matrix products than the bubble does.
    if device == "cuda" and not schedule_of(settings.pipeline).delayed and not may_compare_samples(task):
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
    most = max(fewest, _max_count(settings, task, settings.smallest_batch_size))
    usual = max(fewest, min(most, settings.num_microbatches))
    load = partial(_load, settings, memory)
    if most == fewest or not load(most):
        return usual
    count = fitting_count(task.own_batch_size or settings.batch_size, range(fewest, most + 1), load=load)
    if count > usual and may_compare_samples(task) and load(usual) <= MAX_LOAD:
        return usual  # the usual count fits too, and smaller micro-batches may train worse
    return count


def _max_count(settings: Settings, task: Task, wanted: int) -> int:
    """Return the most micro-batches that a batch allows; the model is tried only if `wanted` makes single samples."""
    samples = task.own_batch_size or settings.smallest_batch_size
    with GENERATOR_LOCK:
        least = 1 if 2 * wanted <= samples else max(task.least_samples, task.loss_samples)
    return max(1, min(settings.smallest_batch_size, samples // least))


def coupling_of(task: Task) -> Coupling | None:
    """Return why splitting a batch would change the result, if it would."""
    if task.coupling is not None:
        return task.coupling if task.coupling.reason else None
    with GENERATOR_LOCK:
        return BATCH_NORM if normalises_batches(task.model) else None


def may_compare_samples(task: Task) -> bool:
    """Whether the result may depend on which samples share a micro-batch, as far as the test of the loss shows."""
    model = task.model
    is_unknown = isinstance(model, CutModel) and model.recipe.loss is not default_loss and not task.has_count
    return is_unknown or bool(task.coupling and task.coupling.reason)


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
