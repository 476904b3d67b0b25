"""Whether a run replays its passes as CUDA graphs (`stage/graphs/`).

The choice comes after all that decide results, such as the micro-batches, and before the partition, which then follows
the GPUs' own times. The decided value, "on" or "off", takes the place of --cuda-graphs. A stage may still find that it
cannot capture its passes.
"""

from collections.abc import Sequence
from dataclasses import replace

from pipeline.checkpointing.resume import ResumeState
from pipeline.core.log import get_logger
from pipeline.errors import UserError, attempt
from pipeline.models.profile_file import DeviceCosts, Profile, TiedSize
from pipeline.models.profiler import tied_size
from pipeline.models.replay.batch import default_loss
from pipeline.models.replay.cut import CutModel
from pipeline.models.tensor_access import hook_tables
from pipeline.placement import Placement
from pipeline.planning.balance import MAX_LOAD
from pipeline.replicas.collectives import Collectives
from pipeline.settings import Settings
from pipeline.stage.rng import GENERATOR_LOCK
from pipeline.train.choices.compile import is_built_in
from pipeline.train.choices.layout_costs import graphs_obstacle, layout_costs
from pipeline.train.choices.partitioning import (
    balance,
    check_before_measuring,
    costs_of_ranks,
    may_use_gpus,
    measured_profile,
    resumed_partition,
    static_partition,
)
from pipeline.train.decisions import Decided
from pipeline.train.plan import Task
from pipeline.train.profiling.memory_model import MemoryModel, separate_pipelines
from pipeline.train.profiling.profile_cache import ProfileCache

logger = get_logger(__name__, rank_zero_only=True)

MIN_GAIN = 1.03  # the smallest predicted speed-up for which --cuda-graphs auto takes graphs
LIBRARIES = ("torch", "transformers")
GRAPHS_DO_NOT_FIT = "their memory pools would leave no room for an eager pass"
NO_GAIN = "they are not predicted to be faster"


def choose_graphs(
    settings: Settings,
    memory: MemoryModel,
    collectives: Collectives | None,
    *,
    profile: ProfileCache,
    resume: ResumeState | None,
) -> Decided:
    """Return and log the leader's choice. All ranks call it; a dry run has no `collectives`."""
    if settings.cuda_graphs == "off":
        return Decided()

    def why_eager() -> str:
        reason = why_not_possible(settings, memory)
        if not reason and settings.cuda_graphs == "auto":
            if collectives is not None:
                check_before_measuring(settings, memory.task, collectives)
            reason = why_unknown(settings, memory.task) or _why_not_faster(settings, memory, profile, resume)
        if not reason and not fit_in_memory(settings, memory, profile, resume):
            reason = GRAPHS_DO_NOT_FIT
        return reason

    if collectives is not None and settings.cuda_graphs == "auto":
        profile.devices.gather(collectives)
    reason = memory.ask_leader(collectives, why_eager)
    if reason:
        logger.info(describe_eager(reason))
    return Decided(cuda_graphs="off" if reason else "on")


def describe_eager(reason: str) -> str:
    """Return the line of a run that has asked for graphs, and gets none."""
    return f"running without CUDA graphs, since {reason}"


def why_not_possible(settings: Settings, memory: MemoryModel) -> str:
    """Return why no stage of a run can replay graphs, whatever its model; "" if they can."""
    world = memory.world
    if not may_use_gpus(settings, world.placement) or (world.placement.is_shape and not memory.is_for_gpus):
        return "the workers have no GPUs"
    if world.identity.threads:
        return "the workers are threads of one process"
    return graphs_obstacle(settings)


def why_unknown(settings: Settings, task: Task) -> str:
    """Return why a model may do something in Python that a replay would leave out; "" if it is known not to."""
    model = task.model
    remedy = "; --cuda-graphs on tries them"
    if not isinstance(model, CutModel):
        return "" if is_built_in(settings, task) else f"the model or its loss is not built in{remedy}"
    if model.recipe.loss is not default_loss:
        return f"the loss is not the model's own{remedy}"
    if task.train is None or task.evaluation.callbacks or task.on_epoch_end is not None:
        return f"the program's code runs between the steps{remedy}"
    for module in model.recipe.template.modules():
        if type(module).__module__.partition(".")[0] not in LIBRARIES or "forward" in vars(module):
            return f"{type(module).__name__} is not a plain class of torch or transformers{remedy}"
        if hasattr(module, "num_experts"):
            return f"a mixture of experts may take slower kernels in a graph{remedy}"
        tables = [module._forward_pre_hooks, module._forward_hooks, module._backward_pre_hooks, module._backward_hooks]
        tables += [table for parameter in module.parameters(recurse=False) for table in hook_tables(parameter)]
        hooks = [hook for table in tables for hook in table.values()]
        if any(str(getattr(hook, "__module__", "")).partition(".")[0] != "transformers" for hook in hooks):
            return f"the model has hooks{remedy}"
    return ""


def predicted_gain(
    settings: Settings,
    placement: Placement,
    profile: Profile,
    tied: Sequence[TiedSize],
    by_rank: Sequence[DeviceCosts] | None = None,
    counts: Sequence[int] | None = None,
) -> float:
    """Return the speed-up by graphs, which save launches but copy messages, and overlap no all-reduce with a backward.

    Args:
        counts: the partition; by default each way has its own balanced one.
    """
    pipeline = None if placement.is_rectangle else placement.depths.index(max(placement.depths))
    seconds = {}
    for mode in ("off", "on"):
        costs = layout_costs(replace(settings, cuda_graphs=mode), placement, profile, tied, by_rank, pipeline=pipeline)
        seconds[mode] = costs.batch_s(counts or costs.balanced())
    return seconds["off"] / seconds["on"] if seconds["on"] else 1.0


def _why_not_faster(settings: Settings, memory: MemoryModel, profile: ProfileCache, resume: ResumeState | None) -> str:
    world = memory.world
    measured = attempt(lambda: measured_profile(settings, memory.task, world, profile))
    if isinstance(measured, UserError):
        return "the model's blocks cannot be timed; --cuda-graphs on tries them"
    counts = None
    if separate_pipelines(settings, world) == [None]:
        counts = _fixed_partition(settings, memory, None, resume)
    if counts is not None and sum(counts) != len(measured.costs):  # the profile has other blocks
        counts = None
    with GENERATOR_LOCK:
        tied = tied_size(profile.model)
    by_rank = costs_of_ranks(settings, measured, world, profile)
    return "" if predicted_gain(settings, world.placement, measured, tied, by_rank, counts) >= MIN_GAIN else NO_GAIN


def fit_in_memory(settings: Settings, memory: MemoryModel, profile: ProfileCache, resume: ResumeState | None) -> bool:
    """Return whether the graphs' pools and an eager pass fit into every GPU, as far as the memory model can tell."""
    if memory.is_ample(settings):
        return True
    graphed = replace(settings, cuda_graphs="on")
    for pipeline in separate_pipelines(settings, memory.world):
        counts = _fixed_partition(settings, memory, pipeline, resume)
        if counts is None:
            _, counts = balance(graphed, memory, profile=profile, pipeline=pipeline)
        if sum(counts) != len(memory.task.model.blocks):  # the profile has whole levels as blocks
            counts = None
        if (memory.load(settings, counts, pipeline, graphs=True) or 0.0) > MAX_LOAD:
            return False
    return True


def _fixed_partition(
    settings: Settings, memory: MemoryModel, pipeline: int | None, resume: ResumeState | None
) -> Sequence[int] | None:
    """Return the partition that a pipeline keeps with or without graphs; None if start-up will balance it."""
    resumed = resumed_partition(settings, memory.task, memory.world, pipeline, resume=resume)
    if resumed is not None or (settings.partition is None and memory.world.num_stages > 1):
        return resumed
    return static_partition(settings, memory.task, memory.world, pipeline)
