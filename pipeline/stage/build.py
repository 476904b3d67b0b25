"""From a model and a cut to what one worker holds: builds only its blocks, makes or lends the tied parameters."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate

import torch
from torch import nn

from pipeline.models.costs import block_with
from pipeline.models.criterion import Criterion
from pipeline.models.layered import LayeredModel, build_blocks, locate, tie
from pipeline.schedules.shape import Shape, worker_of
from pipeline.stage.seeding import GENERATOR_LOCK
from pipeline.stage.stage import BlockModule, Chunk, OptimizerFactory, Stage, StageOptions
from pipeline.stage.tied import Tie


def bounds(counts: Sequence[int], stage: int) -> tuple[int, int]:
    """First block of `stage` and the one after its last, for `counts` blocks per stage."""
    ends = list(accumulate(counts))
    return ends[stage] - counts[stage], ends[stage]


def worker_with(block: int, counts: Sequence[int], *, workers: int) -> int:
    """Which of so many workers holds the block of this number."""
    return worker_of(next(stage for stage, end in enumerate(accumulate(counts)) if block < end), workers)


def tie_of(model: LayeredModel, counts: Sequence[int], *, stages_per_worker: int = 1) -> Tie | None:
    """The tie of `model` if this cut puts its two ends on different workers, else None."""
    workers = len(counts) // stages_per_worker
    for borrower_name, owner_name in model.ties.items():
        ends = (block_with(model, name)[0] for name in (owner_name, borrower_name))
        owner, borrower = (worker_with(block, counts, workers=workers) for block in ends)
        if owner != borrower:
            return Tie(owner, borrower, owner_name, borrower_name)
    return None


def make_stage(
    model: LayeredModel,
    counts: Sequence[int],
    worker: int,
    optimizer: OptimizerFactory,
    *,
    seed: int,
    criterion: Criterion | None,
    in_flight: Mapping[int, int] | None = None,
    stages_per_worker: int = 1,
    device: torch.device | None = None,
    options: StageOptions | None = None,
) -> Stage:
    """What `worker` holds of `model` cut into `counts` blocks per stage, with weights that do not depend on the cut.

    criterion: used on the last stage only. in_flight: stage -> most micro-batches in flight there, else one.
    """
    device = device or torch.device("cpu")
    shape = Shape(stages=len(counts), stages_per_worker=stages_per_worker)
    held = {stage: range(*bounds(counts, stage)) for stage in shape.stages_of(worker).values()}
    borrowed = {}
    with GENERATOR_LOCK:
        modules = _build(model, held.values(), seed)
        lent = tie_of(model, counts, stages_per_worker=stages_per_worker)
        if lent is not None and lent.borrower == worker:
            borrowed = {lent.borrower_name: lent.owner_name}
            _copy_initial(model, modules, lent, seed)
    chunks = [
        Chunk(
            [BlockModule(index, model.blocks[index].prefix, modules[index].to(device)) for index in blocks],
            first=stage == 0,
            criterion=criterion if stage == len(counts) - 1 else None,
            window=(in_flight or {}).get(stage, 1),
        )
        for stage, blocks in held.items()
    ]
    return Stage(chunks, optimizer, device=device, borrowed=borrowed, aliases=frozenset(model.ties), options=options)


def _build(model: LayeredModel, held: Iterable[range], seed: int) -> list[nn.Module]:
    """A module for every block of the model, those that are not held here empty; ties between the others are made."""
    modules: list[nn.Module] = [nn.Identity() for _ in model.blocks]
    for blocks in held:
        modules[blocks.start : blocks.stop] = build_blocks(model, blocks.start, blocks.stop, seed)
    tie(model, modules)
    return modules


def _copy_initial(model: LayeredModel, modules: list[nn.Module], lent: Tie, seed: int) -> None:
    """Gives the borrower the value its owner starts from, by building the owner's block once more."""
    block, _ = block_with(model, lent.owner_name)
    there = locate(model, build_blocks(model, block, block + 1, seed), lent.owner_name, start=block)
    here = locate(model, modules, lent.borrower_name)
    assert here is not None and there is not None
    with torch.no_grad():
        here[0].get_parameter(here[1]).copy_(there[0].get_parameter(there[1]))
