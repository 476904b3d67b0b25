"""Derive from the blocks' times the speed that a pipeline's image loaders must keep up with. It changes no result."""

from dataclasses import replace

from pipeline.errors import UserError, attempt
from pipeline.replicas.collectives import Collectives
from pipeline.train.choices.partitioning import costs_of_ranks, may_use_gpus
from pipeline.train.choices.speed_advice import costs_of_plan, is_long
from pipeline.train.plan import RunPlan
from pipeline.train.profiling.memory_model import MemoryModel
from pipeline.train.profiling.profile_cache import ProfileCache


def with_measured_speed(
    plan: RunPlan, memory: MemoryModel, collectives: Collectives, *, profile: ProfileCache
) -> RunPlan:
    """Return the plan with its `peak_samples_per_s`, if GPUs train on images and their times are known; collective."""
    settings = plan.settings
    # Both tests have the same result on all ranks, which then need not wait for the leader.
    if not may_use_gpus(settings, memory.world.placement) or not memory.task.imagenet_style:
        return plan
    has_file = settings.emulates_profile or settings.profile is not None
    if not (has_file or profile.devices.is_gathered or is_long(plan)):
        return plan

    def measure() -> float | None:
        samples_per_s = attempt(lambda: _peak_samples_per_s(plan, memory, profile))
        if isinstance(samples_per_s, UserError):  # training does not need the costs, so ignore the error
            return None
        return samples_per_s

    return replace(plan, peak_samples_per_s=memory.ask_leader(collectives, measure))


def _peak_samples_per_s(plan: RunPlan, memory: MemoryModel, profile: ProfileCache) -> float | None:
    """Return the speed of a pipeline whose workers never wait, and all have the job's fastest device."""
    measured = costs_of_plan(plan, memory, profile)
    if measured is None:
        return None
    by_rank = costs_of_ranks(plan.settings, measured, memory.world, profile)
    fastest_s = min(sum(block.forward_s + block.backward_s for block in device.costs) for device in by_rank)
    if fastest_s <= 0:
        return None
    return plan.spec.workers * measured.conditions.batch / fastest_s
