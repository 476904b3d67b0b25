"""Replicas of a static job: they all-reduce their gradients, and so always have the same weights.

The running statistics of norm layers are averaged at every sync point. All other buffers follow the first pipeline's
between any two updates. Everything is done by section, and all workers take their sections in the same order.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace

import torch
import torch.distributed as dist
from torch import Tensor

from pipeline.core.all_reduce_codecs import INT8, describe_codec, describe_exact_limit, exact_limit
from pipeline.core.gpu_setup_errors import starting_nccl
from pipeline.core.log import get_logger
from pipeline.core.sections import Sections
from pipeline.errors import UserError
from pipeline.loading.batch_assignment import BatchAssignment, BatchIndexSource
from pipeline.loading.epochs import OpenSegments, Segments
from pipeline.loading.sampler import TrainSampler
from pipeline.replicas.buffers import SharedBuffers
from pipeline.replicas.collectives import StaticCollectives
from pipeline.replicas.early_stop import BatchGate
from pipeline.replicas.hand_back import HandBackTerms, StaticHandBack, Untrained
from pipeline.replicas.host_reduce.rendezvous import HostRendezvous
from pipeline.replicas.protocol import Participants, ReplicaState
from pipeline.replicas.reducer import GradientReducer, ReducedSection
from pipeline.report.training_log import TrainingLog
from pipeline.stage.protocols import HandBack, NoMixer, NoReducer, Reducer
from pipeline.stage.sections import StageSection, split_stage
from pipeline.stage.stage import Stage
from pipeline.stage.state_dict import floating_buffers
from pipeline.stage.weight_average import WeightAverage
from pipeline.transport.gloo_wait import GlooWait

logger = get_logger(__name__, rank_zero_only=True)


class StaticReplicas:
    """`Replicas` over torch.distributed; the job fails if a replica is lost.

    Args:
        plan: the sampler of this pipeline; None with `OpenSegments`.
        sections: all sections of the job.
        late: names of the (tied) parameters that receive more gradient after the backward.
        shared_memory: whether replicas on the CPUs of one host may all-reduce through shared memory.
        codec: the all-reduce's codec.
        matrices: the whole model's matrices, as `exact_limit` takes them.
        has_shares: whether the pipelines differ in their numbers of micro-batches, which norm layers count.
        batch_sizes: each pipeline's batch size, by which its running statistics are weighted.

    Attributes:
        gate: gives the batches of the current segment, which may end early.
        unaveraged: at a sync point that was not scheduled, the running statistics of all replicas by name, each
            (pipelines, ...). Training continues from them, so that its result does not depend on such an interruption.
    """

    segment = 0
    owes_batches = False
    writer_pipeline = 0
    lost: tuple[int, ...] = ()

    def __init__(
        self,
        collectives: StaticCollectives,
        stage: Stage,
        plan: TrainSampler | None,
        segments: Segments | OpenSegments,
        *,
        sections: Sections,
        late: frozenset[str],
        shared_memory: bool = True,
        codec: str | None = None,
        matrices: Sequence[tuple[int, int]] = (),
        has_shares: bool = False,
        batch_sizes: tuple[int, ...] = (),
    ) -> None:
        self._collectives = collectives
        self._stage = stage
        self._shared_memory = shared_memory
        self._matrices = matrices
        self._pipelines = collectives.world.num_pipelines
        self._has_shares = has_shares
        self._batch_sizes = batch_sizes
        self._segments = segments
        self._sampler = plan
        self.gate = BatchGate()
        self._weight_average: WeightAverage | None = None
        world = collectives.world
        self._all_sections = sections if self._pipelines > 1 else Sections()
        for section in self._all_sections:
            collectives.replica_group(section.workers)
        local_sections = self._all_sections.held_by(world.pipeline, world.stage)
        self._sections = split_stage(stage, local_sections) if local_sections else ()
        self._buffers = [SharedBuffers(stage, section) for section in self._sections]
        self.unaveraged: dict[str, Tensor] = {}
        self.reducer = self._make_reducer(late, codec)
        self.mixer = NoMixer()

    def _make_reducer(self, late: frozenset[str], codec: str | None) -> Reducer:
        if self._pipelines == 1:
            return NoReducer()
        world = self._collectives.world
        if world.uses_nccl and world.replica_link is not None:
            raise UserError(
                "--hetero with between=replicas cannot slow NCCL, which carries this all-reduce; "
                "pass --device cpu, or model the slow link with heturun simulate"
            )
        if world.uses_nccl:  # NCCL sets up now, not amid the transfers of a step
            for part in self._sections:
                with starting_nccl():
                    dist.all_reduce(torch.zeros(1, device=world.device), group=self._group(part))
        is_by_stage = all(set(section.workers) == {section.number} for section in self._all_sections)
        by_number = {part.section.number: part for part in self._sections}
        rendezvous = HostRendezvous.of(world, stage=-1, enabled=self._shared_memory)
        host_of_rank = rendezvous.gather(rendezvous.host)
        hosts = []  # for each section, the hosts of its replicas
        for section in self._all_sections:
            hosts.append([host_of_rank[world.rank_of(*place)] for place in enumerate(section.workers)])
        if codec is not None:
            logger.info(describe_codec(codec, [len(set(names)) for names in hosts], nccl=world.uses_nccl))
        limit = exact_limit(self._matrices)
        if codec == INT8 and any(len(set(names)) > 1 for names in hosts):
            logger.info(describe_exact_limit(limit, [numel for numel, _ in self._matrices]))

        reduced = []
        numbers = list(by_number) if is_by_stage else range(len(self._all_sections))
        for number in numbers:  # each section takes a rendezvous of all ranks
            local = by_number.get(number)
            reduced.append(
                ReducedSection(
                    local.slots if local else (),
                    self._group(local) if local else None,
                    f"{'stage' if is_by_stage else 'section'} {number} of the other pipelines",
                    replace(rendezvous, stage=number) if local else rendezvous,
                    hosts[number],
                )
            )
        reducer = GradientReducer(
            self._stage.weights,
            reduced,
            late=late,
            codec=codec,
            exact_limit=limit,
            timeout_s=world.timeout_s,
            link=world.replica_link,
        )
        if world.uses_nccl and codec is not None:
            with starting_nccl():
                reducer.warm_up()
        return reducer

    def _group(self, local: StageSection) -> dist.ProcessGroup:
        group: dist.ProcessGroup = self._collectives.replica_group(local.section.workers)
        return group

    def attach_weight_average(self, average: WeightAverage) -> None:
        """Keep the moving average, to average its buffers; its weights are the same on all replicas."""
        self._weight_average = average

    def attach_log(self, log: TrainingLog) -> None:
        """Do nothing: no pipeline joins a static job."""

    def initial_sync(self, state: ReplicaState) -> None:
        """Copy only what a forward may change: all replicas were initialised with the same weights."""
        self.share_buffers()

    def rejoin_if_fenced(self) -> AbstractContextManager[None]:
        return nullcontext()

    def open_segment(self) -> tuple[int, BatchIndexSource]:
        """Begin the current segment; return this pipeline's first batch in it, and its batches' global indices."""
        first, stop = self._segments.batch_indices(self.segment)
        self.gate.begin(first, stop)
        return first, self.gate

    def begin_segment(self) -> BatchAssignment:
        segments = self._segments
        sampler = self._sampler
        assert isinstance(segments, Segments) and sampler is not None
        first, batch_indices = self.open_segment()
        return BatchAssignment(
            segments=segments,
            plan=sampler,
            batch_indices=batch_indices,
            first=first,
            samples=sampler,
            begin=segments.step_schedule.start * sampler.microbatches,
            end=segments.step_schedule.total_batches * sampler.microbatches,
        )

    def make_hand_back(self, assignment: BatchAssignment, terms: HandBackTerms) -> HandBack | None:
        return StaticHandBack(self.gate, terms.microbatches)

    def after_update(self, assignment: BatchAssignment, microbatch: int) -> None:
        self.share_buffers()

    def have_buffers_changed(self) -> bool:
        """Return whether this rank's buffers must be compared at the next `share_buffers`; needs no other rank."""
        return any(buffers.has_changed() for buffers in self._buffers)

    def share_buffers(self, *, are_alike: bool = False) -> None:
        for section, buffers in zip(self._sections, self._buffers, strict=True):
            if buffers.has_any:
                with self._waiting_for(self._group(section)):
                    buffers.broadcast(self._group(section), are_alike=are_alike)

    def _waiting_for(self, group: dist.ProcessGroup) -> GlooWait:
        return GlooWait(group, self._collectives.world.timeout_s)

    @torch.no_grad()
    def final_sync(self) -> None:
        early = self.gate.is_cut
        if early:
            assert isinstance(self._segments, Segments)
            self._segments.end_early(self.segment, self.gate.end)
        self.share_buffers()
        for section in self._sections:
            if buffers := floating_buffers(section.statistics):
                self._average_statistics(buffers, self._group(section), keeps_own=early)
                if self._has_shares and not early:
                    self._copy_counters(section)
            if self._weight_average is not None:
                averaged_buffers = self._weight_average.of_section(section, only_buffers=True)
                if averaged_buffers:
                    self._average_statistics(averaged_buffers, self._group(section), keeps_own=False)

    def untrained(self) -> Untrained | None:
        end = self.gate.end
        if end < self.gate.stop:
            return Untrained(end)
        return None

    def _copy_counters(self, section: StageSection) -> None:
        """Take the first pipeline's `num_batches_tracked`, as a resumed run does."""
        homes = dict.fromkeys(home for home in section.homes().values() if home.attribute == "num_batches_tracked")
        if counters := [home.buffer for home in homes if home.buffer is not None]:
            flat = torch.stack(counters)
            group = self._group(section)
            dist.broadcast(flat, src=dist.get_global_rank(group, 0), group=group)
            for counter, value in zip(counters, flat, strict=True):
                counter.data.copy_(value)

    def _average_statistics(self, buffers: list[Tensor], group: dist.ProcessGroup, *, keeps_own: bool) -> None:
        flat = torch.cat([buffer.flatten() for buffer in buffers])
        if keeps_own:
            self.unaveraged |= self._gather_statistics(flat, buffers, group)
        total_weight = self._pipelines
        if len(set(self._batch_sizes)) > 1:  # float64 leaves frozen statistics exactly as they are
            flat = flat.double() * self._batch_sizes[self._collectives.world.pipeline]
            total_weight = sum(self._batch_sizes)
        with self._waiting_for(group):
            dist.all_reduce(flat, group=group)
        means = torch.split(flat.div_(total_weight), [buffer.numel() for buffer in buffers])
        for buffer, mean in zip(buffers, means, strict=True):
            buffer.copy_(mean.view_as(buffer))

    def _gather_statistics(self, flat: Tensor, buffers: list[Tensor], group: dist.ProcessGroup) -> dict[str, Tensor]:
        rows = [torch.empty_like(flat) for _ in range(self._pipelines)]
        with self._waiting_for(group):
            dist.all_gather(rows, flat, group=group)
        columns = torch.split(torch.stack(rows), [buffer.numel() for buffer in buffers], dim=1)
        by_address = {buffer.data_ptr(): column for buffer, column in zip(buffers, columns, strict=True)}
        return {
            name: by_address[live.data_ptr()].reshape(self._pipelines, *live.shape).clone()
            for name, live in self._stage.state.model_state().items()
            if live.numel() and live.data_ptr() in by_address
        }

    @torch.no_grad()
    def restore_statistics(self, unaveraged: Mapping[str, Tensor]) -> None:
        """Replace this replica's running statistics by its rows of `unaveraged`."""
        live = self._stage.state.model_state() if unaveraged else {}
        for name, rows in unaveraged.items():
            live[name].copy_(rows[self._collectives.world.pipeline])

    def next_segment(self) -> None:
        if self._segments.has(self.segment + 1):
            self.restore_statistics(self.unaveraged)
        self.unaveraged = {}
        self.segment += 1

    def close(self) -> None:
        if isinstance(self.reducer, GradientReducer):
            self.reducer.close()

    @property
    def per_replica_kinds(self) -> tuple[str, ...]:
        return ()

    def local_weights(self) -> AbstractContextManager[None]:
        return nullcontext()

    def size_and_index(self) -> tuple[int, int]:
        return self._pipelines, self._collectives.world.pipeline

    def run_on_writer(self, write: Callable[[], None], *, last: bool) -> None:
        if self._collectives.world.pipeline == self.writer_pipeline:
            write()

    def check_may_write(self) -> None:
        return None

    def sync_stats(self) -> dict[str, float]:
        return {}

    def participants(self) -> Participants:
        all_pipelines = tuple(range(self._pipelines))
        return Participants(all_pipelines, all_pipelines)
