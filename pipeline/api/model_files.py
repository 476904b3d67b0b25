"""What a model's directory has beside its weights: configs, the tokenizer, and the names of the weights in its files.

Checkpoints hold these files too, so that `heturun export` needs neither the script nor the model's class.
"""

from __future__ import annotations

import copy
import json
import tempfile
import warnings
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from pipeline.api.export import WEIGHTS_FILE, one_line, save_processing_class, tolerate_bad_configs
from pipeline.checkpointing.pretrained import open_source
from pipeline.checkpointing.weight_matching import ModelState, match
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.models.module_copies import with_tensors
from pipeline.models.replay.units import named_state

logger = get_logger(__name__)

LAYOUT_FILE = "layout.json"  # in a checkpoint only
ADAPTER_FILE = "adapter_model.safetensors"

Layout = dict[str, dict[str, str]]  # a file of weights -> a name in it -> that tensor's name in the model


class ModelFiles:
    """The files of one model.

    Attributes:
        processing_class: its tokenizer or processor; None if there is none yet, and False if none is wanted.
    """

    def __init__(self, model: object, processing_class: Any = None) -> None:
        self._model, self.processing_class = model, checked_processing_class(processing_class)
        self._tensors: tuple[Any, dict[str, Tensor]] | None = None

    def note_collator(self, collate: Any) -> None:
        """Take a collator's tokenizer or processor, unless there is one."""
        held = {name: getattr(collate, name, None) for name in ("processor", "processing_class", "tokenizer")}
        found = [each for each in (*held.values(), collate) if hasattr(each, "save_pretrained")]
        if self.processing_class is None and found:
            self.processing_class = found[0]

    def as_tensors(self) -> Mapping[str, Tensor]:
        """Return the bytes of each file, by its path in the directory."""
        if self._tensors is None or self._tensors[0] is not self.processing_class:
            with tempfile.TemporaryDirectory(prefix="heturun-files-") as name:
                self._write(directory := Path(name))
                files = filter(Path.is_file, directory.rglob("*"))
                found = {str(each.relative_to(name)): torch.from_numpy(np.fromfile(each, np.uint8)) for each in files}
            self._tensors = self.processing_class, found
        return self._tensors[1]

    def _write(self, directory: Path) -> None:
        if isinstance(model := self._model, nn.Module) and hasattr(model, "save_pretrained"):
            try:
                _write_configs(model, directory)
                (directory / LAYOUT_FILE).write_text(json.dumps(layout_of(model)))
            except Exception as error:  # a checkpoint matters more than what is exported from it
                logger.warning(f"warning: heturun export will write this model's weights alone ({one_line(error)})")
        if self.processing_class not in (None, False):
            save_processing_class(self.processing_class, directory)


def checked_processing_class(given: Any) -> Any:
    """Return a value of `processing_class=`; raise `UserError` if it cannot be saved."""
    if given is not None and given is not False and (isinstance(given, type) or not hasattr(given, "save_pretrained")):
        raise UserError(
            f"processing_class={given!r:.60}: expected a tokenizer or a processor; give what AutoTokenizer or "
            "AutoProcessor has loaded"
        )
    return given


def _is_peft(model: Any) -> bool:
    return hasattr(type(model), "get_base_model") and hasattr(model, "peft_config")


def _adapter_folder(adapter: str) -> Path:
    return Path("" if adapter == "default" else adapter)


def _write_configs(model: Any, directory: Path) -> None:
    if _is_peft(model):
        base = type(model.get_base_model())
        for adapter, config in model.peft_config.items():
            config = copy.copy(config)
            config.inference_mode = True
            mapping = (
                None if config.task_type else {"base_model_class": base.__name__, "parent_library": base.__module__}
            )
            config.save_pretrained(str(directory / _adapter_folder(adapter)), auto_mapping_dict=mapping)
    elif hasattr(model, "save_config"):  # of diffusers
        model.save_config(directory)
    else:
        twin: Any = with_tensors(model, lambda tensor: tensor)
        tolerate_bad_configs(twin)
        twin.config.architectures = [type(model).__name__]
        twin.config.dtype = next(each.dtype for each in model.parameters() if each.is_floating_point())
        twin.config.save_pretrained(str(directory))
        if twin.can_generate():
            twin.generation_config.save_pretrained(str(directory))


def layout_of(model: Any) -> Layout:
    """Return where `from_pretrained` looks for each weight. It needs no values, so any stage can call it."""
    state = dict(named_state(model))
    if _is_peft(model):
        from peft import get_peft_model_state_dict

        empty = {name: torch.empty(each.shape, device="meta") for name, each in state.items()}
        names, layout = {id(each): name for name, each in empty.items()}, {}
        for adapter in model.peft_config:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                saved = get_peft_model_state_dict(model, dict(empty), adapter)
            if not all(id(each) in names for each in saved.values()):
                raise UserError(f"peft computes what it saves of {type(model.peft_config[adapter]).__name__}")
            layout[str(_adapter_folder(adapter) / ADAPTER_FILE)] = {key: names[id(each)] for key, each in saved.items()}
        return layout
    tied = getattr(model, "all_tied_weights_keys", None) or {}
    kept = {name: name for name in state if not (name in tied and state[name] is state.get(tied[name]))}
    return {"diffusion_pytorch_model.safetensors" if hasattr(model, "save_config") else WEIGHTS_FILE: kept}


def load_exported(model: nn.Module, path: Path) -> None:
    """Copy the weights of an export into the tensors that this rank holds.

    Raises:
        UserError: the export lacks a trained weight, or has another shape for one. Nothing is changed then.
    """
    state = dict(named_state(model))
    readers: dict[int, Callable[[], Tensor]] = {}
    if _is_peft(model) and path.is_dir():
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
            raise UserError(f"{path} has no {name} of shape {tuple(tensor.shape)}; give an export of this model")
    for tensor in state.values():
        if (read := readers.pop(id(tensor), None)) is not None and not tensor.is_meta:
            tensor.detach().copy_(read())
