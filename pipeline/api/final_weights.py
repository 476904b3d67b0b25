"""Collect the trained weights on one rank, and move weights into and out of the user's model."""

from __future__ import annotations

import math
import os
import tempfile
from collections.abc import Mapping
from contextlib import suppress

import torch
import torch.distributed as dist
from torch import Tensor, nn

from pipeline.api.initial_weights import as_bytes
from pipeline.api.job import chief_host
from pipeline.cluster.json_collectives import gather_values
from pipeline.cluster.world import World
from pipeline.models.replay.released import give_value
from pipeline.models.replay.units import named_state
from pipeline.stage.stage import Stage
from pipeline.stage.state_dict import find_homes
from pipeline.train.worker import Worker

Weights = dict[str, Tensor]  # by name in the whole model; a tied weight under one of its names
IS_NONE = "._is_none"  # follows the name of a buffer that is None, in an entry of `Weights` without a meaningful value


def stage_weights(stage: Stage, *, copy: bool = True) -> Weights:
    """Return the state that a stage owns: a copy on the CPU, or else views of the live tensors."""
    live = {name.removeprefix("model."): each.detach() for name, each in stage.model_state().items()}
    unset = [name for name, home in stage.homes().items() if home.is_unset]
    live |= {name.removeprefix("model.") + IS_NONE: torch.zeros(1, device="cpu") for name in unset}
    return _copied(live, stage) if copy else live


def _copied(weights: Weights, stage: Stage) -> Weights:
    """Copy a stage's weights to the CPU, except the frozen parameters that are there."""
    return {
        name: each.to("cpu", copy=name not in stage.weights.frozen, memory_format=torch.contiguous_format)
        for name, each in weights.items()
    }


def collect_weights(trainer: Worker, own: Weights, *, on_disk: bool = False) -> Weights | None:
    """Return the whole model's weights on the main rank, and None on the others. All ranks call it, at a sync point.

    The main rank is the lowest live one on the chief's host, else the lowest live one. It receives the weights from the
    other stages of its pipeline. If it is lost meanwhile, the next one takes over.

    Args:
        own: this rank's `stage_weights`, which may be live: the main rank copies them, and the others only send them.
        on_disk: keep what is received in a temporary file, for a model that may not fit into memory.
    """
    collectives, world = trainer.collectives, trainer.world
    chief, places = chief_host(world), world.places
    while True:
        live = map(int, collectives.sum_over_all({str(world.rank): 1.0}))
        main = min(live, key=lambda rank: (places[rank].host != chief, rank))
        found = (
            _gather(own, world, main % world.num_stages, on_disk)
            if main // world.num_stages == world.pipeline
            else None
        )
        if collectives.any_of(found is not None):
            return None if found is None else found | _copied(own, trainer.stage)


def _gather(own: Weights, world: World, receiver: int, on_disk: bool) -> Weights | None:
    group = world.pipeline_group()
    if group is None:
        return own
    layouts = gather_values({name: [str(each.dtype), list(each.shape)] for name, each in own.items()}, group)
    if world.stage != receiver:
        for tensor in own.values():
            dist.send(as_bytes(tensor), dist.get_global_rank(group, receiver), group=group)
        return None
    weights = dict(own)
    for stage, layout in enumerate(layouts):
        for name, (dtype, shape) in layout.items() if stage != receiver else ():
            weights[name] = _empty(shape, getattr(torch, dtype.removeprefix("torch.")), on_disk)
            dist.recv(as_bytes(weights[name]), dist.get_global_rank(group, stage), group=group)
    return weights


def _empty(shape: list[int], dtype: torch.dtype, on_disk: bool) -> Tensor:
    size = math.prod(shape)
    if on_disk and size:
        with suppress(OSError), tempfile.NamedTemporaryFile(prefix="heturun-weights-") as file:  # else in memory
            os.posix_fallocate(file.fileno(), 0, size * dtype.itemsize)  # a full disk fails here, not with SIGBUS
            return torch.from_file(file.name, shared=True, size=size, dtype=dtype).view(shape)
    return torch.empty(shape, dtype=dtype)


def values_by_id(model: nn.Module, weights: Mapping[str, Tensor]) -> dict[int, Tensor]:
    """Return id(tensor) -> value, for the model's tensors that `weights` has under any of their names."""
    return {id(tensor): weights[name] for name, tensor in named_state(model) if name in weights}


def put_weights(model: nn.Module, weights: Mapping[str, Tensor]) -> None:
    """Make these values the model's. Parameters share their memory; buffers, which a forward may change, do not."""
    values = values_by_id(model, weights)
    for _, tensor in named_state(model):
        if (value := values.pop(id(tensor), None)) is not None:
            give_value(tensor, value if isinstance(tensor, nn.Parameter) else value.clone())
    put_missing_state(model, weights)


def copy_weights(model: nn.Module, weights: Mapping[str, Tensor]) -> None:
    """Copy these values into the memory of the model's tensors, except those that are on another stage."""
    values = values_by_id(model, weights)
    for _, tensor in named_state(model):
        if (value := values.pop(id(tensor), None)) is not None and not tensor.is_meta:
            tensor.detach().copy_(value)
    put_missing_state(model, weights)


def put_missing_state(model: nn.Module, weights: Mapping[str, Tensor]) -> None:
    """Give the model its extra state, and the buffers that were None or have become None."""
    device = next((each.device for each in model.parameters() if not each.is_meta), None)
    for name, home in sorted(find_homes([("", model)]).items(), key=lambda item: item[1].is_extra):
        if name + IS_NONE in weights or (name in weights and home.buffer is None):
            home.write(weights.get(name), device)


def like(tensor: Tensor, value: Tensor) -> Tensor:
    """Return `value` as a parameter if `tensor` is one."""
    return nn.Parameter(value, tensor.requires_grad) if isinstance(tensor, nn.Parameter) else value
