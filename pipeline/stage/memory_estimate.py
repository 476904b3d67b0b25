"""What a worker needs of memory, worked out from what its blocks cost and from its program, before anything is started.

weights         the newest version of all parameters
versions        older ones, for micro-batches that are in flight across updates
optimiser       momenta, each as large as the weights
gradients       ┐ at the moment at which the three together are largest, be it in a backward, an update or a stop:
activations     │ of micro-batches in flight, and what one block's backward needs besides
communication   ┘ messages on their way, and all that the synchroniser remembers, works on and exchanges
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import astuple, dataclass, replace

from pipeline.core.actions import Action, Op
from pipeline.core.memory_footprint import NO_FOOTPRINT, Footprint
from pipeline.models.profile_file import BlockCost, TiedSize
from pipeline.schedules.orders import Schedule
from pipeline.schedules.pipeline_spec import Partner, PipelineSpec, TieLink, worker_of
from pipeline.schedules.program import peak_versions, receive_buffers, recomputed_stages, updates_of


@dataclass(frozen=True, kw_only=True)
class WorkerMemory:
    """Bytes by what they are for."""

    weights: int
    versions: int
    optimiser: int
    gradients: int
    activations: int
    communication: int

    @property
    def total(self) -> int:
        return sum(astuple(self))


@dataclass(frozen=True)
class _HeldStage:
    """The blocks of one stage; `entering`, `leaving`: bytes of the tensors at its two ends; none leave the last."""

    blocks: Sequence[BlockCost]
    entering: int
    leaving: int

    @property
    def weights(self) -> int:
        return sum(block.parameter_bytes for block in self.blocks)

    @property
    def kept(self) -> int:
        """Of one micro-batch from its forward to its backward."""
        return self.entering + sum(block.activation_bytes or 0 for block in self.blocks)

    def backward(self, *, fresh: bool) -> Iterator[tuple[int, int]]:
        """(gradients, activations) of one micro-batch while each block goes back, from the last one to the first.

        fresh: there are no gradients yet, and those of the blocks behind are all.
        """
        kept, done = self.kept + self.leaving, 0  # the stage has its outputs in hand until all is done
        for block in reversed(self.blocks):
            done += block.parameter_bytes
            beside = max(0, (block.workspace_bytes or 0) - block.parameter_bytes)  # its gradients are among both
            if not fresh:
                beside += block.largest_bytes  # a new gradient lies beside the sum for a moment
            yield done if fresh else self.weights, kept + beside
            kept -= block.activation_bytes or 0


def estimate_memory(
    costs: Sequence[BlockCost],
    counts: Sequence[int],
    schedule: Schedule,
    shape: PipelineSpec,
    worker: int,
    *,
    moments: int = 1,
    footprint: Footprint = NO_FOOTPRINT,
    tied: Sequence[TiedSize] = (),
    input_bytes: int = 0,
    recompute: bool = False,
) -> WorkerMemory:
    """What worker `worker` of a pipeline needs at its worst moment, above what its process needs without a model.

    counts: blocks per stage. moments: of the optimiser, per parameter: SGD with momentum has 1, AdamW 2. input_bytes:
    of a micro-batch as the first stage gets it. recompute: forwards are run again, and keep their inputs only. Costs
    without `activation_bytes` are counted without activations. footprint: of the synchroniser.
    """
    held = _held(costs, counts, shape, worker, input_bytes)
    names = {block.name for stage in held.values() for block in stage.blocks}
    weights = sum(stage.weights for stage in held.values())
    weights -= sum(each.nbytes for each in tied if each.borrower in names)  # leaves those that are trained here
    borrowed = {each.name: each for each in tied if each.borrower in names and each.owner not in names}.values()
    feed = range(2 * shape.microbatches * shape.accumulate * shape.stages)  # until the pipe has been full for a while
    steady = replace(shape, batches_per_epoch=None, first=0)
    versions = peak_versions(updates_of(schedule, steady, worker, feed))
    again = recomputed_stages(schedule, steady, worker) if recompute else set()
    training = (
        (gradients, activations, weights * (footprint.exchange if op is Op.UPDATE else footprint.kept))
        for op, gradients, activations in _moments(held, schedule, steady, worker, feed, again)
    )
    gradients, activations, exchanged = max((*training, (0, 0, weights * footprint.stop)), key=sum)
    # one is received; and without flushes what is sent waits for the other end, which is some updates behind or ahead
    links = bytes_by_link(tied, [cost.name for cost in costs], counts, workers=shape.workers)
    lent = sum(versions * nbytes for (owner, _), nbytes in links.items() if owner == worker)
    lent += sum((1 + (not schedule.splits_batches)) * nbytes for (_, to), nbytes in links.items() if to == worker)
    ahead = _received_ahead(held, links, schedule, steady, worker, feed) if shape.ordered else 0
    return WorkerMemory(
        weights=weights + sum(each.nbytes for each in borrowed),
        versions=(versions - 1) * weights,
        optimiser=moments * weights,
        gradients=gradients,
        activations=activations,
        communication=_messages(held, shape) + lent + ahead + round(exchanged),
    )


def bytes_by_link(
    tied: Sequence[TiedSize], blocks: Sequence[str], counts: Sequence[int], *, workers: int
) -> dict[TieLink, int]:
    """The bytes of tied parameters that one worker lends another, for blocks of these names cut into `counts`."""
    stages = (stage for stage, count in enumerate(counts) for _ in range(count))
    worker = {name: worker_of(stage, workers) for name, stage in zip(blocks, stages, strict=True)}
    sent = {(worker[each.owner], worker[each.borrower], each.name): each.nbytes for each in tied if not each.frozen}
    found = Counter[TieLink]()
    for (owner, borrower, _), nbytes in sorted(sent.items()):
        if owner != borrower:
            found[owner, borrower] += nbytes
    return dict(found)


def _held(
    costs: Sequence[BlockCost], counts: Sequence[int], shape: PipelineSpec, worker: int, input_bytes: int
) -> dict[int, _HeldStage]:
    """The stages of a worker, by number."""
    found = {}
    for stage in shape.stages_of(worker).values():
        start = sum(counts[:stage])
        blocks = costs[start : start + counts[stage]]
        entering = costs[start - 1].output_bytes if start else input_bytes
        leaving = blocks[-1].output_bytes if stage < shape.stages - 1 else 0
        found[stage] = _HeldStage(blocks, entering, leaving)
    return found


def _moments(
    held: dict[int, _HeldStage], schedule: Schedule, shape: PipelineSpec, worker: int, feed: range, again: set[int]
) -> Iterator[tuple[Op, int, int]]:
    """(what it does, gradients, activations) at every moment of the worker's program that may be its worst."""
    in_flight, graded = Counter[int](), set[int]()
    waiting = {stage: each.entering if stage in again else each.kept for stage, each in held.items()}
    for action in updates_of(schedule, shape, worker, feed):
        stage = action.stage_on(worker)
        if action.op.traits.ends_graph:
            in_flight[stage] -= 1
        others = sum(waiting[each] * count for each, count in in_flight.items())
        others_graded = sum(held[each].weights for each in graded - {stage})
        if action.op.traits.begins_graph:
            yield action.op, sum(held[each].weights for each in graded), others + held[stage].kept
            in_flight[stage] += 1
        elif action.op.traits.ends_graph:
            for gradients, activations in held[stage].backward(fresh=stage not in graded):
                yield action.op, others_graded + gradients, others + activations
            graded.add(stage)
        elif action.op is Op.UPDATE:
            yield action.op, sum(held[each].weights for each in graded), others
            graded.clear()


def _received_ahead(
    held: dict[int, _HeldStage],
    links: Mapping[TieLink, int],
    schedule: Schedule,
    shape: PipelineSpec,
    worker: int,
    feed: range,
) -> int:
    """Bytes of the buffers that NCCL's receives fill ahead of their use, beyond the one that every channel has."""
    sizes: dict[Partner | None, int] = {}
    for name, stage in shape.stages_of(worker).items():
        sizes[shape.partner(Action(Op.RECV_ACTIVATION, 0, name), worker)] = held[stage].entering
        sizes[shape.partner(Action(Op.RECV_GRADIENT, 0, name), worker)] = held[stage].leaving
    sizes |= {Partner(borrower, "T"): nbytes for (owner, borrower), nbytes in links.items() if owner == worker}
    sizes |= {Partner(owner, "W"): nbytes for (owner, borrower), nbytes in links.items() if borrower == worker}
    buffers = receive_buffers(schedule, shape, worker, feed)
    return sum((count - 1) * sizes.get(partner, 0) for partner, count in buffers.items())


def _messages(held: dict[int, _HeldStage], shape: PipelineSpec) -> int:
    """One at every end of a stage that has a neighbour on another worker: the next that arrives, or the last sent."""
    if shape.workers == 1:
        return 0
    before = sum(each.entering for stage, each in held.items() if stage > 0)
    return before + sum(each.leaving for each in held.values())
