"""Estimate a worker's peak memory from its blocks' costs and its program, before anything is started.

weights         the newest version of all parameters; frozen ones count only here
versions        older versions, for micro-batches that are in flight across updates
optimiser       its state, and the temporaries of its step if that is the peak
gradients       ┐ at the moment when their sum peaks: in a backward, an update or at a sync point
activations     │ for micro-batches in flight, plus the workspace of one block's backward
communication   ┘ messages in transit, and the synchroniser's state and buffers

Validation runs the same micro-batches without gradients or saved activations, so it is never the peak.

CUDA graphs keep their memory for good: a pool for each micro-batch in flight, and one for the backward passes.
"""

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import astuple, dataclass, replace
from functools import cached_property

from pipeline.core.actions import BACKWARD_SHARES, Action, Op
from pipeline.core.launch_costs import max_queued_forwards
from pipeline.core.memory_footprint import BF16_BUCKETS, BUCKETS, NO_FOOTPRINT, STAGED_SHARE, Footprint
from pipeline.models.memory_terms import NO_SCRATCH, BlockMemory, StepScratch, block_memory
from pipeline.models.profile_file import BlockCost, TiedSize
from pipeline.schedules.orders import Schedule
from pipeline.schedules.pipeline_spec import Partner, PipelineSpec, TieLink
from pipeline.schedules.prediction import records_two_steps
from pipeline.schedules.program import max_in_flight, peak_versions, receive_buffers, recomputed_stages, updates_of

COMPARED_COPIES = 4  # of a stage's gradients, while a new CUDA graph is compared with eager passes


@dataclass(frozen=True, kw_only=True)
class WorkerMemory:
    """A worker's memory in bytes, by purpose.

    Attributes:
        eager_pass: the room that must stay free beside CUDA graphs, for a short batch or a validation.
    """

    weights: int
    versions: int
    optimiser: int
    gradients: int
    activations: int
    communication: int
    eager_pass: int = 0

    @property
    def total(self) -> int:
        return self.with_eager_pass - self.eager_pass

    @property
    def with_eager_pass(self) -> int:
        return sum(astuple(self))


@dataclass(frozen=True)
class _HeldStage:
    """One stage's blocks, and the bytes of its input (`entering`) and output (`leaving`; 0 on the last stage)."""

    names: Sequence[str]
    blocks: Sequence[BlockMemory]
    entering: int
    leaving: int

    @cached_property
    def trained(self) -> int:
        return sum(block.trained for block in self.blocks)

    @cached_property
    def kept(self) -> int:
        """The bytes that one micro-batch holds from its forward to its backward."""
        return self.entering + sum(block.kept for block in self.blocks)

    @property
    def recorded(self) -> int:
        """The bytes of the gradients that a split backward holds between its halves: about one per activation."""
        return self.kept

    def backward(self, *, fresh: bool) -> Iterator[tuple[int, int]]:
        """Yield (gradient bytes, activation bytes) of one micro-batch during each block's backward, last block first.

        `fresh` means that no gradients have been accumulated yet, so only the later blocks' gradients exist. Otherwise
        a new gradient briefly coexists with the accumulated one.
        """
        saved_bytes = self.kept + self.leaving  # the outputs live until the backward ends
        done = 0
        for block in reversed(self.blocks):
            done += block.trained
            yield (
                (done, saved_bytes + block.workspace)
                if fresh
                else (self.trained, saved_bytes + block.workspace + block.largest)
            )
            saved_bytes -= block.kept


def estimate_memory(
    costs: Sequence[BlockCost],
    counts: Sequence[int],
    schedule: Schedule,
    spec: PipelineSpec,
    worker: int,
    *,
    moments: float = 1,
    scratch: StepScratch = NO_SCRATCH,
    footprint: Footprint = NO_FOOTPRINT,
    tied: Sequence[TiedSize] = (),
    input_bytes: int = 0,
    recompute: bool = False,
    may_try_step: bool = True,
    graphs: bool = False,
) -> WorkerMemory:
    """Return the peak memory of `worker`, on top of what its process needs without a model.

    Args:
        costs: each block's cost; a block without `activation_bytes` is counted without activations.
        counts: blocks per stage.
        moments: the optimiser's state, in copies of the trained weights: 1 for SGD with momentum, 2 for AdamW.
        footprint: the synchroniser's memory.
        input_bytes: the size of one micro-batch at the first stage.
        recompute: layers are recomputed, and store only their inputs.
        may_try_step: as for `records_two_steps`.
        graphs: the passes are replays of CUDA graphs.
    """
    stages = _held(costs, counts, spec, worker, input_bytes, recompute=recompute)
    names = {name for stage in stages.values() for name in stage.names}
    blocks = [block for stage in stages.values() for block in stage.blocks]
    again = [tie for tie in tied if tie.borrower in names]  # tied parameters count at their owner
    weights = sum(block.weights for block in blocks) - sum(tie.nbytes for tie in again)
    trained = sum(block.trained for block in blocks) - sum(tie.nbytes for tie in again if not tie.frozen)
    in_step = round(scratch.of_all * trained + scratch.of_largest * max(block.largest for block in blocks))
    borrowed = {tie.name: tie for tie in tied if tie.borrower in names and tie.owner not in names}.values()
    steady = replace(spec, batches_per_epoch=None, first=0)
    filling = spec.depth  # updates until the pipeline is full
    if schedule.flushes:
        filling = math.ceil(spec.stages / spec.microbatches)
    if schedule.spans_updates and spec.batches_per_flush > 1:  # further batches only repeat the steady state
        repeating = max(0, spec.accumulate - 4 * filling)
        # Drop a multiple of `workers` batches, so that an interleaved schedule's groups of micro-batches do not shrink.
        steady = replace(steady, accumulate=spec.accumulate - repeating // spec.workers * spec.workers)
        filling = 1
    feed = range(2 * spec.microbatches * steady.accumulate * filling)  # long enough to reach the steady state
    versions = peak_versions(updates_of(schedule, steady, worker, feed), predicts=spec.predicts_weights_on(worker))
    recomputed = recomputed_stages(schedule, steady, worker) if recompute else set()
    buckets = trained if footprint in (BUCKETS, BF16_BUCKETS) else 0
    training = (
        (min(gradients, trained), activations, in_step, trained * footprint.exchange)
        if op is Op.UPDATE
        else (max(gradients, buckets), activations, 0, trained * footprint.kept)
        for op, gradients, activations in _candidate_peaks(stages, schedule, steady, worker, feed, recomputed)
    )
    gradients, activations, stepping, exchanged = max((*training, (0, 0, 0, trained * footprint.stop)), key=sum)
    # Tied parameters: an owner buffers one message per weight version; a borrower one, or two without flushes.
    links = bytes_by_link(tied, [cost.name for cost in costs], counts, spec)
    lent = sum(versions * nbytes for (owner, _), nbytes in links.items() if owner == worker)
    lent += sum((1 + (not schedule.flushes)) * nbytes for (_, to), nbytes in links.items() if to == worker)
    ahead = 0
    if spec.ordered:
        ahead = _received_ahead(stages, links, schedule, steady, worker, feed)
        ahead += max_queued_forwards(graphs=graphs) * _messages(stages, spec)  # sends that are queued for the GPU
    memory = WorkerMemory(
        weights=weights + sum(tie.nbytes for tie in borrowed),
        versions=(versions - 1 + records_two_steps(worker, spec, may_try_step=may_try_step)) * trained,
        optimiser=round(moments * trained) + stepping,
        gradients=gradients,
        activations=activations,
        communication=_messages(stages, spec) + lent + ahead + round(exchanged),
    )
    if graphs:
        lanes = max_in_flight(schedule, steady, worker)
        pools, eager_pass = _graph_pools(stages, lanes, spec.microbatches)
        loans = sum(tie.nbytes for tie in borrowed if not tie.frozen)
        compared = COMPARED_COPIES * (trained + loans)
        memory = replace(
            memory,
            versions=memory.versions + (versions > 1) * trained + loans,
            optimiser=round(moments * trained) + in_step,
            gradients=2 * trained + compared,  # the sums, and one backward's own
            activations=pools,
            eager_pass=max(0, eager_pass - compared),
        )
    staged = min(trained * footprint.staged, STAGED_SHARE * memory.total)
    return replace(memory, communication=memory.communication + round(staged))


def _graph_pools(stages: Mapping[int, _HeldStage], lanes: Mapping[int, int], microbatches: int) -> tuple[int, int]:
    """Return the bytes of the activations in a worker's graphs, and those of a batch that runs eagerly beside them."""
    workspace = max(block.workspace for held in stages.values() for block in held.blocks)
    pools = workspace
    eager = workspace
    for stage, held in stages.items():
        input_gradient = held.entering if stage else 0
        pools += lanes[stage] * (held.kept + held.leaving + input_gradient) + held.leaving
        eager += min(lanes[stage], microbatches) * held.kept
    return pools, eager


def bytes_by_link(
    tied: Sequence[TiedSize], blocks: Sequence[str], counts: Sequence[int], spec: PipelineSpec
) -> dict[TieLink, int]:
    """Return the bytes of tied parameters per link from owner to copy, for these blocks partitioned into `counts`."""
    stages = (stage for stage, count in enumerate(counts) for _ in range(count))
    worker = {name: spec.worker_of(stage) for name, stage in zip(blocks, stages, strict=True)}
    sent = {(worker[tie.owner], worker[tie.borrower], tie.name): tie.nbytes for tie in tied if not tie.frozen}
    link_bytes = Counter[TieLink]()
    for (owner, borrower, _), nbytes in sorted(sent.items()):
        if owner != borrower:
            link_bytes[owner, borrower] += nbytes
    return dict(link_bytes)


def _held(
    costs: Sequence[BlockCost],
    counts: Sequence[int],
    spec: PipelineSpec,
    worker: int,
    input_bytes: int,
    *,
    recompute: bool,
) -> dict[int, _HeldStage]:
    """Return a worker's stages, by number."""
    stages = {}
    terms = block_memory(costs, recompute=recompute)
    for stage in spec.stages_of(worker).values():
        start = sum(counts[:stage])
        blocks = costs[start : start + counts[stage]]
        entering = costs[start - 1].output_bytes if start else input_bytes
        leaving = blocks[-1].output_bytes if stage < spec.stages - 1 else 0
        stages[stage] = _HeldStage(
            [cost.name for cost in blocks], terms[start : start + len(blocks)], entering, leaving
        )
    return stages


def _candidate_peaks(
    stages: dict[int, _HeldStage],
    schedule: Schedule,
    spec: PipelineSpec,
    worker: int,
    feed: range,
    recomputed: set[int],
) -> Iterator[tuple[Op, int, int]]:
    """Yield (operation, gradient bytes, activation bytes) at every point of the program that may be the peak."""
    persistent = set(stages) if spec.replicas > 1 else set()  # with replicas, gradients stay allocated in buckets
    in_flight = Counter[int]()
    postponed = Counter[int]()
    with_gradients = set(persistent)
    waiting = {stage: memory.entering if stage in recomputed else memory.kept for stage, memory in stages.items()}
    for action in updates_of(schedule, spec, worker, feed):
        stage = action.stage_on(worker)
        traits = action.op.traits
        if traits.makes_input_gradients or traits.ends_graph:
            (in_flight if traits.makes_input_gradients else postponed)[stage] -= 1
        others = sum(waiting[other] * count for other, count in in_flight.items())
        others += sum((stages[other].kept + stages[other].recorded) * count for other, count in postponed.items())
        other_gradients = sum(stages[other].trained for other in with_gradients - {stage})
        if traits.begins_graph:
            yield action.op, sum(stages[other].trained for other in with_gradients), others + stages[stage].kept
            in_flight[stage] += 1
        elif traits.makes_input_gradients or traits.ends_graph:
            others += stages[stage].recorded if action.op in BACKWARD_SHARES else 0
            for gradients, activations in stages[stage].backward(fresh=stage not in with_gradients):
                yield action.op, other_gradients + gradients, others + activations
            if traits.ends_graph:
                with_gradients.add(stage)
            else:
                postponed[stage] += 1
        elif action.op is Op.UPDATE:
            yield action.op, sum(stages[other].trained for other in with_gradients), others
            with_gradients = set(persistent)


def _received_ahead(
    stages: dict[int, _HeldStage],
    links: Mapping[TieLink, int],
    schedule: Schedule,
    spec: PipelineSpec,
    worker: int,
    feed: range,
) -> int:
    """Return the bytes of the extra buffers, beyond one per channel, into which NCCL receives messages ahead of use."""
    sizes: dict[Partner | None, int] = {}
    for name, stage in spec.stages_of(worker).items():
        sizes[spec.partner(Action(Op.RECV_ACTIVATION, 0, name), worker)] = stages[stage].entering
        sizes[spec.partner(Action(Op.RECV_GRADIENT, 0, name), worker)] = stages[stage].leaving
    sizes |= {Partner(borrower, "T"): nbytes for (owner, borrower), nbytes in links.items() if owner == worker}
    sizes |= {Partner(owner, "W"): nbytes for (owner, borrower), nbytes in links.items() if borrower == worker}
    buffers = receive_buffers(schedule, spec, worker, feed)
    return sum((count - 1) * sizes.get(partner, 0) for partner, count in buffers.items())


def _messages(stages: dict[int, _HeldStage], spec: PipelineSpec) -> int:
    """Return the bytes of one message at each stage boundary that leads to another worker."""
    if spec.workers == 1:
        return 0
    before = sum(memory.entering for stage, memory in stages.items() if stage > 0)
    return before + sum(memory.leaving for memory in stages.values())
