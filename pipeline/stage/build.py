"""Build one worker's `Stage` from a model and a partition: only its own blocks, with tied parameters resolved."""

from collections.abc import Mapping, Sequence
from itertools import accumulate
from weakref import WeakSet

import torch
from torch import nn

from pipeline.errors import UserError
from pipeline.models.criterion import Criterion
from pipeline.models.layered import LayeredModel, build_selected, tie
from pipeline.models.module_copies import private_copy
from pipeline.models.quantised import move_attached
from pipeline.models.replay.blocks import instance_of
from pipeline.models.replay.cut import CutModel
from pipeline.models.shared import SharedParameter, shared_parameters, with_all_ties
from pipeline.models.shared_buffers import check_shared_buffers
from pipeline.models.tensor_access import keeping_views
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.stage.optim.bound import OptimizerBinder
from pipeline.stage.rng import GENERATOR_LOCK
from pipeline.stage.stage import BlockModule, Chunk, OptimizerFactory, Stage, StageOptions
from pipeline.stage.tied_weights import Tie

_IN_A_STAGE: WeakSet[nn.Module] = WeakSet()  # stateful modules that a worker of this process trains


def bounds(counts: Sequence[int], stage: int) -> tuple[int, int]:
    """Return the block range [start, stop) of `stage`, given `counts` blocks per stage."""
    ends = list(accumulate(counts))
    return ends[stage] - counts[stage], ends[stage]


def ties_of(
    model: LayeredModel, counts: Sequence[int], *, stages_per_worker: int = 1, v_shaped: bool = False
) -> tuple[Tie, ...]:
    """Return one `Tie` per shared parameter and worker that holds a copy of it under this partition.

    Raises:
        UserError: the partition separates two uses of a buffer that training changes.
    """
    spec = PipelineSpec(stages=len(counts), stages_per_worker=stages_per_worker, v_shaped=v_shaped)
    return _ties(model, shared_parameters(model), counts, spec)


def _ties(
    model: LayeredModel, parameters: Sequence[SharedParameter], counts: Sequence[int], spec: PipelineSpec
) -> tuple[Tie, ...]:
    workers = [spec.worker_of(stage) for stage, count in enumerate(counts) for _ in range(count)]
    check_shared_buffers(model, workers)
    ties = []
    for shared in parameters:
        owner = workers[shared.uses[0].block]
        borrowers = {workers[use.block] for use in shared.uses} - {owner}
        ties += [Tie(owner, borrower, shared.owner.name, shared.frozen) for borrower in sorted(borrowers)]
    return tuple(ties)


def make_stage(
    model: LayeredModel,
    counts: Sequence[int],
    worker: int,
    optimizer: OptimizerFactory | OptimizerBinder,
    *,
    seed: int,
    criterion: Criterion | None,
    in_flight: Mapping[int, int] | None = None,
    stages_per_worker: int = 1,
    v_shaped: bool = False,
    device: torch.device | None = None,
    options: StageOptions | None = None,
    other_ties: Sequence[Tie] = (),
) -> Stage:
    """Build the part of `model` that `worker` holds; the initial weights do not depend on the partition.

    Args:
        counts: blocks per stage.
        criterion: used on the last stage only.
        in_flight: stage -> peak number of micro-batches in flight; 1 by default.
        other_ties: as in `Stage`.
    """
    device = device or torch.device("cpu")
    spec = PipelineSpec(stages=len(counts), stages_per_worker=stages_per_worker, v_shaped=v_shaped)
    blocks_by_stage = {stage: range(*bounds(counts, stage)) for stage in spec.stages_of(worker).values()}
    with GENERATOR_LOCK:
        shared = shared_parameters(model)
        ties = _ties(model, shared, counts, spec)
        model = with_all_ties(model, shared)
        modules = _build(model, [index for blocks in blocks_by_stage.values() for index in blocks], shared, seed)
        if (instance := instance_of(modules)) is not None:
            instance.place(device, [stage for stage, count in enumerate(counts) for _ in range(count)])
        with keeping_views(parameter for module in modules for parameter in module.parameters()):
            placed = {
                index: _placed(model, index, modules[index], device)
                for blocks in blocks_by_stage.values()
                for index in blocks
            }
        chunks = [
            Chunk(
                [placed[index] for index in blocks],
                first=stage == 0,
                criterion=criterion if stage == len(counts) - 1 else None,
                window=(in_flight or {}).get(stage, 1),
            )
            for stage, blocks in blocks_by_stage.items()
        ]
        borrowed_owners = {tie.owner_name for tie in ties if tie.borrower == worker}
        borrowed = {
            use.name: parameter.owner.name
            for parameter in shared
            if parameter.owner.name in borrowed_owners
            for use in parameter.uses
        }
        return Stage(
            chunks,
            optimizer,
            device=device,
            borrowed=borrowed,
            owners=model.ties,
            ties=ties,
            other_ties=other_ties,
            options=options,
        )


def _placed(model: LayeredModel, index: int, module: nn.Module, device: torch.device) -> BlockModule:
    block = model.blocks[index]
    move_attached(module.to(device))
    return BlockModule(index, block.prefix, module, block.sequential)


def _build(
    model: LayeredModel, indices: Sequence[int], shared: Sequence[SharedParameter], seed: int
) -> list[nn.Module]:
    """Return one module per block: an `Identity`, unless the block is held here or initialises a tied weight."""
    if isinstance(model, CutModel):  # a cut model's tied parameters are already the same objects
        built = build_selected(model, indices, seed)
        return [built.get(index, nn.Identity()) for index in range(len(model.blocks))]
    owners = {parameter.owner.block for parameter in shared if any(use.block in indices for use in parameter.uses)}
    built = _unshared(model, build_selected(model, sorted({*indices, *owners}), seed))
    modules = [built.get(index, nn.Identity()) for index in range(len(model.blocks))]
    tie(model, modules)
    return modules


def _unshared(model: LayeredModel, built: dict[int, nn.Module]) -> dict[int, nn.Module]:
    """Return these blocks, or copies of them if another worker of this process already trains the same modules."""
    if any(part in _IN_A_STAGE for module in built.values() for part in module.modules()):
        copies = private_copy(nn.ModuleList(built.values()))
        if copies is None:
            raise UserError(
                f"{model.name} returns the same modules to two workers of one process, and they cannot be copied; "
                "build them inside the function, or remove --launcher threads"
            )
        built = dict(zip(built, copies._modules.values(), strict=True))  # type: ignore[arg-type]
    _IN_A_STAGE.update(part for module in built.values() for part in module.modules() if _has_state(part))
    return built


def _has_state(module: nn.Module) -> bool:
    return bool(module._parameters or module._buffers)
