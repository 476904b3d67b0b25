"""Whether a run drains its pipelines once per update, or after each accumulated batch, which needs less memory.

The choice changes no result, so every start makes it anew.
"""

from __future__ import annotations

from pipeline.checkpointing.resume import ResumeState
from pipeline.core.log import STDOUT, get_logger
from pipeline.planning.balance import MAX_LOAD
from pipeline.replicas.collectives import Collectives
from pipeline.settings import Settings
from pipeline.train.choices.partitioning import resumed_partition, static_partition
from pipeline.train.decisions import Decided
from pipeline.train.profiling.memory_model import MemoryModel, separate_pipelines

logger = get_logger(__name__, rank_zero_only=True)

FLUSHES_EACH_BATCH = (
    "the pipeline drains after each accumulated batch, since the activations of several would not fit in memory; its "
    "stages would idle less with --recompute or smaller micro-batches"
)


def must_flush_each_batch(*, load_per_update: float, load_per_batch: float) -> bool:
    """Decide by the share of its memory that the fullest device needs, with a flush per update and one per batch."""
    return load_per_update > max(MAX_LOAD, load_per_batch)


def choose_flushes(
    settings: Settings, memory: MemoryModel, collectives: Collectives | None, *, resume: ResumeState | None
) -> Decided:
    """Return the leader's choice. All ranks call it; a dry run has no `collectives`."""
    if memory.batches_per_flush(settings) == 1:
        return Decided()

    def is_short() -> bool:
        if memory.is_ample(settings):
            return False
        return must_flush_each_batch(
            load_per_update=highest_load(settings, memory, resume),
            load_per_batch=highest_load(settings.trying_flushes(each_batch=True), memory, resume),
        )

    if not memory.ask_leader(collectives, is_short):
        return Decided()
    logger.warning(f"warning: {FLUSHES_EACH_BATCH}", extra=STDOUT)
    return Decided(flushes_each_batch=True)


def highest_load(settings: Settings, memory: MemoryModel, resume: ResumeState | None = None) -> float:
    """Return the share of the fullest device that a run needs; a generous guess if its model cannot be measured.

    Where the partition is still open, it is the one that needs the least.
    """
    task = memory.task
    world = memory.world
    sizes = memory.sizes(settings) or memory.guess(settings)
    loads = []
    for pipeline in separate_pipelines(settings, world):
        counts = resumed_partition(settings, task, world, pipeline, resume=resume)
        if counts is None:
            counts = static_partition(settings, task, world, pipeline)
        loads.append(memory.load(settings, counts, pipeline, sizes=sizes) or 0.0)
    return max(loads)
