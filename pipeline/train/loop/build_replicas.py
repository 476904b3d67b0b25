"""Build a rank's `Replicas` from the plan: static replicas, or elastic replicas through `ReplicaBuilder`."""

import os
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from math import inf
from time import perf_counter, sleep
from typing import Any, cast

from torch.optim import SGD

from pipeline.checkpointing.going_back import advise_going_back
from pipeline.cluster.world import World
from pipeline.core.all_reduce_codecs import INT8, describe_codec, describe_exact_limit, exact_limit
from pipeline.core.attempt import current_attempt
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.loading.epochs import OpenSegments, Segments
from pipeline.loading.sampler import TrainSampler, interleaved_sampler
from pipeline.models.layered import LayeredModel
from pipeline.replicas.background import ThreadRunner
from pipeline.replicas.buffers import SharedBuffers
from pipeline.replicas.builder import ReplicaBuilder, ReplicaOptions, Runtime, SectionParts, StageParts
from pipeline.replicas.carrier import mixes_on_device
from pipeline.replicas.collectives import Collectives, StaticCollectives
from pipeline.replicas.comm_overlap import EarlyGradients
from pipeline.replicas.elastic_collectives import ElasticCollectives
from pipeline.replicas.elastic_group import ElasticGroup, Endpoint
from pipeline.replicas.flat_params import StageVector
from pipeline.replicas.health import NO_CHECKS, ReplicaHealth
from pipeline.replicas.momentum import (
    DecayFirstReducer,
    KeepMomentum,
    MomentumPolicy,
    QuasiGlobalMomentum,
    ResetMomentum,
)
from pipeline.replicas.p2p.slices import MIN_SLICE_BYTES, NUM_SLICES
from pipeline.replicas.protocol import Replicas
from pipeline.replicas.static import StaticReplicas
from pipeline.replicas.synchroniser_reducer import SynchroniserReducer, averages_gradients
from pipeline.stage.optim.loss_scaler import LossScaler
from pipeline.stage.optim.trial_step import has_global_post_hook, has_post_hook
from pipeline.stage.protocols import Reducer
from pipeline.stage.sections import StageSection, split_stage
from pipeline.stage.stage import Stage
from pipeline.sync import make_synchroniser
from pipeline.sync.compression.int8_rows import trained_matrices
from pipeline.sync.compression.rounded_weights import WeightRounding
from pipeline.sync.config import AveragingConfig
from pipeline.sync.factory import momentum_before_compression
from pipeline.sync.model_averaging.streaming_diloco import StreamingDiLoCo
from pipeline.sync.protocol import BaseSynchroniser, is_in_lockstep
from pipeline.sync.registry import is_elastic
from pipeline.train.loop.weight_order import distinct_parameters, weight_order
from pipeline.train.plan import RunPlan, Task, make_sampler, partitioned_order, samples_read, wanted_microbatch_size
from pipeline.train.saving.stateful import SectionSynchronisers, Stateful, SynchroniserState
from pipeline.transport.protocol import Transport

logger = get_logger(__name__, rank_zero_only=True)

BACKGROUND_TIMEOUTS = 3  # a background job's deadline, as a multiple of the timeout; the job may wait several times


@dataclass(frozen=True)
class SyncComponents:
    """A rank's `Replicas`, and the parts of them that have state to checkpoint."""

    replicas: Replicas
    stateful: tuple[Stateful, ...] = ()
    health: ReplicaHealth = NO_CHECKS
    sections: tuple[StageSection, ...] = ()  # the stage's sections, if they have separate elastic rounds


def plan_batches(plan: RunPlan, task: Task, collectives: Collectives) -> tuple[TrainSampler, int]:
    """Return the sampler that maps a global batch index to its samples, and the number of indices per job step."""
    pipelines = plan.batch.per_step
    dispatched = isinstance(collectives, ElasticCollectives)
    per_index = plan.settings.team if dispatched else pipelines  # pipelines that share one global batch index
    interleaved = dispatched and _all_make_last_update(plan, task)
    shards = pipelines if interleaved else per_index
    num_samples = samples_read(plan.settings, task.training_data.size, pipelines=pipelines)
    team = per_index if dispatched else 1
    order = task.order or partitioned_order(plan.settings, task.training_data, pipelines=pipelines, team=team)
    sampler = make_sampler(
        plan.settings,
        num_samples,
        pipelines=shards,
        pipeline=collectives.world.pipeline % shards,
        min_samples=plan.min_samples,
        wanted_samples=wanted_microbatch_size(plan.settings, task),
        start_position=plan.position,
        order=order,
    )
    if interleaved:
        # The pipelines then read the same samples as in a static job.
        sampler = interleaved_sampler(sampler, team=per_index, keep_tail=plan.settings.elastic)
    return sampler, pipelines // per_index


def _all_make_last_update(plan: RunPlan, task: Task) -> bool:
    """Return whether all elastic pipelines share an epoch's last samples, so that no pipeline skips that update."""
    sync = make_synchroniser(plan.settings)
    if not sync.equal_batches:
        return False
    if averages_gradients(sync) or plan.batch.has_shares:
        return True
    # After a skipped vote, the sync point averages the weights, but the optimisers' states would still differ.
    return is_in_lockstep(sync) and not _is_sgd_without_momentum(plan, task)


def _is_sgd_without_momentum(plan: RunPlan, task: Task) -> bool:
    if task.optimizer is None:
        return plan.settings.optimizer == "sgd" and not plan.settings.momentum
    optimizer = task.optimizer.optimizer
    return type(optimizer) is SGD and not any(group["momentum"] for group in optimizer.param_groups)


def plan_segments(plan: RunPlan, task: Task, collectives: Collectives) -> tuple[Segments, TrainSampler]:
    """Return the segments of a run that is planned in advance, and its sampler."""
    sampler, indices_per_step = plan_batches(plan, task, collectives)
    segments = Segments(
        step_schedule=plan.steps,
        pipelines=indices_per_step,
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
    segments: Segments | OpenSegments,
    sampler: TrainSampler | None,
    guard: AbstractContextManager[Any],
    on_consensus_distance: Callable[[int, float], object],
    on_rejoin: Callable[[], object],
    model: LayeredModel,
    uneven: bool = True,
) -> SyncComponents:
    """Build the replicas of this rank's stage.

    Args:
        guard: held while the weights change.
        on_consensus_distance: called with (update, distance between the replicas).
        on_rejoin: called whenever this pipeline has joined a running job.
        uneven: as `Criterion.uneven`.
    """
    codec = plan.settings.codec
    matrices = trained_matrices(distinct_parameters(model)) if codec else []
    if isinstance(collectives, ElasticCollectives):
        has_unequal_team = plan.settings.team > 1 and sampler is not None and sampler.has_unequal_batch
        uneven = uneven or plan.batch.is_unequal or has_unequal_team
        sections: tuple[StageSection, ...] = ()
        if plan.unequal:
            collectives.hold(plan.sections())
            local_sections = plan.sections().held_by(collectives.world.pipeline, collectives.world.stage)
            sections = split_stage(stage, local_sections)
        if codec is not None:
            _log_rounding(plan, collectives.world, codec, matrices)
        limit = exact_limit(_wide(matrices))
        builder = _make_builder(plan, collectives, stage, sections, transport, guard, uneven=uneven, exact_limit=limit)
        for section in builder.sections:
            sync = section.sync
            if isinstance(sync, StreamingDiLoCo):
                sync.place(weight_order(model), samples=plan.batch.sizes[collectives.world.pipeline])

        def rejoined() -> None:
            if plan.settings.amp == "fp16":
                _agree_on_loss_scale(stage.updater.scaler, collectives)
            on_rejoin()

        for health in builder.healths:
            if health is not NO_CHECKS:
                health.on_jump = partial(advise_going_back, directory=plan.settings.checkpoint, world=collectives.world)
        replicas = builder.build(
            segments, sampler, late=collectives.joined_late, on_distance=on_consensus_distance, on_rejoin=rejoined
        )
        sync_states = [SynchroniserState(section.sync, section.vector) for section in builder.sections]
        stateful = SectionSynchronisers(sync_states)
        return SyncComponents(replicas, (stateful,), builder.healths[0], sections)
    assert isinstance(collectives, StaticCollectives)
    if codec is not None and (collectives.world.num_pipelines == 1 or collectives.world.identity.threads):
        logger.info(describe_codec(codec, [1], nccl=False))
    return SyncComponents(
        StaticReplicas(
            collectives,
            stage,
            sampler,
            segments,
            sections=plan.sections(),
            late=stage.late_gradient_names,
            shared_memory=not plan.settings.no_shared_memory,
            codec=codec,
            matrices=matrices if codec == INT8 else (),
            has_shares=plan.batch.has_own_counts,
            batch_sizes=plan.batch.sizes,
        )
    )


def _log_rounding(plan: RunPlan, world: World, codec: str, matrices: Sequence[tuple[int, int]]) -> None:
    """Log which weights the codec of elastic replicas rounds."""
    hosts_by_section = []
    for section in plan.sections():
        ranks = [world.rank_of(*place) for place in enumerate(section.workers)]
        hosts_by_section.append(len({world.replica_host(rank) for rank in ranks}))
    wide = _wide(matrices)
    narrow = len(matrices) - len(wide)
    sent = codec
    if narrow:
        sent = "16-bit matrices in their own type (2 bytes per weight)"
    if narrow and wide:
        sent += f" and the others as {codec}"
    sender = plan.settings.given_synchroniser
    logger.info(describe_codec(codec, hosts_by_section, nccl=False, sender=sender, sent=sent))
    if max(hosts_by_section) > 1 and (wide or not narrow):
        sizes = [numel for numel, _ in wide]
        spared = "weights of more than 16 bits" if narrow else "weights"
        logger.info(describe_exact_limit(exact_limit(wide), sizes, codec=codec, sent=spared))


def _wide(matrices: Sequence[tuple[int, int]]) -> list[tuple[int, int]]:
    """Return the matrices of more than 16 bits; in rounds of weights, a codec leaves the others in their own type."""
    return [(numel, itemsize) for numel, itemsize in matrices if itemsize > 2]


def _agree_on_loss_scale(scaler: LossScaler, collectives: Collectives) -> None:
    """Give a pipeline one loss scale after a rejoin, in which its stages have copied the scale at different times."""
    scaler.scale, scaler.good_steps = collectives.from_last_stage([scaler.scale, scaler.good_steps])


def _min_overlapped_bytes(plan: RunPlan) -> float:
    """Return the smallest size of weights, in bytes, for which a blocking round runs on a thread."""
    if plan.settings.sync_buffers:  # forwards change the statistics
        return inf
    return MIN_SLICE_BYTES


def _make_builder(
    plan: RunPlan,
    collectives: ElasticCollectives,
    stage: Stage,
    sections: Sequence[StageSection],
    transport: Transport,
    guard: AbstractContextManager[Any],
    *,
    uneven: bool,
    exact_limit: int,
) -> ReplicaBuilder:
    settings = plan.settings
    timeout_s = collectives.world.timeout_s
    sync = make_synchroniser(settings)
    if settings.replica_transport == "nccl" and "parameters" in sync.acts_on and not mixes_on_device("nccl", sync):
        how = "parameter servers" if sync.uses_servers else "a background thread"
        collectives.report_tcp_fallback(f"{settings.synchroniser}, as configured, averages weights through {how}")
    group = collectives.elastic_group
    local_sections: Sequence[StageSection | None] = sections
    if not sections:
        local_sections = [None]  # the whole stage
    parts = []
    for section, endpoint in zip(local_sections, group.endpoints, strict=True):
        parts.append(_section_parts(plan, stage, group, section, endpoint, exact_limit))
    return ReplicaBuilder(
        sections=parts,
        stage=_stage_parts(plan, stage, parts[0].vector, guard),
        group=group,
        transport=transport,
        runtime=Runtime(
            now=perf_counter,
            pause=sleep,
            background=partial(ThreadRunner, longest_s=BACKGROUND_TIMEOUTS * timeout_s),
            section_thread=partial(ThreadRunner, longest_s=NUM_SLICES * BACKGROUND_TIMEOUTS * timeout_s),
            nccl_carrier=collectives.nccl_carrier,
            shared_memory_carrier=collectives.shared_memory_carrier,
        ),
        options=ReplicaOptions(
            timeout_s=timeout_s,
            team=settings.team,
            accumulate=settings.accumulate,
            replica_transport=settings.replica_transport,
            interruptible=plan.is_interruptible,
            checks_finite=settings.nan != "off" and is_elastic(settings.synchroniser),
            norm=plan.spec.norm,
            uneven=uneven,
            scales_loss=settings.amp == "fp16",
            replans=current_attempt(os.environ) is not None,
            stays_ahead=plan.schedule.stays_ahead(plan.spec),
            min_overlapped_bytes=_min_overlapped_bytes(plan),
            consensus_every=settings.consensus_every,
            first_logs=plan.spec.last_worker == 0,
        ),
    )


def _section_parts(
    plan: RunPlan, stage: Stage, group: ElasticGroup, section: StageSection | None, endpoint: Endpoint, exact_limit: int
) -> SectionParts:
    """Return the parts of one section (None: the whole stage). A codec leaves matrices up to `exact_limit` exact."""
    settings = plan.settings
    sync = make_synchroniser(settings)
    vector = StageVector(
        stage,
        section,
        gradients=sync.server_side_optimizer,
        state=settings.sync_momentum == "average",
        buffers=settings.sync_buffers,
    )
    momentum = None
    if "parameters" in sync.acts_on:
        momentum = _momentum_policy(settings, sync, stage, section)
    rounding = None
    if settings.codec is not None and len(set(endpoint.p2p.hosts)) > 1:
        stored = {slot.name: slot.dtype for slot in stage.weights.slots}
        rounding = WeightRounding.of(settings.codec, vector.parts, vector.dtype, exact_limit, stored)
    if rounding is not None:
        rounding.load_kernels()
    return SectionParts(
        sync=sync,
        weights=stage.weights,
        vector=vector,
        endpoint=endpoint,
        momentum=momentum,
        copy_buffers=partial(SharedBuffers(stage, section).exchange, context=group.context_of(endpoint)),
        rounding=rounding,
    )


def _stage_parts(plan: RunPlan, stage: Stage, vector: StageVector, guard: AbstractContextManager[Any]) -> StageParts:
    """Return what all sections share. `vector` serves to send gradients early, which only equal pipelines do."""
    settings = plan.settings
    any_lags = any(plan.spec_of(pipeline).lagged_norm for pipeline in range(len(plan.partitions)))
    clips_by_lagged_norm = settings.clip_grad_norm is not None and any_lags
    has_own_scale = settings.amp == "fp16" and settings.elastic

    def wrap_reducer(reducer: SynchroniserReducer) -> Reducer:
        if not momentum_before_compression(settings):
            return reducer
        return cast(Reducer, DecayFirstReducer(reducer, stage, weight_decay=settings.weight_decay))

    return StageParts(
        guard=guard,
        early_gradients=lambda background, send: EarlyGradients(
            stage.weights, vector, late=stage.late_gradient_names, send=send, background=background
        ),
        updates_separately=stage.updater.optimizer_keys is not None and len(stage.weights.newest.flats) == 1,
        may_skip_parameters=True,
        has_momentum=stage.updater.optimizer_keys != frozenset() or clips_by_lagged_norm or has_own_scale,
        scaler=stage.updater.scaler if has_own_scale else None,
        wrap_reducer=wrap_reducer,
        is_hooked=lambda: has_post_hook(stage.updater.optimizer) or has_global_post_hook(),
    )


def _momentum_policy(
    settings: AveragingConfig, sync: BaseSynchroniser, stage: Stage, section: StageSection | None
) -> MomentumPolicy:
    if settings.sync_momentum not in ("reset", "quasi-global"):
        return KeepMomentum()
    if sync.timing == "background" or (sync.every > 1 and settings.sync_momentum == "quasi-global"):
        raise UserError(
            f"--sync-momentum {settings.sync_momentum} cannot be used with {settings.synchroniser} as configured: "
            "this option needs the replicas to average their weights right after every update; choose --sync d_psgd"
        )
    if settings.sync_momentum == "reset":
        return ResetMomentum(stage, section)
    return QuasiGlobalMomentum(stage, section, momentum=settings.momentum)
