"""Which of a model's tensors make up an adapter, and the file in which diffusers expects a LoRA."""

import json
import sys
import warnings
from collections.abc import Collection
from pathlib import Path
from typing import Any, NamedTuple

import torch

from pipeline.checkpointing.export_metadata import METADATA
from pipeline.errors import UserError, attempt
from pipeline.models.libraries import is_diffusers_model
from pipeline.models.replay.units import named_state

ADAPTER_CONFIG = "adapter_config.json"
ADAPTER_FILE = "adapter_model.safetensors"
DIFFUSERS_LORA_FILE = "pytorch_lora_weights.safetensors"
PEFT_PREFIX = "base_model.model."  # prefix of the tensor names in a `PeftModel`


class LoraFile(NamedTuple):
    """A file for diffusers' `load_lora_weights`.

    Attributes:
        names: a name in the file -> that tensor's name in the model.
        metadata: contains the `LoraConfig`, without which diffusers takes alpha to equal the rank.
    """

    names: dict[str, str]
    metadata: dict[str, str]


def is_peft_model(model: object) -> bool:
    """Whether a model's `save_pretrained` writes only its adapters."""
    peft = sys.modules.get("peft")
    return peft is not None and isinstance(model, peft.PeftModel)


def adapter_configs(model: object) -> dict[str, Any]:
    """Return the config of each adapter by its name, whether `get_peft_model` or `add_adapter` has added it."""
    configs = getattr(model, "peft_config", None)
    return configs if isinstance(configs, dict) else {}


def base_model_of(model: Any) -> Any:
    """Return the model inside a `PeftModel`, with its adapters' layers, and any other model as it is."""
    return model.get_base_model() if is_peft_model(model) else model


def exports_adapters_alone(model: object) -> bool:
    """Whether the directory that a model is exported to leaves out its frozen base."""
    return is_peft_model(model) or bool(diffusers_lora_files(model))


def adapter_folder(adapter: str) -> Path:
    """Return the folder of an export in which peft saves the adapter of this name."""
    return Path("" if adapter == "default" else adapter)


def adapter_names(model: Any, adapter: str) -> dict[str, str]:
    """Return the name under which peft saves each adapter tensor -> its name in the model. Reads no tensor values.

    Raises:
        UserError: peft saves computed values instead of the model's own tensors.
    """
    from peft import get_peft_model_state_dict

    # peft renames the tensors that it saves, so they are recognised by identity.
    placeholders = {name: torch.empty(tensor.shape, device="meta") for name, tensor in named_state(model)}
    name_by_id = {id(tensor): name for name, tensor in placeholders.items()}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        saved = get_peft_model_state_dict(model, dict(placeholders), adapter)
    if not all(id(tensor) in name_by_id for tensor in saved.values()):
        raise UserError(
            f"heturun cannot save a {type(model.peft_config[adapter]).__name__} adapter, "
            "because peft converts its weights to other tensors when saving them"
        )
    return {key: name_by_id[id(tensor)] for key, tensor in saved.items()}


def diffusers_lora_files(model: Any) -> dict[str, LoraFile]:
    """Return the files of a diffusers model's LoRAs by path; none if they would not hold all that is trained."""
    configs = adapter_configs(model)
    base = base_model_of(model)
    if not is_diffusers_model(base) or any(config.peft_type != "LORA" for config in configs.values()):
        return {}

    # A diffusers pipeline gives each of its components the entries that start with that component's name.
    is_unet = any("UNet" in kind.__name__ for kind in type(base).__mro__)
    component = "unet" if is_unet else "transformer"
    files = {}
    for adapter, config in configs.items():
        saved = attempt(lambda: adapter_names(model, adapter))  # noqa: B023
        if isinstance(saved, UserError):
            return {}
        names = {f"{component}.{key.removeprefix(PEFT_PREFIX)}": name for key, name in saved.items()}
        options = {f"{component}.{key}": value for key, value in config.to_dict().items()}
        metadata = METADATA | {"lora_adapter_metadata": json.dumps(options, default=sorted)}  # sets become lists
        folder = adapter_folder(adapter) if len(configs) > 1 else Path()
        files[str(folder / DIFFUSERS_LORA_FILE)] = LoraFile(names, metadata)

    saved_names = {name for file in files.values() for name in file.names.values()}
    return files if trains_only(model, saved_names) else {}


def trains_only(model: Any, names: Collection[str]) -> bool:
    """Whether `names` includes all of a model's trained parameters."""
    return all(name in names for name, weight in model.named_parameters() if weight.requires_grad)
