"""Whether a run drains its pipelines once per update, or after each accumulated batch, which needs less memory.

Every start chooses anew. The choice changes no result, except for the rounding of a large tied weight's gradient where
one worker holds both uses of the weight.
"""

from pipeline.checkpointing.resume import ResumeState
from pipeline.core.config.base import FIT
from pipeline.core.log import STDOUT, get_logger
from pipeline.core.plugins import is_plugin
from pipeline.models.layered import LayeredModel
from pipeline.models.replay.cut import CutModel
from pipeline.planning.balance import MAX_LOAD
from pipeline.replicas.collectives import Collectives
from pipeline.settings import Settings
from pipeline.stage.rng import GENERATOR_LOCK
from pipeline.torch_internals import NormBase
from pipeline.train.choices.partitioning import resumed_partition, static_partition
from pipeline.train.decisions import Decided
from pipeline.train.profiling.memory_model import MemoryModel, separate_pipelines

logger = get_logger(__name__, rank_zero_only=True)

FLUSHES_EACH_BATCH = (
    "the pipeline drains after each accumulated batch, since the activations of several batches would not fit in "
    "memory; use --recompute or smaller micro-batches to reduce idle time, or --no-memory-check to try anyway"
)


def must_flush_each_batch(*, load_per_update: float, load_per_batch: float) -> bool:
    """Return whether to flush per batch, given the share of its memory that the fullest device needs either way."""
    return load_per_update > max(MAX_LOAD, load_per_batch)


def choose_flushes(
    settings: Settings, memory: MemoryModel, collectives: Collectives | None, *, resume: ResumeState | None
) -> Decided:
    """Return the leader's choice of `flushes_each_batch`. All ranks call it; a dry run has no `collectives`."""
    if memory.batches_per_flush(settings) == 1:
        return Decided()
    if settings.num_microbatches == 1 and memory.task.own_accumulate is None:
        changing = memory.ask_leader(collectives, lambda: changing_tensor(settings, memory.task.model))
        if changing:
            logger.warning(
                "warning: the pipeline drains after each accumulated batch, since a forward pass may change "
                f"{changing} in place before the backward pass of an earlier batch; if that does no harm, use "
                "--microbatches 2 or more",
                extra=STDOUT,
            )
            return Decided(flushes_each_batch=True)

    def is_short() -> bool:
        if settings.no_memory_check or memory.is_ample(settings):
            return False
        return must_flush_each_batch(
            load_per_update=highest_load(settings, memory, resume),
            load_per_batch=highest_load(settings.trying_flushes(each_batch=True), memory, resume),
        )

    if not memory.ask_leader(collectives, is_short):
        return Decided()
    logger.warning(f"warning: {FLUSHES_EACH_BATCH}", extra=STDOUT)
    return Decided(flushes_each_batch=True)


def changing_tensor(settings: Settings, model: LayeredModel) -> str:
    """Return the name of a tensor that a forward may write to, other than a norm layer's statistics; "" if none."""
    if isinstance(model, CutModel):
        return min(model.recipe.plan.written | model.recipe.plan.written_state, default="")
    if settings.task != FIT and not is_plugin(settings.model):
        return ""
    with GENERATOR_LOCK:  # a user's own blocks are never traced, so a forward may write to any buffer
        for block, skeleton in zip(model.blocks, model.skeletons, strict=True):
            for name, buffer in skeleton.named_buffers():
                owner = skeleton.get_submodule(name.rpartition(".")[0])
                if buffer.is_floating_point() and not isinstance(owner, NormBase):
                    return block.prefix + name
    return ""


def load_unless_ample(memory: MemoryModel, resume: ResumeState | None, settings: Settings) -> float:
    """Return `highest_load`, or 0 without measuring the model if memory is ample."""
    return 0.0 if memory.is_ample(settings) else highest_load(settings, memory, resume)


def highest_load(settings: Settings, memory: MemoryModel, resume: ResumeState | None = None) -> float:
    """Return the share of its memory that the fullest device needs; a generous guess if the model cannot be measured.

    If the partition is not chosen yet, the partition that needs the least memory is assumed.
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
