"""Build the replicas of a rank from the plan: static ones, or elastic ones with their reducer and mixer."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, cast

from pipeline.data.batch_dispatch import BatchDispatcher
from pipeline.data.epochs import Segments
from pipeline.data.sampler import TrainSampler, interleaved_sampler
from pipeline.errors import UserError
from pipeline.replicas.background import BackgroundRunner, InlineRunner, ThreadRunner
from pipeline.replicas.buffers import SharedBuffers
from pipeline.replicas.carrier import mixes_on_device
from pipeline.replicas.collectives import Collectives, StaticCollectives
from pipeline.replicas.comm_overlap import EarlyGradients, EarlyGradientsFactory
from pipeline.replicas.consensus_distance import ConsensusProbe
from pipeline.replicas.elastic import ElasticReplicas
from pipeline.replicas.elastic_collectives import ElasticCollectives
from pipeline.replicas.flat_params import StageVector
from pipeline.replicas.group_mean_mixer import GroupMeanMixer, is_plain_group_mean
from pipeline.replicas.health import NO_CHECKS, ReplicaHealth
from pipeline.replicas.mixers import DirectMixer, Mixer, NullMixer, ReceivingMixer
from pipeline.replicas.momentum import (
    DecayFirstReducer,
    KeepMomentum,
    MomentumPolicy,
    QuasiGlobalMomentum,
    ResetMomentum,
)
from pipeline.replicas.protocol import Replicas
from pipeline.replicas.reducer import SynchroniserReducer, averages_gradients
from pipeline.replicas.static import StaticReplicas
from pipeline.replicas.sync_driver import CommContext
from pipeline.stage.executor import NoReducer, Reducer, WeightMixer
from pipeline.stage.stage import Stage
from pipeline.sync import BaseSynchroniser, make_synchroniser
from pipeline.sync.config import AveragingConfig
from pipeline.sync.factory import momentum_before_compression
from pipeline.sync.parameter_server.dist_async import DistAsync
from pipeline.sync.parameter_server.hetpipe import HetPipe
from pipeline.sync.protocol import begin_anew, pushes_early
from pipeline.sync.registry import is_elastic
from pipeline.train.plan import RunPlan, Task, make_sampler, partitioned_order, samples_read
from pipeline.train.stateful import Stateful, SynchroniserState
from pipeline.transport.protocol import Transport

BACKGROUND_TIMEOUTS = 3  # the deadline of a background job, in timeouts: it may wait several times


@dataclass(frozen=True)
class SyncComponents:
    """A rank's `Replicas`, and the parts of them that have state to checkpoint."""

    replicas: Replicas
    stateful: tuple[Stateful, ...] = ()
    health: ReplicaHealth = NO_CHECKS


def plan_segments(plan: RunPlan, task: Task, collectives: Collectives) -> tuple[Segments, TrainSampler]:
    """Return the run's segments, and the sampler that maps a global batch index to its samples."""
    pipelines, step_schedule = collectives.world.num_pipelines, plan.step_schedule
    dispatched = isinstance(collectives, ElasticCollectives)
    per_index = plan.settings.team if dispatched else pipelines  # pipelines that share one global batch index
    sync = make_synchroniser(plan.settings)
    # If interleaved, all pipelines take part in the last update of an epoch.
    interleaved = dispatched and sync.equal_batches and averages_gradients(sync)
    shards = pipelines if interleaved else per_index
    sampler = make_sampler(
        plan.settings,
        samples_read(plan.settings, task.train.size, pipelines=pipelines),
        pipelines=shards,
        pipeline=collectives.world.pipeline % shards,
        min_samples=plan.min_samples,
        start_position=plan.position,
        order=task.order
        or partitioned_order(plan.settings, task.train, pipelines=pipelines, team=per_index if dispatched else 1),
    )
    if interleaved:
        # The pipelines then read the same samples as those of a static job.
        sampler = interleaved_sampler(sampler, team=per_index, keep_tail=plan.settings.elastic)
    segments = Segments(
        step_schedule=step_schedule,
        pipelines=pipelines // per_index,
        global_batches_per_epoch=sampler.batches_per_epoch,
        first_batch_index=sampler.first_batch,
    )
    return segments, sampler


def make_sync_components(
    plan: RunPlan,
    collectives: Collectives,
    stage: Stage,
    transport: Transport,
    *,
    segments: Segments,
    sampler: TrainSampler,
    guard: AbstractContextManager[Any],
    on_consensus_distance: Callable[[int, float], object],
    on_rejoin: Callable[[], object],
    uneven: bool = True,
) -> SyncComponents:
    """Build the replicas of this rank's stage.

    Args:
        guard: held while the weights change.
        on_consensus_distance: called with (update, distance between the replicas).
        on_rejoin: called whenever this pipeline has joined a running job.
        uneven: as `Criterion.uneven`.
    """
    if isinstance(collectives, ElasticCollectives):
        return _elastic(
            plan,
            collectives,
            stage,
            transport,
            segments=segments,
            sampler=sampler,
            guard=guard,
            on_distance=on_consensus_distance,
            on_rejoin=on_rejoin,
            uneven=uneven or plan.settings.unequal_batches or (plan.settings.team > 1 and sampler.has_unequal_batch),
        )
    assert isinstance(collectives, StaticCollectives)
    late, shared_memory = stage.late_gradient_names, not plan.settings.no_shared_memory
    return SyncComponents(StaticReplicas(collectives, stage, sampler, segments, late=late, shared_memory=shared_memory))


def _elastic(
    plan: RunPlan,
    collectives: ElasticCollectives,
    stage: Stage,
    transport: Transport,
    *,
    segments: Segments,
    sampler: TrainSampler,
    guard: AbstractContextManager[Any],
    on_distance: Callable[[int, float], object],
    on_rejoin: Callable[[], object],
    uneven: bool,
) -> SyncComponents:
    settings, world, elastic_group = plan.settings, collectives.world, collectives.elastic_group
    sync = make_synchroniser(settings)
    vector = _make_vector(settings, sync, stage)
    mixes = "parameters" in sync.acts_on
    health = _make_health(plan, sync, vector, collectives)
    mixer = _make_mixer(plan, sync, stage, vector, collectives, guard, transport, health) if mixes else NullMixer()
    dispatcher = BatchDispatcher(
        elastic_group.client, transport, stage=world.stage, stages=world.num_stages, accumulate=settings.accumulate
    )
    reducer = _make_reducer(plan, sync, stage, vector, collectives, mixer, health, uneven=uneven)
    in_lockstep = sync.acts_on == {"gradients"} and settings.team == 1
    replicas = ElasticReplicas(
        elastic_group,
        late=collectives.joined_late,
        segments=segments,
        plan=sampler,
        dispatcher=dispatcher,
        sync=sync,
        reducer=reducer,
        mixer=mixer,
        probe=ConsensusProbe(
            elastic_group.client.gather,
            StageVector(stage).flat_weights,
            every=settings.consensus_every,
            stages=world.num_stages,
            report=on_distance,
        ),
        begin=lambda: begin_anew(
            sync, vector.flat_weights().clone(), vector.parts, elastic_group.comm_context.replica_context
        ),
        on_rejoin=on_rejoin,
        timeout_s=world.timeout_s,
        per_replica_momentum=mixes and (stage.optimizer_keys != frozenset() or plan.clips_with_lag),
        follows_team_leader=world.pipeline % settings.team > 0,
        interruptible=settings.checkpoint is not None,
        copy_buffers=partial(SharedBuffers(stage).exchange, context=elastic_group.comm_context),
        take_group=cast(SynchroniserReducer, reducer).take_group if in_lockstep else lambda: None,
        health=health,
    )
    return SyncComponents(replicas, (SynchroniserState(sync, vector),), health)


def _make_health(
    plan: RunPlan, sync: BaseSynchroniser, vector: StageVector, collectives: ElasticCollectives
) -> ReplicaHealth:
    """Return the checks of this replica; none where gradients reach servers before they can be checked."""
    settings, world = plan.settings, collectives.world
    if (
        settings.nan == "off"
        or not is_elastic(settings.synchroniser)
        or sync.overlaps_push
        or sync.server_side_optimizer
    ):
        return NO_CHECKS
    name = f"stage {world.stage} of pipeline {world.pipeline}"
    return ReplicaHealth(collectives.elastic_group.client, weights=vector.weights, name=name)


def _make_vector(settings: AveragingConfig, sync: BaseSynchroniser, stage: Stage) -> StageVector:
    vector = StageVector(
        stage,
        gradients=sync.server_side_optimizer,
        state=settings.sync_momentum == "average",
        buffers=settings.sync_buffers,
    )
    if isinstance(sync, DistAsync):
        sync.unused = vector.unused
    return vector


def _make_reducer(
    plan: RunPlan,
    sync: BaseSynchroniser,
    stage: Stage,
    vector: StageVector,
    collectives: ElasticCollectives,
    mixer: WeightMixer,
    health: ReplicaHealth,
    *,
    uneven: bool,
) -> Reducer:
    if "gradients" not in sync.acts_on:
        return NoReducer()
    comm_context = _comm_context(collectives, sync, "gradients")
    longest_s = BACKGROUND_TIMEOUTS * collectives.world.timeout_s
    make = partial(
        SynchroniserReducer,
        stage.weights,
        vector,
        sync,
        comm_context,
        mixer,
        find_unused_parameters=True,
        uneven=uneven,
        ends_epoch=lambda step: plan.step_schedule.ends_epoch(plan.step_schedule.batch_after(step)),
        health=NO_CHECKS if plan.settings.amp == "fp16" else health,  # loss scaling makes gradients overflow
    )
    if momentum_before_compression(plan.settings):
        return cast(Reducer, DecayFirstReducer(make(), stage, weight_decay=plan.settings.weight_decay))
    if not sync.overlaps_push:
        return make()
    background = ThreadRunner("exchanging gradients", longest_s=longest_s)
    early = _early_gradients(stage, vector, background)
    background_runner = background if _updates_incrementally(stage, sync) else None
    return make(early, background_runner)


def _comm_context(collectives: ElasticCollectives, sync: BaseSynchroniser, name: str) -> CommContext:
    """Return the context for the rounds of the reducer or the mixer, which may run at the same time."""
    carrier = None if sync.uses_servers else collectives.shared_memory_carrier(name)
    return replace(collectives.elastic_group.comm_context, carrier=carrier)


def _early_gradients(stage: Stage, vector: StageVector, background: BackgroundRunner) -> EarlyGradientsFactory:
    return lambda send: EarlyGradients(
        stage.weights, vector, late=stage.late_gradient_names, send=send, background=background
    )


def _updates_incrementally(stage: Stage, sync: BaseSynchroniser) -> bool:
    """Return whether parameters can be updated one by one, as the synchroniser's result arrives."""
    known = stage.optimizer_keys is not None  # such optimisers treat each parameter separately
    return sync.overlaps_pull and known and len(stage.weights.newest.flats) == 1


def _make_mixer(
    plan: RunPlan,
    sync: BaseSynchroniser,
    stage: Stage,
    vector: StageVector,
    collectives: ElasticCollectives,
    guard: AbstractContextManager[Any],
    transport: Transport,
    health: ReplicaHealth,
) -> Mixer:
    on_device = mixes_on_device(plan.settings.replica_transport, sync)
    if on_device:
        comm_context = replace(collectives.elastic_group.comm_context, carrier=collectives.nccl_carrier())
    else:
        comm_context = _comm_context(collectives, sync, "weights")
    if plan.settings.replica_transport == "nccl" and not on_device:
        how = "parameter servers" if sync.uses_servers else "a background thread"
        collectives.report_tcp_fallback(f"{plan.settings.synchroniser}, as it is set, mixes through {how}")
    longest_s, receives = BACKGROUND_TIMEOUTS * collectives.world.timeout_s, _updates_incrementally(stage, sync)
    pushes = pushes_early(sync, norm=plan.spec.norm)
    waits = sync.timing == "blocking" and not receives and not pushes
    background = InlineRunner() if waits else ThreadRunner("mixing in the background", longest_s=longest_s)
    make: Callable[..., Mixer] = ReceivingMixer if receives else Mixer
    if is_plain_group_mean(sync) and stage.weights.device.type == "cpu" and not on_device:
        make = partial(GroupMeanMixer, asks_early=plan.settings.wait != "reference")
    if type(sync) is HetPipe and waits:
        make, sync.lends_result = DirectMixer, True
    return make(
        vector,
        sync,
        comm_context,
        guard=guard,
        background=background,
        momentum=_momentum_policy(plan.settings, sync, stage),
        early=_early_gradients(stage, vector, background) if pushes else None,
        settle=transport.settle if on_device else lambda: None,
        health=health,
    )


def _momentum_policy(settings: AveragingConfig, sync: BaseSynchroniser, stage: Stage) -> MomentumPolicy:
    if settings.sync_momentum not in ("reset", "quasi-global"):
        return KeepMomentum()
    if sync.timing == "background" or (sync.every > 1 and settings.sync_momentum == "quasi-global"):
        raise UserError(
            f"--sync-momentum {settings.sync_momentum} with {settings.synchroniser} as it is set: it needs an average "
            "right after every update; choose --sync d_psgd"
        )
    if settings.sync_momentum == "reset":
        return ResetMomentum(stage)
    return QuasiGlobalMomentum(stage, momentum=settings.momentum)
