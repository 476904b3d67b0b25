"""Collect the trained weights on one rank, and move weights into and out of the user's model."""

import math
import os
import tempfile
import warnings
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn

from pipeline.checkpointing.base_weights import BaseReader, by_reference
from pipeline.core.attempt import current_attempt
from pipeline.export.adapter_files import exports_adapters_alone
from pipeline.models.mapped.store import host_store
from pipeline.models.origins import BASE, Origin
from pipeline.models.quantised import Entries, entry_name, put_scales
from pipeline.models.replay.released import give_value, parameter_like
from pipeline.models.replay.units import named_state
from pipeline.models.tensor_subclasses import flattened, unflattened
from pipeline.stage.stage import Stage
from pipeline.stage.state_dict import find_homes
from pipeline.train.loop.worker import Worker
from pipeline.train.saving.gather import empty_on_host, gather_weights, run_on_main_pipeline
from pipeline.unchanged.trainer_program import is_trainer_program

Weights = dict[str, Tensor]  # name in the whole model -> tensor; a tied weight appears under one of its names
IS_NONE = "._is_none"  # name suffix that marks a buffer as None in `Weights`; the entry's value is meaningless
ORIGIN = "._origin"  # name suffix of a frozen weight whose entry has its `Origin` in place of its value


def stage_weights(stage: Stage, *, copy: bool = True) -> Weights:
    """Return the state that a stage owns: a copy on the CPU, or else views of the live tensors."""
    live = {name.removeprefix("model."): tensor.detach() for name, tensor in stage.state.model_state().items()}
    unset = [name for name, home in stage.state.homes().items() if home.is_unset]
    live |= {name.removeprefix("model.") + IS_NONE: torch.zeros(1, device="cpu") for name in unset}
    if copy:
        return _copied(live, stage)
    return live


def _copied(weights: Weights, stage: Stage) -> Weights:
    """Copy a stage's weights to the CPU; frozen parameters that are already on the CPU are not copied."""
    frozen = flattened(stage.weights.frozen)
    return {
        name: tensor.to("cpu", copy=name not in frozen, memory_format=torch.contiguous_format)
        for name, tensor in weights.items()
    }


def collect_weights(
    worker: Worker, local_weights: Weights, *, on_disk: bool = False, model: object = None
) -> Weights | None:
    """Return the whole model's weights on the main rank, and None on the others. All ranks call it, at a sync point.

    Args:
        local_weights: this rank's `stage_weights`, possibly live: the main rank copies them, the others only send them.
        on_disk: keep what is received in a temporary file, for a model that may not fit into memory.
        model: if its export is an adapter, the frozen weights that `init` has are not sent; see `LeftOutWeights`.
    """
    world = worker.world
    if world.num_stages > 1 and exports_adapters_alone(model):
        state = by_reference(worker.stage, {f"model.{name}": tensor for name, tensor in local_weights.items()})
        local_weights = {}
        for name, tensor in state.items():
            suffix = ORIGIN if name.startswith(BASE) else ""
            local_weights[name.partition(".")[2] + suffix] = tensor
    allocate = _empty_on_disk if on_disk else empty_on_host

    def gather_on(receiver: int) -> Weights:
        arrivals = gather_weights(local_weights, world, wants=lambda _: world.stage == receiver, allocate=allocate)
        if is_trainer_program():  # in such a program no rank holds a whole model
            return {name: host_store().map_or_keep(tensor) for name, tensor in arrivals}
        return dict(arrivals)

    received = run_on_main_pipeline(worker.collectives, gather_on)
    if received is None:
        return None
    return _copied(local_weights, worker.stage) | received


def _empty_on_disk(shape: Sequence[int], dtype: torch.dtype) -> Tensor:
    size = math.prod(shape)
    if size:
        # on failure, fall back to memory
        with suppress(OSError), tempfile.NamedTemporaryFile(prefix="heturun-weights-") as file:
            os.posix_fallocate(file.fileno(), 0, size * dtype.itemsize)  # a full disk fails here, not with SIGBUS
            return torch.from_file(file.name, shared=True, size=size, dtype=dtype).view(shape)
    return empty_on_host(shape, dtype)


class LeftOutWeights:
    """The frozen weights that `collect_weights` has not gathered, which are read from their source when needed.

    Args:
        init: this host's --init. Under --replan it replaces the recorded sources, which may be other hosts' paths.
    """

    def __init__(self, weights: Mapping[str, Tensor], init: str | None = None) -> None:
        self.origins = {
            name.removesuffix(ORIGIN): Origin.from_tensor(tensor)
            for name, tensor in weights.items()
            if name.endswith(ORIGIN)
        }
        self._reader = BaseReader(init if current_attempt(os.environ) else None)
        self._reader.open(self.origins.values())

    def read(self, names: Iterable[str]) -> Weights:
        """Return these weights with their scales, in temporary files; raises `UserError` if the source has changed."""
        return {
            entry_name(name, key): _empty_on_disk(tensor.shape, tensor.dtype).copy_(tensor)
            for name in names
            for key, tensor in self.entries(name).items()
        }

    def entries(self, name: str) -> Entries:
        """Return one weight with its scales, in memory; raises `UserError` if the source has changed."""
        entries, _ = self._reader.read(name, self.origins[name])
        return entries

    def part_of_adapters(self, model: Any) -> list[str]:
        """Return the names of the left-out weights that peft saves with the adapters, such as the embeddings."""
        from peft import get_peft_model_state_dict

        tensors = dict(named_state(model))
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # saving issues the same warnings again
            saved = {
                name for adapter in model.peft_config for name in get_peft_model_state_dict(model, adapter_name=adapter)
            }
        needed = {id(tensors[name]) for name in saved & tensors.keys()}
        return [name for name in self.origins if id(tensors[name]) in needed]


def values_by_id(model: nn.Module, weights: Mapping[str, Tensor]) -> dict[int, Tensor]:
    """Return id(tensor) -> value, for the model's tensors that `weights` has under any of their names."""
    values = {}
    for name, tensor in named_state(model):
        value = unflattened(tensor, name, weights)
        if value is not None:
            values[id(tensor)] = value
    return values


def with_wrappers(model: object, weights: Mapping[str, Any]) -> dict[str, Any]:
    """Return `weights` with the model's tensor subclasses reassembled from their parts, as in its state dict."""
    whole = dict(weights)
    if not isinstance(model, nn.Module):
        return whole
    for name, tensor in named_state(model):
        if name in whole:
            continue
        value = unflattened(tensor, name, whole)
        if value is not None:
            for part in flattened({name: value}):
                del whole[part]
            whole[name] = value
    return whole


def put_weights(model: nn.Module, weights: Mapping[str, Tensor]) -> None:
    """Assign `weights` to the model. Parameters share their memory; buffers, which a forward may change, are copied."""
    values = values_by_id(model, weights)
    for _, tensor in named_state(model):
        value = values.pop(id(tensor), None)
        if value is not None:
            give_value(tensor, value if isinstance(tensor, nn.Parameter) else value.clone())
    put_missing_state(model, weights)


def copy_weights(model: nn.Module, weights: Mapping[str, Tensor]) -> None:
    """Copy `weights` into the memory of the model's tensors, except the tensors that are on another stage."""
    values = values_by_id(model, weights)
    for _, tensor in named_state(model):
        value = values.pop(id(tensor), None)
        if value is not None and not tensor.is_meta:
            tensor.detach().copy_(value)
    put_missing_state(model, weights)


def put_missing_state(model: nn.Module, weights: Mapping[str, Tensor]) -> None:
    """Give the model its extra state, its quantised layers' scales, and the buffers that were or have become None."""
    put_scales(model, weights)
    device = next((parameter.device for parameter in model.parameters() if not parameter.is_meta), None)
    for name, home in sorted(find_homes([("", model)]).items(), key=lambda item: item[1].is_extra):
        if name + IS_NONE in weights or (name in weights and home.buffer is None):
            home.write(weights.get(name), device)


def like(tensor: Tensor, value: Tensor) -> Tensor:
    """Return `value`, as a parameter of the same class if `tensor` is a parameter."""
    return parameter_like(tensor, value) if isinstance(tensor, nn.Parameter) else value
