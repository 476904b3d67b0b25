"""The files of a model's directory other than its weights: configs, the tokenizer, and the weights' names in each file.

Checkpoints hold these files too, so that `heturun export` needs neither the script nor the model's class.
"""

import copy
import json
import tempfile
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from pipeline.checkpointing.directory import find_latest
from pipeline.checkpointing.pretrained import open_source
from pipeline.checkpointing.weight_matching import ModelState, match
from pipeline.core.log import get_logger
from pipeline.errors import UserError, attempt, type_and_message
from pipeline.export.adapter_files import (
    ADAPTER_FILE,
    PEFT_PREFIX,
    adapter_configs,
    adapter_folder,
    adapter_names,
    base_model_of,
    diffusers_lora_files,
    trains_only,
)
from pipeline.export.formats import WEIGHTS_FILE, save_processing_class, tolerate_bad_configs
from pipeline.models.libraries import is_diffusers_model, is_transformers_model
from pipeline.models.mapped.weights import map_again
from pipeline.models.module_copies import with_tensors
from pipeline.models.quantised import scale_names
from pipeline.models.replay.units import named_state

logger = get_logger(__name__)

DIFFUSERS_WEIGHTS_FILE = "diffusion_pytorch_model.safetensors"

# Only checkpoints have these files, not exports.
LAYOUT_FILE = "layout.json"
METADATA_FILE = "layout_metadata.json"  # a file of weights -> its safetensors metadata, if it has its own
MERGE_FOLDER = "for_merging"  # the configs of the base model and of its adapters

Layout = dict[str, dict[str, str]]  # a file of weights -> a name in it -> that tensor's name in the model


class ModelFiles:
    """The files of one model.

    Attributes:
        processing_class: the model's tokenizer or processor; None if there is none yet, and False if none is wanted.
    """

    def __init__(self, model: object, processing_class: Any = None) -> None:
        self._model = model
        self.processing_class = checked_processing_class(processing_class)
        # Caches `as_tensors`: the processing class that was saved, and the files.
        self._tensors: tuple[Any, dict[str, Tensor]] | None = None

    def note_collator(self, collate: Any) -> None:
        """Use a collator's tokenizer or processor as `processing_class`, unless that is already set."""
        candidates = [getattr(collate, name, None) for name in ("processor", "processing_class", "tokenizer")]
        candidates.append(collate)
        savable = [candidate for candidate in candidates if hasattr(candidate, "save_pretrained")]
        if self.processing_class is None and savable:
            self.processing_class = savable[0]

    def as_tensors(self) -> Mapping[str, Tensor]:
        """Return the bytes of each file, by its path in the directory."""
        if self._tensors is not None:
            saved_class, cached_files = self._tensors
            if saved_class is self.processing_class:
                return cached_files

        files = {}
        with tempfile.TemporaryDirectory(prefix="heturun-files-") as name:
            directory = Path(name)
            self._write(directory)
            for path in filter(Path.is_file, directory.rglob("*")):
                relative_path = str(path.relative_to(directory))
                files[relative_path] = torch.from_numpy(np.fromfile(path, np.uint8))
        self._tensors = (self.processing_class, files)
        return files

    def _write(self, directory: Path) -> None:
        model = self._model
        if isinstance(model, nn.Module) and hasattr(model, "save_pretrained"):
            try:
                _describe_export(model, directory)
            except Exception as error:  # a checkpoint matters more than what is exported from it
                logger.warning(
                    "warning: this model's config was not saved, so heturun export will write only its weights "
                    f"({type_and_message(error)})"
                )
        if adapter_configs(model):
            try:
                _write_merge_configs(model, directory / MERGE_FOLDER)
            except Exception as error:
                logger.warning(f"warning: heturun export cannot merge this model's adapter ({type_and_message(error)})")
        if self.processing_class not in (None, False):
            save_processing_class(self.processing_class, directory)


def checked_processing_class(given: Any) -> Any:
    """Return a value of `processing_class=`; raise `UserError` if it cannot be saved."""
    if given is None or given is False:
        return given
    if isinstance(given, type) or not hasattr(given, "save_pretrained"):
        raise UserError(
            f"processing_class={given!r:.60}: expected a tokenizer or a processor; "
            "pass one loaded by AutoTokenizer or AutoProcessor"
        )
    return given


def _is_peft(model: Any) -> bool:
    return hasattr(type(model), "get_base_model") and hasattr(model, "peft_config")


def learns_prompts(model: Any) -> bool:
    """Whether peft saves the output of a model's prompt encoder, in place of the encoder's weights."""
    return _is_peft(model) and any(config.is_prompt_learning for config in model.peft_config.values())


def _has_added_adapter(model: Any) -> bool:
    """Whether a transformers model trains nothing but one adapter, which `add_adapter` has given it."""
    is_added = is_transformers_model(model) and getattr(model, "_hf_peft_config_loaded", False)
    if not is_added or len(adapter_configs(model)) != 1:
        return False
    (adapter,) = model.peft_config
    names = attempt(lambda: adapter_names(model, adapter))
    return not isinstance(names, UserError) and trains_only(model, set(names.values()))


def _describe_export(model: Any, directory: Path) -> None:
    """Write the configs of a model's export, and the layout that lists the weights in each of its weight files."""
    lora_files = diffusers_lora_files(model)
    if _is_peft(model):
        for adapter, config in model.peft_config.items():
            _write_adapter_config(model, config, directory / adapter_folder(adapter))
    elif _has_added_adapter(model):
        (config,) = model.peft_config.values()
        _write_adapter_config(model, config, directory)
    elif not lora_files:
        write_model_configs(model, directory)
    if learns_prompts(model):  # such an adapter holds none of the model's weights
        return

    layout = layout_of(model) | {path: file.names for path, file in lora_files.items()}
    (directory / LAYOUT_FILE).write_text(json.dumps(layout))
    if lora_files:
        metadata = {path: file.metadata for path, file in lora_files.items()}
        (directory / METADATA_FILE).write_text(json.dumps(metadata))


def _write_merge_configs(model: Any, directory: Path) -> None:
    directory.mkdir()
    base = base_model_of(model)
    if is_transformers_model(base) or is_diffusers_model(base):
        write_model_configs(base, directory)
    for adapter, config in model.peft_config.items():
        config = copy.copy(config)
        if hasattr(config, "fan_in_fan_out"):  # peft leaves this flag as the last adapted layer needed it
            config.fan_in_fan_out = any(vars(module).get("fan_in_fan_out") for module in model.modules())
        _write_adapter_config(model, config, directory / adapter_folder(adapter))


def _write_adapter_config(model: Any, config: Any, directory: Path) -> None:
    config = copy.copy(config)
    config.inference_mode = True
    mapping = None
    if not config.task_type:  # AutoPeftModel then needs the name of the class
        base_class = type(base_model_of(model))
        mapping = {"base_model_class": base_class.__name__, "parent_library": base_class.__module__}
    config.save_pretrained(str(directory), auto_mapping_dict=mapping)


def write_model_configs(model: Any, directory: Path) -> None:
    """Write the configs that `save_pretrained` writes for a model of transformers or diffusers."""
    if is_diffusers_model(model):
        model.save_config(directory)
        return
    model_copy: Any = with_tensors(model, lambda tensor: tensor)
    tolerate_bad_configs(model_copy)
    model_copy.config.architectures = [type(model).__name__]
    model_copy.config.dtype = next(weight.dtype for weight in model.parameters() if weight.is_floating_point())
    model_copy.config.save_pretrained(str(directory))
    if model_copy.can_generate():
        model_copy.generation_config.save_pretrained(str(directory))


def _adapter_layout(model: Any) -> Layout:
    """Return the layout of a model whose export is its adapters alone; empty for any other model."""
    if _is_peft(model):
        return {str(adapter_folder(name) / ADAPTER_FILE): adapter_names(model, name) for name in model.peft_config}
    if _has_added_adapter(model):
        (adapter,) = model.peft_config
        return {ADAPTER_FILE: {PEFT_PREFIX + key: name for key, name in adapter_names(model, adapter).items()}}
    return {path: file.names for path, file in diffusers_lora_files(model).items()}


def _holds_adapters(path: Path, model: Any) -> bool:
    """Whether a path is a directory that is to be read by `_adapter_layout`."""
    if not path.is_dir():
        return False
    return _is_peft(model) or any((path / file).is_file() for file in _adapter_layout(model))


def layout_of(model: Any) -> Layout:
    """Return where the model's library looks for each weight. Reads no tensor values, so any stage can call it."""
    adapter_layout = _adapter_layout(model)
    if adapter_layout:
        return adapter_layout
    state = dict(named_state(model))
    tied = getattr(model, "all_tied_weights_keys", None) or {}
    saved_names = {}
    for name, tensor in state.items():
        is_alias = name in tied and tensor is state.get(tied[name])
        if not is_alias:
            saved_names[name] = name
    if is_diffusers_model(model):
        return {DIFFUSERS_WEIGHTS_FILE: saved_names}
    return {WEIGHTS_FILE: saved_names}


def without_base_matrices(model: Any, weights: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return a stage's weights without the frozen matrices, and their scales, that peft's `save_pretrained` ignores."""
    if not (_is_peft(model) and type(model).__module__.startswith("peft.")):  # a subclass may save more
        return dict(weights)
    layout = attempt(lambda: layout_of(model))
    if isinstance(layout, UserError):
        return dict(weights)
    state = dict(named_state(model))
    saved_ids = {id(state[name]) for names in layout.values() for name in names.values()}

    # Whether peft saves the embeddings may depend on an answer of the hub, which need not be the same on all ranks.
    for method in ("get_input_embeddings", "get_output_embeddings"):
        with suppress(AttributeError, NotImplementedError):  # the model has no such embeddings
            saved_ids.update(map(id, getattr(model, method)().parameters()))

    ignored = set()
    for name, weight in model.named_parameters(remove_duplicate=False):
        if weight.dim() > 1 and not weight.requires_grad and id(weight) not in saved_ids:
            ignored.add(name)
            ignored.update(scale_names(name, weights).values())
    return {name: weight for name, weight in weights.items() if name not in ignored}


def load_exported(model: nn.Module, path: Path) -> None:
    """Copy the weights of an export into this rank's tensors. A model that `learns_prompts` needs a checkpoint.

    Raises:
        UserError: the export lacks a trained weight, or has it in another shape. Nothing is changed then.
    """
    state = dict(named_state(model))
    readers: dict[int, Callable[[], Tensor]] = {}
    checkpoint = find_latest(path) if learns_prompts(model) and path.is_dir() else None
    if checkpoint is not None:
        from pipeline.checkpointing import dcp  # slow to import

        source = dcp.weight_reader(checkpoint)
        for name, tensor in state.items():
            if tensor.requires_grad and source.shapes.get(name) == tensor.shape:
                readers[id(tensor)] = partial(source.read, name)
    elif _holds_adapters(path, model):
        for file, names in layout_of(model).items():
            source = open_source(path / file)
            for key, name in names.items():
                if source.shapes.get(key) == state[name].shape:
                    readers[id(state[name])] = partial(source.read, key)
    else:
        is_bare = (path / WEIGHTS_FILE).is_file() and not (path / "config.json").is_file()
        source = open_source(path / WEIGHTS_FILE if is_bare else path)
        for name, stored in match(ModelState.of(model), source).found.items():
            is_resized = name in state and source.shapes.get(stored.name, state[name].shape) != state[name].shape
            if name in state and not is_resized and stored.origin.quantisation is None:
                readers[id(state[name])] = stored.value
    for name, tensor in state.items():
        if tensor.requires_grad and id(tensor) not in readers:
            raise UserError(f"{path} has no {name} of shape {tuple(tensor.shape)}; use an export of this model")
    for tensor in state.values():
        read = readers.pop(id(tensor), None)  # a tied weight is read once
        if read is not None and not tensor.is_meta:
            tensor.detach().copy_(read())
            map_again(tensor)
