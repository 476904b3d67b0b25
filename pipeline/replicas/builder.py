"""Build the elastic replicas of one stage, with their reducer and mixer, for real and simulated jobs alike.

             real job (`train/loop/build_replicas.py`)     simulator (`simulation/events/worker.py`)
weights      the stage's weights                      a few stand-in elements
group        TCP, and the coordinator's process       virtual links, and the coordinator's state machine
runtime      threads, the wall clock, shared memory   tasks and the virtual clock

Each section of the stage gets its own synchroniser, vector, mixer and endpoint. With equal pipelines, a stage is one
section.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any, cast

import torch
from torch import Tensor

from pipeline.core.peers import Group
from pipeline.loading.batch_dispatch import BatchDispatcher
from pipeline.loading.epochs import OpenSegments, Segments
from pipeline.loading.sampler import TrainSampler
from pipeline.replicas.background import BackgroundRunner, InlineRunner
from pipeline.replicas.background_mixer import BackgroundMixer
from pipeline.replicas.carrier import Carrier, mixes_on_device
from pipeline.replicas.comm_overlap import EarlyGradients
from pipeline.replicas.consensus_distance import ConsensusProbe
from pipeline.replicas.delayed_mixer import DelayedMixer
from pipeline.replicas.elastic import ElasticReplicas, ReplicaSection
from pipeline.replicas.elastic_group import ElasticGroup, Endpoint
from pipeline.replicas.flat_params import StageVector
from pipeline.replicas.health import NO_CHECKS, ReplicaHealth
from pipeline.replicas.mixer_table import mixer_for, with_rounding
from pipeline.replicas.mixers import DirectMixer, Mixer, NullMixer, ReceivingMixer
from pipeline.replicas.momentum import MomentumPolicy
from pipeline.replicas.p2p.slices import MIN_SLICE_BYTES
from pipeline.replicas.round_devices import ComputeStream, OverNccl, Prefetch, RoundDevice, SideStream
from pipeline.replicas.sections import SectionMixer, SectionReducer, SectionThreads, UntimedStats
from pipeline.replicas.sync_driver import CommContext, MixStats
from pipeline.replicas.synchroniser_reducer import SynchroniserReducer
from pipeline.stage.optim.loss_scaler import LossScaler
from pipeline.stage.protocols import NoReducer, Reducer, WeightMixer
from pipeline.stage.weights import Weights
from pipeline.sync.compression.rounded_weights import WeightRounding
from pipeline.sync.model_averaging.adpsgd import AdPsgd
from pipeline.sync.model_averaging.streaming_diloco import StreamingDiLoCo
from pipeline.sync.protocol import BaseSynchroniser, begin_anew, declares, pushes_early
from pipeline.transport.protocol import Transport


@dataclass(frozen=True, kw_only=True)
class Runtime:
    """The clock, the threads and the carriers of a worker.

    Attributes:
        background: a description of the jobs -> a new runner for them.
        section_thread: like `background`, for a section, whose job may be a whole blocking round or a final average.
        shared_memory_carrier: (endpoint, name) -> a new carrier; None if no other replica shares this host's memory.
    """

    now: Callable[[], float]
    pause: Callable[[float], object]
    background: Callable[[str], BackgroundRunner]
    section_thread: Callable[[str], BackgroundRunner]
    nccl_carrier: Callable[[Endpoint], Carrier]
    shared_memory_carrier: Callable[[Endpoint, str], Carrier | None] = lambda endpoint, name: None


@dataclass(frozen=True, kw_only=True)
class SectionParts:
    """What the replicas use of one section of their stage.

    Attributes:
        weights: the stage's weights, with their gradients.
        vector: the flat values that the synchroniser mixes.
        copy_buffers: gives a group the buffers of its first member; returns False if a member was lost.
        rounding: how the vector is rounded when it crosses hosts, in the rounds between sync points.
    """

    sync: BaseSynchroniser
    weights: Weights
    vector: StageVector
    endpoint: Endpoint
    momentum: MomentumPolicy | None = None
    copy_buffers: Callable[[Group], bool] = lambda group: True
    rounding: WeightRounding | None = None


@dataclass(frozen=True, kw_only=True)
class StageParts:
    """What the replicas use of their stage.

    Attributes:
        guard: a context that is held while the weights change.
        early_gradients: (runner, send) -> the object that sends gradients during the backward.
        updates_separately: whether each parameter can be updated by itself, as its values arrive.
        may_skip_parameters: whether a parameter may get no gradient in an update.
        has_momentum: whether the optimiser, clipping or loss scaling has state, which replicas that mix do not share.
        scaler: as in `SynchroniserReducer`.
        wrap_reducer: adds what must happen to the gradients before they are combined.
        is_hooked: as in `BackgroundMixer`.
    """

    guard: AbstractContextManager[Any]
    early_gradients: Callable[[BackgroundRunner, Callable[[Tensor, int], None]], EarlyGradients]
    updates_separately: bool = False
    may_skip_parameters: bool = False
    has_momentum: bool = False
    scaler: LossScaler | None = None
    wrap_reducer: Callable[[SynchroniserReducer], Reducer] = lambda reducer: reducer
    is_hooked: Callable[[], bool] = lambda: False


@dataclass(frozen=True, kw_only=True)
class ReplicaOptions:
    """The options of a job that decide how its replicas are built.

    Attributes:
        interruptible: whether segments may end early, for unscheduled checkpoints.
        checks_finite: whether a replica that has diverged is excluded from synchronisation with the others.
        scales_loss: whether gradients overflow by design.
        replans: whether the job runs under --replan, where replicas often start with the same state or base model.
        norm: whether the gradients are rescaled by their norm.
        uneven: whether batches of equal size may have different loss normalisers.
        stays_ahead: as in `BatchDispatcher`.
        min_overlapped_bytes: a blocking round with fewer bytes of weights is not worth a thread, and runs inline.
    """

    timeout_s: float
    team: int
    accumulate: int
    replica_transport: str
    interruptible: bool
    checks_finite: bool
    norm: bool
    uneven: bool = True
    scales_loss: bool = False
    replans: bool = False
    stays_ahead: bool = False
    min_overlapped_bytes: float = MIN_SLICE_BYTES
    consensus_every: int = 0
    first_logs: bool = False  # whether a pipeline's first worker has the loss, as in the V placement


@dataclass(frozen=True, kw_only=True)
class ReplicaBuilder:
    """Builds one worker's `ElasticReplicas`; the synchroniser's attributes decide which parts it gets."""

    sections: Sequence[SectionParts]
    stage: StageParts
    group: ElasticGroup
    transport: Transport
    runtime: Runtime
    options: ReplicaOptions

    def build(
        self,
        segments: Segments | OpenSegments,
        sampler: TrainSampler | None,
        *,
        late: bool,
        on_distance: Callable[[int, float], object] = lambda update, distance: None,
        on_rejoin: Callable[[], object] = lambda: None,
    ) -> ElasticReplicas:
        """Return the replicas; `on_distance` is called with (update, consensus distance)."""
        sync = self.sync
        group = self.group
        options = self.options
        stages = group.stages
        mixes = "parameters" in sync.acts_on
        threads = SectionThreads([self.runtime.section_thread("mixing a section") for _ in self.sections[1:]])
        sections = list(zip(self.sections, self.healths, strict=True))
        mixers = [self._make_mixer(section, health) for section, health in sections] if mixes else []
        mixer = self._combine(mixers, threads)
        reducers = []
        if "gradients" in sync.acts_on:
            reducers = [self._make_reducer(section, health, mixer, segments) for section, health in sections]
        reducer = reducers[0] if reducers else NoReducer()
        if len(reducers) > 1:
            reducer = SectionReducer(reducers, threads, stats=group.stats, now=self.runtime.now)
        for section in self.sections:
            section.sync.attach_stage(
                unused=section.vector.unused, copies_results=mixes and isinstance(mixers[0], DirectMixer)
            )
        in_lockstep = cast(list[SynchroniserReducer], reducers if not mixes and options.team == 1 else [])
        return ElasticReplicas(
            group,
            late=late,
            segments=segments,
            plan=sampler,
            dispatcher=BatchDispatcher(
                group.client,
                self.transport,
                stage=group.stage,
                stages=stages,
                accumulate=options.accumulate,
                stays_ahead=options.stays_ahead,
            ),
            sections=[self._replica_section(section, health) for section, health in sections],
            threads=threads,
            reducer=reducer,
            mixer=mixer,
            probe=ConsensusProbe(
                group.client.gather,
                {group.context_of(section.endpoint).stage: section.vector.flat_weights for section in self.sections},
                every=options.consensus_every,
                pipeline=group.pipeline,
                stages=group.comm_context.stages,
                report=on_distance,
                first_logs=options.first_logs,
            ),
            on_rejoin=on_rejoin,
            timeout_s=options.timeout_s,
            per_replica_momentum=mixes and self.stage.has_momentum,
            follows_team_leader=group.pipeline % options.team > 0,
            interruptible=options.interruptible,
            compares_state=options.replans or self.sections[0].sync.timing == "delayed",
            compares_frozen=options.replans,
            take_groups=lambda: [reducer.take_group() for reducer in in_lockstep],
            now=self.runtime.now,
            pause=self.runtime.pause,
        )

    @property
    def sync(self) -> BaseSynchroniser:
        """One section's synchroniser, for the attributes that all sections have in common."""
        return self.sections[0].sync

    @cached_property
    def healths(self) -> list[ReplicaHealth]:
        """The checks of each section; none where gradients reach servers before they can be checked."""
        if not self.options.checks_finite or self.sync.overlaps_push or self.sync.server_side_optimizer:
            return [NO_CHECKS] * len(self.sections)
        name = f"stage {self.group.stage} of pipeline {self.group.pipeline}"
        return [
            ReplicaHealth(self.group.client, weights=section.vector.weights, name=name) for section in self.sections
        ]

    def _replica_section(self, section: SectionParts, health: ReplicaHealth) -> ReplicaSection:
        sync = section.sync
        vector = section.vector
        context = self.group.context_of(section.endpoint)

        def begin() -> None:
            begin_anew(sync, vector.flat_weights(), vector.parts, context.replica_context)

        return ReplicaSection(section.endpoint, sync, begin, section.copy_buffers, health)

    def _combine(
        self, mixers: Sequence[Mixer | NullMixer], threads: SectionThreads
    ) -> Mixer | SectionMixer | NullMixer:
        if len(mixers) < 2:
            return mixers[0] if mixers else NullMixer()
        return SectionMixer(
            mixers, self.sync, threads, in_turn=self._uses_nccl, stats=self.group.stats, now=self.runtime.now
        )

    @property
    def _uses_nccl(self) -> bool:
        """Whether NCCL carries the rounds of the mixers."""
        return mixes_on_device(self.options.replica_transport, self.sync)

    def _section_context(self, endpoint: Endpoint) -> CommContext:
        context = self.group.context_of(endpoint)
        return replace(context, stats=cast(MixStats, UntimedStats(context.stats))) if self.sections[1:] else context

    def _comm_context(self, endpoint: Endpoint, name: str, *, on_device: bool = False) -> CommContext:
        """Return the context for the rounds of the reducer or a mixer, which may run at the same time."""
        context = self._section_context(endpoint)
        runtime = self.runtime
        if self.sync.uses_servers:
            return context
        carrier = runtime.nccl_carrier(endpoint) if on_device else runtime.shared_memory_carrier(endpoint, name)
        return replace(context, carrier=carrier)

    def _mixer_context(self, section: SectionParts) -> CommContext:
        context = self._comm_context(section.endpoint, "weights", on_device=self._uses_nccl)
        return replace(context, rounding=section.rounding)

    def _make_reducer(
        self, section: SectionParts, health: ReplicaHealth, mixer: WeightMixer, segments: Segments | OpenSegments
    ) -> Reducer:
        stage = self.stage
        background = self.runtime.background("exchanging gradients") if self.sync.overlaps_push else None
        reducer = SynchroniserReducer(
            section.weights,
            section.vector,
            section.sync,
            self._comm_context(section.endpoint, "gradients"),
            mixer,
            None if background is None else partial(stage.early_gradients, background),
            background if self.sync.overlaps_pull and stage.updates_separately else None,
            self.runtime.now,
            find_unused_parameters=stage.may_skip_parameters,
            uneven=self.options.uneven,
            ends_epoch=segments.ends_epoch,
            health=NO_CHECKS if self.options.scales_loss else health,
            scaler=stage.scaler,
        )
        return stage.wrap_reducer(reducer)

    def _make_mixer(self, section: SectionParts, health: ReplicaHealth) -> Mixer | NullMixer:
        """Build the mixer that `mixer_table.py` names."""
        stage = self.stage
        kind = mixer_for(section.sync, updates_separately=stage.updates_separately)
        if issubclass(kind, Mixer):
            return self._make_calling_mixer(kind, section, health)
        if kind is DelayedMixer:
            return DelayedMixer(
                section.vector,
                cast(StreamingDiLoCo, section.sync),
                self._section_context(section.endpoint),
                guard=stage.guard,
                background=self.runtime.background("exchanging a fragment"),
                now=self.runtime.now,
                health=health,
            )
        return BackgroundMixer(
            section.vector,
            self._mixer_context(section),
            guard=stage.guard,
            background=self.runtime.background("mixing in the background"),
            now=self.runtime.now,
            health=health,
            event_log=self.group.event_log,
            sections=len(self.sections),
            is_hooked=stage.is_hooked,
        )

    def _make_calling_mixer(self, kind: type[Mixer], section: SectionParts, health: ReplicaHealth) -> Mixer:
        """Build a mixer that calls the synchroniser's `mix`."""
        sync = with_rounding(section.sync, section.rounding, section.endpoint.p2p.is_remote)
        pushes = pushes_early(sync, norm=self.options.norm)
        overlaps = kind is DirectMixer and self._may_overlap(section)
        background: BackgroundRunner
        if overlaps:
            background = self.runtime.section_thread("mixing")
        elif sync.timing != "blocking" or kind is ReceivingMixer or pushes:
            background = self.runtime.background("mixing in the background")
        else:
            background = InlineRunner()
        return kind(
            section.vector,
            sync,
            self._mixer_context(section),
            guard=self.stage.guard,
            background=background,
            momentum=section.momentum,
            early=partial(self.stage.early_gradients, background) if pushes else None,
            now=self.runtime.now,
            device=self._make_device(section, health),
            health=health,
            overlaps=overlaps,
            event_log=self.group.event_log,
        )

    def _make_device(self, section: SectionParts, health: ReplicaHealth) -> RoundDevice:
        device = section.weights.device
        p2p = section.endpoint.p2p
        plain = ComputeStream(device, p2p.waiter) if device.type == "cuda" else RoundDevice()
        if self._uses_nccl:
            return OverNccl(plain, self.transport.settle, in_turn=len(self.sections) > 1)
        if device.type == "cuda" and type(section.sync) is AdPsgd:
            return SideStream(device, p2p.copier)
        if device.type == "cuda" and self._averages_through_host:
            return Prefetch(health)
        return plain

    @property
    def _averages_through_host(self) -> bool:
        """Whether the rounds average the weights as they are, over TCP or shared memory."""
        return declares(self.sync, "borrows_weights") and not self.sync.uses_servers and not self._uses_nccl

    def _may_overlap(self, section: SectionParts) -> bool:
        """Whether a blocking round may overlap the actions that do not need its result."""
        is_large = section.vector.weights * torch.float32.itemsize >= self.options.min_overlapped_bytes
        is_only_round = len(self.sections) == 1 and "gradients" not in section.sync.acts_on
        return self._averages_through_host and is_large and is_only_round
