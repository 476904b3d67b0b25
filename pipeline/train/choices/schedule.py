"""The schedule where none is given.

`fit` takes a V schedule if that keeps tied weights on one worker, else 1F1B. A resumed script keeps its schedule.
"""

from collections.abc import Mapping
from typing import Any, cast

from torch import nn

from pipeline.checkpointing.resume import ResumeState, kept_value
from pipeline.core.log import get_logger
from pipeline.errors import UserError, attempt
from pipeline.models.layered import LayeredModel
from pipeline.models.profiler import tied_size
from pipeline.models.replay.cut import CutModel
from pipeline.placement import Placement
from pipeline.planning.balance import MAX_LOAD
from pipeline.planning.problem import MIN_GAIN
from pipeline.replicas.collectives import Collectives
from pipeline.schedules.orders import SCHEDULES
from pipeline.settings import FLAGS, Settings
from pipeline.stage.rng import GENERATOR_LOCK
from pipeline.train.checks.layout import check_layout
from pipeline.train.choices.partitioning import balance, check_before_measuring, resumed_partition, static_partition
from pipeline.train.decisions import Decided, Decisions
from pipeline.train.profiling.memory_model import MemoryModel
from pipeline.train.profiling.profile_cache import ProfileCache

logger = get_logger(__name__, rank_zero_only=True)

# The modules of these libraries change no gradient in place, which a split backward would refuse.
LIBRARIES = ("torch", "transformers", "peft")


def kept_schedule(decisions: Decisions, stored: Mapping[str, Any], placement: Placement) -> Decided:
    """Return and log the schedule of a checkpoint's `stored` settings, if a script has none and can still run it."""
    settings = decisions.settings
    name = kept_value("pipeline", settings, stored)
    if name in (None, settings.pipeline) or "pipeline" in decisions.by_launcher | decisions.by_startup:
        return Decided()
    if name == "hetpipe" or name not in SCHEDULES:  # only the command chooses the synchroniser, and what code runs
        logger.info(f"running {settings.pipeline}; pass --pipeline {name} to keep the checkpoint's schedule")
        return Decided(pipeline=settings.pipeline)

    kept: dict[str, Any] = {"pipeline": name}
    if stages := kept_value("stages_per_worker", settings, stored):
        kept["stages_per_worker"] = stages
    for flag in FLAGS:
        if flag.field in settings.from_preset and not flag.suits_schedule(getattr(settings, flag.field), name):
            kept[flag.field] = flag.default
    decided = cast(Decided, kept)
    if isinstance(attempt(lambda: check_layout(decisions.add(**decided).settings, placement)), UserError):
        logger.info(f"running {settings.pipeline}, since the checkpoint's --pipeline {name} does not suit this run")
        return Decided(pipeline=settings.pipeline)
    logger.info(f"keeping --pipeline {name} from the checkpoint; pass --pipeline {settings.pipeline} to change that")
    return decided


def choose_schedule(
    settings: Settings,
    memory: MemoryModel,
    collectives: Collectives | None,
    *,
    profile: ProfileCache,
    resume: ResumeState | None,
) -> str:
    """Return the schedule that the leader chooses. All ranks call it; a dry run has no `collectives`.

    A resumed run that can keep its partition keeps its schedule.
    """
    names = _candidates(settings, memory)
    if not names:
        return settings.pipeline

    def choose() -> str:
        for name in (settings.pipeline, *names):
            if resumed_partition(settings.trying_schedule(name), memory.task, memory.world, resume=resume) is not None:
                return name
        if collectives is not None:
            check_before_measuring(settings, memory.task, collectives)
        return _fastest(settings, names, memory, profile)

    if collectives is not None:
        profile.devices.gather(collectives)
    chosen: str = memory.ask_leader(collectives, choose)
    return chosen


def _candidates(settings: Settings, memory: MemoryModel) -> list[str]:
    """Return the V schedules that can train what 1F1B does here; none for a model without tied weights."""
    task = memory.task
    world = memory.world
    model = task.model
    may_choose = task.chooses_schedule and settings.partition is None and settings.stages_per_worker is None
    if not may_choose or not world.placement.is_rectangle:
        return []
    max_workers = len(model.blocks) // 2  # a V has two stages per worker
    if not 1 < world.num_stages <= max_workers:
        return []
    if static_partition(settings, task, world):
        return []
    with GENERATOR_LOCK:
        if not tied_size(model):
            return []
        if isinstance(model, CutModel) and model.recipe.plan.outer_changes:  # a worker would apply them twice
            return []
    names = ["1f1b-v"]
    is_compiled = settings.compile or (isinstance(model, CutModel) and model.recipe.backend is not None)
    if not is_compiled and settings.cuda_graphs != "on" and _may_split(model):
        names.append("zb-v")
    return names


def _may_split(model: LayeredModel) -> bool:
    """Return whether the model's backward is known to be safe to split, as zero-bubble schedules do."""

    def is_plain(module: nn.Module) -> bool:
        hooks = module._backward_hooks or module._backward_pre_hooks or module._forward_hooks
        library = type(module).__module__.partition(".")[0]
        return library in LIBRARIES and not hooks

    return isinstance(model, CutModel) and all(map(is_plain, model.recipe.template.modules()))


def _fastest(settings: Settings, names: list[str], memory: MemoryModel, profile: ProfileCache) -> str:
    """Return the best schedule. The V may be slightly slower than 1F1B, since it saves a copy of the tied weights."""
    costs, counts = balance(settings, memory, profile=profile)
    blocks = len(profile.model.blocks)
    if not costs.step_times.separates_ties(counts) or blocks < 2 * memory.world.num_stages:
        return settings.pipeline
    best = settings.pipeline
    limit_s = costs.step_times.seconds(counts) * MIN_GAIN
    for name in names:
        candidate = settings.trying_schedule(name)
        costs, counts = balance(candidate, memory, profile=profile)
        seconds = costs.step_times.seconds(counts)
        if seconds <= limit_s and not costs.step_times.separates_ties(counts):
            fits = memory.is_ample(candidate)
            if not fits and blocks == len(memory.task.model.blocks):  # else `counts` refer to coarser blocks
                load = memory.load(candidate, counts) or 1.0  # an unknown load counts as full
                fits = load <= MAX_LOAD
            if fits:
                best = name
                limit_s = seconds / MIN_GAIN
    return best
