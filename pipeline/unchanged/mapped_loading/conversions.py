"""Map each weight to a file as soon as transformers, torch or peft makes it, so a rank holds only one at a time."""

import math
import os
import sys
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial, wraps
from types import ModuleType
from typing import Any

import safetensors.torch
from torch import Tensor, nn

from pipeline.cluster.malloc_tuning import give_back_until_tuned
from pipeline.cluster.signals import current_watch
from pipeline.core import patches
from pipeline.models.mapped.memory import is_mapped
from pipeline.models.mapped.safetensors_file import safe_open
from pipeline.models.mapped.store import host_store
from pipeline.models.mapped.weights import map_again, map_in_place, map_weights
from pipeline.models.quantised import quantised_layers
from pipeline.models.tensor_subclasses import flattened, is_wrapper

FOUR_BIT_BYTES = 0.5 + 4 / 64  # bytes per element, including a float32 scale for each block


def _is_training() -> bool:
    """Whether a Trainer is running its steps. A script's changes to weights in every step must not write files."""
    return current_watch().is_training


# --- transformers and torch


def adapt_loading(modeling: ModuleType) -> None:
    """Adapt `from_pretrained`, and the methods of torch that rewrite all weights of a model."""
    patches.MAPPED_LOADING.check(modeling, "convert_and_load_state_dict_in_model")  # before anything is changed
    loading = sys.modules.get("transformers.core_model_loading", modeling)
    patches.MAPPED_LOADING.check(loading, "set_param_for_module")
    host_store()  # creating the store deletes leftover files
    os.environ.setdefault("HF_DEACTIVATE_ASYNC_LOAD", "1")  # the loader's threads convert faster than files are written
    patches.LARGE_SAFETENSORS.set(modeling, safe_open=safe_open)
    patches.LARGE_SAFETENSORS.set(safetensors.torch, safe_open=safe_open)
    _map_loaded_weights(modeling, loading)
    _map_changed_weights()


def _map_loaded_weights(modeling: ModuleType, loading: ModuleType) -> None:
    load_all = patches.MAPPED_LOADING.original(modeling, "convert_and_load_state_dict_in_model")
    set_weight = patches.MAPPED_LOADING.original(loading, "set_param_for_module")

    def check_and_load(model: nn.Module, state_dict: Mapping[str, Any], *more: Any, **named: Any) -> Any:
        give_back_until_tuned()
        with host_store().if_space_for(converted_bytes(model, state_dict)):
            return load_all(model, state_dict, *more, **named)

    def map_and_set(model: nn.Module, name: str, value: Any, *more: Any, **named: Any) -> None:
        if is_wrapper(value):
            for inner in flattened({name: value}).values():
                inner.data = host_store().map_or_keep(inner.data)
        elif type(value) is Tensor:
            value = host_store().map_or_keep(value)
        set_weight(model, name, value, *more, **named)

    patches.MAPPED_LOADING.set(modeling, convert_and_load_state_dict_in_model=check_and_load)
    patches.MAPPED_LOADING.set(loading, set_param_for_module=map_and_set)


def converted_bytes(model: nn.Module, stored: Mapping[str, Any]) -> int:
    """Estimate the bytes of files that a model on the meta device needs once it is loaded from these tensors.

    Names may change in loading, so a weight counts as unconverted if a stored tensor has its dtype and shape.
    """
    unclaimed = Counter((value.dtype, tuple(value.shape)) for value in stored.values() if hasattr(value, "dtype"))
    quantised_ids = {id(layer.weight) for _, layer in quantised_layers(model)}
    is_stored_quantised = any(name.endswith((".absmax", ".SCB")) for name in stored)
    tied_names = getattr(model, "all_tied_weights_keys", None) or ()
    total = 0
    for name, weight in model.named_parameters():
        if name in tied_names or not weight.is_meta:
            continue
        kind = (weight.dtype, tuple(weight.shape))
        if id(weight) in quantised_ids:
            element_bytes = FOUR_BIT_BYTES if hasattr(weight, "quant_type") else 1
            if not is_stored_quantised:
                total += math.ceil(weight.numel() * element_bytes)
        elif unclaimed[kind]:
            unclaimed[kind] -= 1
        else:
            total += weight.nbytes
    return total


def _map_changed_weights() -> None:
    apply = patches.MAPPED_CHANGES.original(nn.Module, "_apply")
    load = patches.MAPPED_CHANGES.original(nn.Module, "_load_from_state_dict")
    copy = patches.MAPPED_CHANGES.original(nn.Parameter, "__deepcopy__")

    def apply_and_map(module: nn.Module, *more: Any, **named: Any) -> Any:
        dtypes = {name: weight.dtype for name, weight in _own_weights(module).items()}
        result = apply(module, *more, **named)
        for name, weight in _own_weights(module).items():
            if weight.dtype != dtypes.get(name) and not _is_training():
                map_in_place(weight)
        return result

    def load_and_map(module: nn.Module, *more: Any, **named: Any) -> None:
        load(module, *more, **named)
        if not _is_training():
            for weight in _own_weights(module).values():
                map_again(weight)

    def copy_and_map(weight: nn.Parameter, memo: Any) -> Any:
        twin = copy(weight, memo)
        if not _is_training() and is_mapped(weight.data):
            map_in_place(twin)
        return twin

    patches.MAPPED_CHANGES.set(nn.Module, _apply=apply_and_map, _load_from_state_dict=load_and_map)
    patches.MAPPED_CHANGES.set(nn.Parameter, __deepcopy__=copy_and_map)


def _own_weights(module: nn.Module) -> dict[str, nn.Parameter]:
    return {name: weight for name, weight in module._parameters.items() if weight is not None}


def adapt_sharded_resume(trainer: ModuleType) -> None:
    """Let Trainer's loader of shards list the model's weights without holding their memory."""
    load = patches.SHARDED_RESUME.original(trainer, "load_sharded_checkpoint")

    @wraps(load)
    def load_without_aliases(model: nn.Module, *more: Any, **named: Any) -> Any:
        with patches.SHARDED_RESUME.applied(model, state_dict=partial(model.state_dict, keep_vars=True)):
            return load(model, *more, **named)

    patches.SHARDED_RESUME.set(trainer, load_sharded_checkpoint=load_without_aliases)


# --- peft


def adapt_tuners(tuners: ModuleType) -> None:
    """Map a base layer after an adapter is added to it or merged into it. All kinds of adapter call these functions."""
    merging = patches.MAPPED_ADAPTERS.original(tuners, "onload_layer")
    place_adapter = patches.MAPPED_ADAPTERS.original(tuners.BaseTunerLayer, "_move_adapter_to_device_of_base_layer")

    def map_base_layer(layer: Any) -> None:
        if isinstance(layer, tuners.BaseTunerLayer) and not _is_training():
            map_weights(layer.get_base_layer())

    @contextmanager
    def merging_and_mapping(layer: nn.Module) -> Iterator[None]:
        with merging(layer):
            yield
        map_base_layer(layer)

    def place_and_map(layer: nn.Module, *more: Any, **named: Any) -> None:
        place_adapter(layer, *more, **named)
        map_base_layer(layer)

    patches.MAPPED_ADAPTERS.set(tuners, onload_layer=merging_and_mapping)
    patches.MAPPED_ADAPTERS.set(tuners.BaseTunerLayer, _move_adapter_to_device_of_base_layer=place_and_map)


def adapt_kbit_preparation(utilities: ModuleType) -> None:
    """Map each weight that `prepare_model_for_kbit_training` converts, before its loop reaches the next."""
    prepare = patches.MAPPED_ADAPTERS.original(utilities, "prepare_model_for_kbit_training")

    @wraps(prepare)
    def prepare_and_map(model: nn.Module, *more: Any, **named: Any) -> Any:
        def parameters(recurse: bool = True) -> Iterator[nn.Parameter]:
            for weight in type(model).parameters(model, recurse):
                yield weight
                map_in_place(weight)

        with patches.MAPPED_ADAPTERS.applied(model, parameters=parameters):
            return prepare(model, *more, **named)

    for module in (utilities, sys.modules["peft.utils"], sys.modules["peft"]):
        # a package that is still being imported picks up the patched function itself
        if hasattr(module, prepare.__name__):
            patches.MAPPED_ADAPTERS.set(module, prepare_model_for_kbit_training=prepare_and_map)
