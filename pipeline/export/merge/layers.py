"""Merge a model's adapters layer by layer: a copy of one layer gets its values, and peft merges that copy.

The model gives only the structure, and is not changed. Unlike `merge_and_unload`, this module preserves what the model
computes in two cases: a quantised weight is not requantised, and a tied weight is merged only in the adapted layer.
"""

import sys
from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Any

import torch
from peft import PeftMixedModel
from peft.tuners.tuners_utils import BaseTunerLayer
from peft.utils.other import AuxiliaryTrainingWrapper, ModulesToSaveWrapper
from torch import Tensor, nn
from transformers.pytorch_utils import Conv1D

from pipeline.errors import UserError, type_and_message
from pipeline.export.adapter_files import PEFT_PREFIX, adapter_configs, is_peft_model
from pipeline.export.merge.shards import NamedTensors
from pipeline.models.module_copies import with_tensors
from pipeline.models.quantised import VALUE, Entries, dequantised_entries, is_quantised, quantisation_of
from pipeline.models.replay.units import held_tensors, named_state, own_state
from pipeline.stage.state_dict import EXTRA_STATE

Readers = Mapping[str, Callable[[], Entries]]  # name in the model -> reader; a tied weight needs only one of its names


def check_mergeable(config: Any) -> None:
    """Raise `UserError` for an adapter that is not a fixed change of the weights."""
    if config.is_prompt_learning or config.is_adaption_prompt or config.peft_type == "XLORA":
        raise UserError(f"a {type(config).__name__} adapter cannot be merged: it is not a fixed change to the weights")


class LayerMerger:
    """Merges a model's adapters, and yields the state of the resulting model without adapters.

    Attributes:
        plain: the model without adapters; only its structure and its configs are meaningful.

    Raises:
        UserError: the adapters or the quantisation are of a kind that cannot be merged.
    """

    def __init__(self, model: nn.Module, readers: Readers) -> None:
        for module in model.modules():
            _check_module(module)
        self._readers = _under_all_names(model, readers)
        self._model = with_tensors(model, lambda tensor: tensor)
        _replace_quantised_layers(self._model)
        self.plain: Any = _without_adapters(with_tensors(self._model, lambda tensor: tensor))

    @cached_property
    def dtype(self) -> torch.dtype:
        """The dtype of the first weight that is neither quantised nor an adapter's; dequantised weights get it too."""
        plain_ids = set(map(id, self.plain.parameters()))
        for name, weight in self._model.named_parameters():
            if id(weight) in plain_ids and name in self._readers:
                entries = self._readers[name]()
                if entries.keys() == {VALUE} and entries[VALUE].is_floating_point():
                    return entries[VALUE].dtype
        return torch.float32

    def tensors(self) -> NamedTensors:
        """Yield the state dict of `plain`; raises `UserError` for a layer that cannot be read or merged."""
        return self._tensors_of(self._model, "", "")

    def _tensors_of(self, module: nn.Module, prefix: str, plain_prefix: str) -> NamedTensors:
        inner_path = _wrapped_path(module)
        if inner_path is not None:
            yield from self._tensors_of(module.get_submodule(inner_path), f"{prefix}{inner_path}.", plain_prefix)
            return
        if isinstance(module, BaseTunerLayer | AuxiliaryTrainingWrapper):
            for name, tensor in named_state(self._merged(module, prefix)):
                yield plain_prefix + name, tensor.detach()
            return

        unset_buffers = [key for key, buffer in module._buffers.items() if buffer is None]
        optional_keys = [key for key in (*unset_buffers, EXTRA_STATE) if prefix + key in self._readers]
        for key in (*own_state(module), *optional_keys):
            yield plain_prefix + key, self._read(module, prefix, key)
        for key, child in module._modules.items():
            if child is not None:
                yield from self._tensors_of(child, f"{prefix}{key}.", f"{plain_prefix}{key}.")

    def _merged(self, adapted: nn.Module, prefix: str) -> Any:
        """Return the base layer of a copy of `adapted`, with the active adapters merged into it."""
        layer: Any = with_tensors(adapted, lambda tensor: tensor)
        for path, module in list(layer.named_modules(prefix=prefix.removesuffix("."))):
            for key, tensor in own_state(module).items():
                value = self._read(module, f"{path}.", key)
                if isinstance(tensor, nn.Parameter):
                    module._parameters[key] = nn.Parameter(value, requires_grad=False)
                else:
                    module._buffers[key] = value

        failure = f"the adapter of {prefix.removeprefix(PEFT_PREFIX).removesuffix('.')} cannot be merged"
        for name, tensor in held_tensors(layer):
            is_needed = "trainable_tokens_original" not in name and "base_layer." not in name
            if tensor.is_meta and is_needed:  # some operations would silently ignore a meta tensor
                raise UserError(f"{failure}, since its {name} is not among the saved weights")
        try:
            if hasattr(layer, "unload_and_optionally_merge_module"):
                return layer.unload_and_optionally_merge_module(merge=True, safe_merge=False, adapter_names=None)
            layer.merge()
        except Exception as error:  # each of peft's methods refuses in its own way
            raise UserError(f"{failure} ({type_and_message(error)})") from error
        return layer.get_base_layer()

    def _read(self, module: nn.Module, prefix: str, key: str) -> Tensor:
        """Return the value of one of a module's own tensors, dequantised and in memory of its own."""
        name = prefix + key
        if name not in self._readers:
            raise UserError(f"cannot merge: {name.removeprefix(PEFT_PREFIX)} is missing from the saved weights")
        entries = self._readers[name]()
        if entries.keys() == {VALUE}:
            value = entries[VALUE].detach().to("cpu", copy=True)
        else:
            value = dequantised_entries(entries).to(self.dtype)
            if isinstance(module, Conv1D):
                value = value.T.contiguous()
        parameter = module._parameters.get(key)
        if parameter is not None and parameter.shape != value.shape:
            raise UserError(
                f"{name.removeprefix(PEFT_PREFIX)} has shape {tuple(value.shape)} in the saved weights, but "
                f"{tuple(parameter.shape)} in the model"
            )
        return value


def _check_module(module: Any) -> None:
    if isinstance(module, PeftMixedModel):
        raise UserError("the adapters of a PeftMixedModel cannot be merged one layer at a time")
    for config in adapter_configs(module).values():
        check_mergeable(config)
    quantizer = vars(module).get("hf_quantizer")
    if quantizer is not None:
        check_quantisation(quantizer.quantization_config.quant_method)


def check_quantisation(method: str) -> None:
    """Raise `UserError` unless weights with this `quant_method` can be dequantised."""
    if method not in ("bitsandbytes", "torchao"):
        raise UserError(f"an adapter cannot be merged into weights that are quantised with {method}")


def _under_all_names(model: nn.Module, readers: Readers) -> Readers:
    """Return `readers`, extended to all names of each tied weight."""
    names_by_id = defaultdict(list)
    for name, tensor in named_state(model):
        names_by_id[id(tensor)].append(name)
    complete = dict(readers)
    for names in names_by_id.values():
        reader = next((readers[name] for name in names if name in readers), None)
        if reader is not None:
            for name in names:
                complete.setdefault(name, reader)
    return complete


def _wrapped_path(module: Any) -> str | None:
    """Return the path of the submodule that takes a wrapper's place without any arithmetic; None for other modules."""
    if is_peft_model(module):
        return PEFT_PREFIX.removesuffix(".")
    if isinstance(module, ModulesToSaveWrapper):
        active_copies = [adapter for adapter in module.active_adapters if adapter in module.modules_to_save]
        return f"modules_to_save.{active_copies[0]}" if active_copies else "original_module"
    return next((key for key in ("_orig_mod", "_checkpoint_wrapped_module") if key in module._modules), None)


def _without_adapters(module: Any) -> Any:
    """Remove all of peft's wrappers in place, and return the module that is left."""
    inner_path = _wrapped_path(module)
    if inner_path is not None:
        return _without_adapters(module.get_submodule(inner_path))
    if isinstance(module, AuxiliaryTrainingWrapper):
        return _without_adapters(module.original_module)
    if isinstance(module, BaseTunerLayer):
        return _without_adapters(module.get_base_layer())
    for key, child in list(module._modules.items()):
        if child is not None:
            module._modules[key] = _without_adapters(child)
    return module


def _replace_quantised_layers(model: Any) -> None:
    """Replace quantised layers by plain layers on the meta device, and give their adapters peft's plain classes."""
    for module in list(model.modules()):
        for key, child in list(module._modules.items()):
            if is_quantised(child):
                module._modules[key] = _unquantised_layer(child)
        if not isinstance(module, BaseTunerLayer):
            continue

        # peft has either a class for each quantised layer, as in peft.tuners.lora.bnb, or a backend in its usual class.
        layer: Any = module
        package, _, file = type(layer).__module__.rpartition(".")
        if file in ("bnb", "torchao"):
            if not hasattr(sys.modules[package], "Linear"):
                raise UserError(f"peft's {type(layer).__name__} cannot be merged into quantised weights")
            layer.__class__ = sys.modules[package].Linear
        layer.quantization_backend = None
        if isinstance(layer.get_base_layer(), Conv1D):
            layer.fan_in_fan_out = True


def _unquantised_layer(layer: Any) -> nn.Module:
    quantisation, _, _ = quantisation_of(layer)
    with torch.device("meta"):
        if quantisation.transposed:
            return Conv1D(layer.out_features, layer.in_features)  # type: ignore[no-untyped-call]
        return nn.Linear(layer.in_features, layer.out_features, bias=layer.bias is not None)
