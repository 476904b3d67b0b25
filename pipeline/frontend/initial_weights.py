"""Give all ranks the same initial weights, although each has built its own model without a seed.

A static job copies rank 0's weights. In an elastic job every pipeline copies its first stage's weights, which makes
tied copies equal, and `Replicas.initial_sync` then copies the first pipeline's state. Only tensors that differ are
sent, and no frozen weights that a snapshot is about to restore: rank 0's values may differ from the job's.
"""

import math
from collections.abc import Collection, Mapping

import torch
import torch.distributed as dist
from torch import Tensor, nn

from pipeline.cluster.json_collectives import gather_values
from pipeline.cluster.world import World
from pipeline.core.startup import report_progress
from pipeline.errors import UserError
from pipeline.models.checksums import checksum
from pipeline.models.layered import LayeredModel, build_selected
from pipeline.models.quantised import attached_tensors
from pipeline.models.replay.cut import CutModel
from pipeline.models.replay.units import named_state
from pipeline.models.tensor_access import as_bytes
from pipeline.models.tensor_subclasses import flattened
from pipeline.replan.snapshots import frozen_to_be_restored
from pipeline.replicas.collectives import Collectives

TOLERANCE = 1e-4  # relative tolerance for constants that two hosts compute with different rounding


def share_initial_weights(model: LayeredModel, collectives: Collectives) -> None:
    """Overwrite the tensors that the blocks are built from; all ranks call it, after `collectives.connect()`.

    Raises:
        UserError: the ranks have built different models.
    """
    world = collectives.world
    if world.size == 1 or world.identity.threads:
        return
    source = _source_of(model)
    group = world.pipeline_group() if collectives.is_elastic else world.job_group
    if group is not None:
        tensors = _tensors_of(source)
        restored_ids = {id(tensors[name]) for name in frozen_to_be_restored() & tensors.keys()}
        for number, attached in enumerate(attached_tensors(source)):
            tensors[f"attached tensor {number}"] = attached.tensor
            if id(attached.parameter) in restored_ids:
                restored_ids.add(id(attached.tensor))
        _copy_first(tensors, group, world, skipped_ids=restored_ids)
    if collectives.is_elastic:
        _check_same_constants(source, collectives)


def _source_of(model: LayeredModel) -> nn.Module:
    """Return the modules that exist before the blocks are built; other blocks are initialised from --seed."""
    if isinstance(model, CutModel):
        return model.recipe.template
    existing = nn.ModuleList()
    if model.instance is None and model.is_prebuilt:
        for index in range(len(model.blocks)):
            existing.extend(build_selected(model, [index], 0).values())
    return existing


def _tensors_of(model: nn.Module) -> dict[str, Tensor]:
    """Return the parameters, the buffers, and the tensors in plain attributes."""
    tensors = {
        f"{path}.{name}".lstrip("."): value
        for path, module in model.named_modules()
        for name, value in {**vars(module), **module._buffers, **module._parameters}.items()
        if isinstance(value, Tensor) and value.layout is torch.strided and value.numel()
    }
    return flattened(tensors)


def _copy_first(
    tensors: Mapping[str, Tensor], group: dist.ProcessGroup, world: World, *, skipped_ids: Collection[int]
) -> None:
    """Broadcast those tensors of the group's first rank whose checksums differ between the ranks."""
    descriptions = {}
    for name, tensor in tensors.items():
        is_compared = not tensor.is_meta and id(tensor) not in skipped_ids
        crc = checksum({name: as_bytes(tensor)}) if is_compared else None
        descriptions[name] = [f"{tensor.dtype} {tuple(tensor.shape)}", crc]
    world.barrier("sharing the initial weights")
    first, *others = gather_values(descriptions, group)
    for other in others:
        for name in sorted(first.keys() | other.keys()):
            one = first.get(name, ["missing"])[0]
            another = other.get(name, ["missing"])[0]
            if one != another:
                raise UserError(
                    f"the models differ: {name} is {one} on one rank but {another} on another; "
                    "build the same model on every rank"
                )
    for name in first:
        checksums = {of_rank[name][1] for of_rank in (first, *others)}
        # a tensor without a checksum is loaded later, from the `init` option's weights or from a snapshot
        if len(checksums) > 1 and None not in checksums:
            value = tensors[name].detach().cpu().contiguous()
            dist.broadcast(as_bytes(value), src=dist.get_global_rank(group, 0), group=group)
            tensors[name].data.copy_(value)
            report_progress()


def _check_same_constants(model: nn.Module, collectives: Collectives) -> None:
    """Refuse random tensors outside the state dict, which elastic replicas cannot copy from each other."""
    state = flattened(dict(named_state(model)))
    sums = {
        name: _weighted_sum(tensor)
        for name, tensor in _tensors_of(model).items()
        if name not in state and not tensor.is_meta
    }
    reference = collectives.reference_value(sums)
    differing = (name for name in sums if not math.isclose(sums[name], reference.get(name, 0.0), rel_tol=TOLERANCE))
    problem = collectives.first_problem(next(differing, None))
    if problem is not None:
        raise UserError(
            f"{problem} differs between pipelines, and is not in the model's state dict; make it a persistent buffer, "
            "or call torch.manual_seed(0) before building the model"
        )


def _weighted_sum(tensor: Tensor) -> float:
    """Return a number that, unlike a checksum, hardly changes if another host has rounded the values differently."""
    values = tensor.detach().cpu().flatten()
    if values.is_complex():
        values = values.real
    values = values.double().nan_to_num(0.0, 0.0, 0.0)
    # Weighing by position tells two permutations apart.
    position_weights = torch.arange(len(values)).cos().add(2)
    return float((values.abs() * position_weights).sum())
