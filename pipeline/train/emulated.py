"""The task of --emulate: a model that only waits, on synthetic samples, so that no data set is needed."""

import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import permutations
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray

from pipeline.cluster.world import World
from pipeline.core.actions import Op
from pipeline.core.nccl_kernels import uses_duplex
from pipeline.core.replica_link import ReplicaLink
from pipeline.core.stateless_rng import draw
from pipeline.errors import UserError
from pipeline.hetero.emulator.device import Durations, EmulatedDevice, EmulatedHost
from pipeline.hetero.emulator.model import EmulatedBlock, EmulatedCriterion, emulated_model, samples
from pipeline.hetero.emulator.nccl import EmulatedNccl
from pipeline.hetero.emulator.precise_sleep import DeadlineClock, SleepClock
from pipeline.hetero.emulator.profiled_model import profiled_model
from pipeline.hetero.emulator.spec import Emulation, parse_emulate
from pipeline.hetero.load import read_profile
from pipeline.hetero.throttled_transport import ThrottledTransport
from pipeline.loading.loader import Batch, Key
from pipeline.models.layered import LayeredModel
from pipeline.models.partition import stage_ranges
from pipeline.models.profile_file import BlockCost, Profile, TiedSize, read_profile_file
from pipeline.planning.device_types import resized
from pipeline.planning.links import link_between
from pipeline.schedules.prediction import prediction_cost
from pipeline.settings import Settings
from pipeline.stage.optim.factory import make_optimizer
from pipeline.train.choices.layout_costs import runs_over_nccl
from pipeline.train.lr.large_batch import batches_per_update
from pipeline.train.plan import EmulatedTiming, RunPlan, Task, microbatch_size
from pipeline.transport.protocol import Transport, WorkerId

STEPS = 100  # updates per epoch without --max-steps
SAMPLE_BYTES = 8  # bytes per sample that are sent between two stages


@dataclass(frozen=True, eq=False)
class RowSamples:
    """Samples that are the rows of an array, (size, ...)."""

    rows: NDArray[np.float32]

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, key: Key) -> Batch:
        index = key if isinstance(key, int) else key[1]
        batch_of_one = torch.from_numpy(self.rows[[index]])
        return (batch_of_one[0],)

    def together(self, keys: list[tuple[int, int]]) -> Batch:
        """Return a stacked micro-batch; NumPy is five times as fast as torch at selecting so few rows."""
        return (torch.from_numpy(self.rows[[index for _, index in keys]]),)


@dataclass(frozen=True, kw_only=True)
class NumberedSamples:
    """A synthetic split whose targets are the first column of its inputs."""

    inputs: RowSamples
    targets: RowSamples
    size: int


def make_emulated(settings: Settings, *, stages: int, pipelines: int, clock: DeadlineClock | None = None) -> Task:
    """Return the task of a run with --emulate; an epoch has --max-steps updates, or 100.

    Args:
        stages: the workers per pipeline.

    Raises:
        UserError: --emulate is invalid.
    """
    clock = clock or SleepClock()
    if settings.emulates_profile:
        _warm_up(Emulation(0, 0))
        by_block = [_durations(cost) for cost in emulated_profile(settings).costs]
        timing = EmulatedTiming({}, clock, by_block)
    else:
        emulation = parse_emulate(settings.emulate or "")
        _warm_up(emulation)
        seconds = {Op.FORWARD: emulation.forward_ms / 1e3, Op.BACKWARD: emulation.backward_ms / 1e3}
        timing = EmulatedTiming(seconds, clock)
    accumulate = batches_per_update(settings, pipelines=pipelines)
    size = settings.global_batch_size(pipelines) * accumulate * (settings.max_steps or STEPS)
    rows = samples(size, draw(settings.seed)).numpy()
    return Task(
        model=model_to_emulate(settings, stages=stages),
        criterion=EmulatedCriterion(),
        train=NumberedSamples(inputs=RowSamples(rows), targets=RowSamples(rows[:, 0]), size=size),
        val=None,
        emulated_timing=timing,
    )


def model_to_emulate(settings: Settings, *, stages: int) -> LayeredModel:
    """Return the model of --emulate for pipelines of up to `stages` workers."""
    if settings.emulates_profile:
        profile = emulated_profile(settings)
        return profiled_model(profile.costs, _trained_ties(profile), batch=profile.conditions.batch)
    num_blocks = settings.emulate_blocks or stages * settings.num_stages_per_worker
    return emulated_model(num_blocks, parse_emulate(settings.emulate or ""))


def emulated_profile(settings: Settings, *, parts: int | None = None) -> Profile:
    """Return the first device and the links of the profile that --emulate names, scaled to the run's micro-batches.

    Args:
        parts: if given, scale the profile to the largest batch divided by `parts` instead.

    Raises:
        UserError: the file is not a profile, or conflicts with --emulate-blocks.
    """
    profile = read_profile_file(Path(settings.emulate or ""))
    if settings.emulate_blocks not in (None, len(profile.costs)):
        raise UserError(
            f"--emulate-blocks {settings.emulate_blocks} conflicts with --emulate {settings.emulate}, which has "
            f"{len(profile.costs)} blocks; remove --emulate-blocks"
        )
    if not profile.conditions.batch:
        raise UserError(
            f"--emulate {settings.emulate}: the profile's batch size is 0; set it to the size used for profiling"
        )
    names = {cost.name for cost in profile.costs}
    if any(tie.owner not in names or tie.borrower not in names for tie in _trained_ties(profile)):
        raise UserError(
            f"--emulate {settings.emulate}: the profile lists a tied weight for a layer that it does not contain; "
            "run heturun profile again"
        )
    samples = max(1, settings.batch_size // (parts or settings.num_microbatches))
    costs = resized(profile.costs, samples / profile.conditions.batch)
    return Profile(replace(profile.conditions, batch=samples), costs, links=profile.links, data=profile.data)


def _trained_ties(profile: Profile) -> list[TiedSize]:
    """Return the trained tied weights. A built-in model's profile lists none, so each is emulated as two weights."""
    if profile.data is None or profile.data.tied is None:
        return []
    return [tie for tie in profile.data.tied if not tie.frozen]


def _durations(cost: BlockCost) -> Durations:
    return {Op.FORWARD: cost.forward_s, Op.BACKWARD: cost.backward_s, Op.UPDATE: cost.update_s}


def emulated_device(timing: EmulatedTiming, plan: RunPlan, *, pipeline: int, worker: int) -> EmulatedDevice:
    """Return a worker's device, on which each stage takes as long as its blocks together."""
    settings = plan.settings
    share = settings.relative_microbatch_size(pipeline)
    if timing.by_block:  # these durations are scaled to the run's micro-batch size
        samples = settings.batch_size_of(pipeline) / settings.microbatches_of(pipeline)
        share = samples / microbatch_size(settings)
    by_block = timing.by_block or [timing.seconds] * sum(plan.counts)
    ranges = stage_ranges(plan.counts)
    by_stage = {}
    update_s = 0.0
    for key, stage in plan.spec.stages_of(worker).items():
        start, stop = ranges[stage]
        blocks = by_block[start:stop]
        by_stage[key] = {op: share * sum(block[op] for block in blocks) for op in (Op.FORWARD, Op.BACKWARD)}
        update_s += sum(block.get(Op.UPDATE, 0.0) for block in blocks)
    durations = next(iter(by_stage.values()))
    if update_s:  # a worker updates all its stages in one action
        durations[Op.UPDATE] = update_s
        durations[Op.PREDICT_WEIGHTS] = update_s * prediction_cost(worker, plan.spec)
    return EmulatedDevice(durations, timing.clock, by_stage=by_stage, host=timing.host)


def emulated_replica_link(settings: Settings, world: World) -> ReplicaLink | None:
    """Return this worker's link to its replicas, or None if --hetero slows no worker's replica link."""
    if not settings.hetero:
        return None
    slowdowns = read_profile(settings.hetero).on(world.places, seed=settings.seed)
    if not slowdowns.replica_links:
        return None
    if settings.replica_transport == "nccl":
        raise UserError("--hetero with between=replicas cannot slow NCCL; remove --replica-transport nccl")
    return ReplicaLink(partial(slowdowns.replica_bandwidth, world.places[world.rank]))


def with_emulated_links(transport: Transport, settings: Settings, world: World) -> Transport:
    """Under --emulate FILE, slow the messages between stages down to the speed of the profile's links."""
    if not settings.emulates_profile or world.num_stages == 1:
        return transport
    return ThrottledTransport(transport, stage=world.stage, limits=_link_rates(settings, world), device=world.device)


def emulates_nccl(plan: RunPlan, world: World) -> bool:
    """Return whether workers without NCCL emulate GPUs that use it, and so follow NCCL's launch order."""
    settings = plan.settings
    if not settings.emulates_profile or world.num_stages == 1 or plan.spec.ordered:
        return False
    return runs_over_nccl(settings, world.placement, emulated_profile(settings))


def with_emulated_nccl(transport: Transport, plan: RunPlan, task: Task, world: World) -> tuple[Transport, Task]:
    """Return a transport with NCCL's rules and the profile's links, and a task whose device has the same host."""
    assert task.emulated_timing is not None
    host = EmulatedHost()
    rates = _link_rates(plan.settings, world)
    nccl = EmulatedNccl(
        transport,
        host,
        bytes_per_s={source: rate for (source, to), rate in rates.items() if to == world.stage},
        reserved=plan.spec.reserved_transfers(world.stage),
        who=WorkerId(world.stage, world.pipeline, stages_per_worker=plan.spec.stages_per_worker),
        device=world.device,
        timeout_s=world.timeout_s,
        duplex=uses_duplex(plan.settings.nccl_duplex, os.environ),
    )
    return nccl, replace(task, emulated_timing=replace(task.emulated_timing, host=host))


def _link_rates(settings: Settings, world: World) -> dict[tuple[int, int], float]:
    """Return the profile's bytes per second for each ordered pair of this pipeline's workers."""
    profile = emulated_profile(settings)
    rates = {}
    for source, to in permutations(world.row, 2):
        _, bytes_per_s = link_between(source.host, to.host, profile=profile, bandwidth=settings.bandwidth)
        rates[source.stage, to.stage] = bytes_per_s
    return rates


def emulated_block_costs(settings: Settings, names: Sequence[str], *, parts: int) -> tuple[BlockCost, ...]:
    """Return the costs that --emulate gives these blocks, for one of `parts` equal parts of the largest batch."""
    if settings.emulates_profile:
        return emulated_profile(settings, parts=parts).costs
    emulation = parse_emulate(settings.emulate or "")
    batch_sizes = settings.batch_sizes or (settings.batch_size,)
    pipeline = batch_sizes.index(settings.batch_size)  # the one with the largest batch
    scale = settings.microbatches_of(pipeline) * settings.relative_microbatch_size(pipeline) / parts
    output_bytes = SAMPLE_BYTES * settings.batch_size // parts
    weight_bytes = round(emulation.param_mb * 1e6)
    forward_s = scale * emulation.forward_ms / 1e3
    backward_s = scale * emulation.backward_ms / 1e3
    cost = BlockCost("", forward_s, backward_s, output_bytes, weight_bytes)
    return tuple(replace(cost, name=name, activation_bytes=output_bytes, output_float32=0.0) for name in names)


def _warm_up(emulation: Emulation) -> None:
    """Run two steps, since torch's first steps take longer than an emulated step."""
    block = EmulatedBlock(emulation)
    inputs = torch.zeros(1, 2)
    optimizer = make_optimizer("sgd", learning_rate=0.1)(block.parameters())
    for _ in range(2):
        block(inputs)[:, 1].mean().backward()
        optimizer.step()
