"""Build a model with its adapter on the meta device, from stored configs and shapes. No stored code is run."""

import copy
import re
import warnings
from collections.abc import Mapping
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
import transformers
from peft import PeftModel
from torch import nn

from pipeline.core.io.safe_parse import parse_json
from pipeline.errors import UserError
from pipeline.export.merge.layers import check_quantisation

Shapes = Mapping[str, torch.Size]  # name in the model, without the prefix of a `PeftModel` -> shape

IN_THE_SCRIPT = "merge it in the script, with result.export(path, merge=True) or peft's merge_and_unload"
_AUTO_CLASSES = {
    "CAUSAL_LM": "AutoModelForCausalLM",
    "SEQ_2_SEQ_LM": "AutoModelForSeq2SeqLM",
    "SEQ_CLS": "AutoModelForSequenceClassification",
    "TOKEN_CLS": "AutoModelForTokenClassification",
    "QUESTION_ANS": "AutoModelForQuestionAnswering",
    "FEATURE_EXTRACTION": "AutoModel",
}
_WRAPPER = re.compile(r"(?<=\.)(base_layer|original_module|token_adapter|modules_to_save\.[^.]+)\.")
_CLASSIFIERS = ("score.weight", "classifier.weight", "classifier.out_proj.weight")
_CONVOLUTIONS = {3: nn.Conv1d, 4: nn.Conv2d, 5: nn.Conv3d}  # the weight's number of dimensions -> layer class


def with_adapter(base: Any, config: Any, adapter: str) -> nn.Module:
    """Return the `PeftModel` of a model on the meta device."""
    config = copy.deepcopy(config)
    config.base_model_name_or_path = None  # peft would query the hub for the base model
    if isinstance(getattr(config, "init_lora_weights", None), str):  # PiSSA and the like need real weights
        config.init_lora_weights = True
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # peft's warnings concern training
        return PeftModel(base, config, adapter)


def model_of_config(directory: Path) -> Any:
    """Return the model of the class that a directory's config.json names."""
    return _build(directory, class_name=None)


def model_for_adapter(directory: Path, adapter_config: Any, shapes: Shapes) -> Any:
    """Return the model that a script has loaded from a base model's directory, and then trained an adapter on.

    The model's head and vocabulary may differ from the base model's; they follow from `adapter_config` and `shapes`.
    """
    plain_shapes = {_WRAPPER.sub("", name): shape for name, shape in shapes.items()}
    class_name = (adapter_config.auto_mapping or {}).get("base_model_class")
    if class_name is None:
        class_name = _AUTO_CLASSES.get(adapter_config.task_type)
    num_labels = next((plain_shapes[name][0] for name in _CLASSIFIERS if name in plain_shapes), None)
    model = _build(directory, class_name, num_labels)
    if hasattr(model.config, "vocab_size"):
        embedding = model.get_input_embeddings()
        path = next(path for path, module in model.named_modules() if module is embedding)
        shape = plain_shapes.get(f"{path}.weight")
        if shape is not None and shape != embedding.weight.shape:
            model.resize_token_embeddings(shape[0], mean_resizing=False)
    return model


def _build(directory: Path, class_name: str | None, num_labels: int | None = None) -> Any:
    values = parse_json((directory / "config.json").read_bytes())
    quantisation = values.pop("quantization_config", None) or {}
    check_quantisation(quantisation.get("quant_method", "bitsandbytes"))
    if "_class_name" in values:
        with torch.device("meta"):
            return _library_class("diffusers", values["_class_name"]).from_config(values)

    kind = _library_class("transformers", class_name or values["architectures"][0])
    config = transformers.AutoConfig.from_pretrained(directory, trust_remote_code=False)
    if num_labels is not None and num_labels != config.num_labels:
        config.num_labels = num_labels
    with torch.device("meta"):
        if issubclass(kind, transformers.PreTrainedModel):
            model = kind(config)
        else:
            model = kind.from_config(config, trust_remote_code=False)
    if (directory / "generation_config.json").is_file():
        model.generation_config = transformers.GenerationConfig.from_pretrained(directory)
    return model


def _library_class(library: str, name: str) -> Any:
    if find_spec(library) is None:
        raise UserError(f"merging an adapter into {name} needs {library}; pip install {library}")
    kind = getattr(import_module(library), name, None)
    is_model = isinstance(kind, type) and issubclass(kind, nn.Module)
    if not is_model and name not in _AUTO_CLASSES.values():
        raise UserError(f"the adapter is for {name}, which is not a {library} model; {IN_THE_SCRIPT}")
    return kind


def model_of_shapes(shapes: Shapes, adapter_config: Any, adapter: str) -> nn.Module:
    """Return a stand-in for a script's own module: meta tensors of `shapes`, and a torch layer under each LoRA."""
    # Shapes do not say which square matrices are transposed.
    if adapter_config.peft_type != "LORA" or adapter_config.fan_in_fan_out:
        raise UserError(f"this adapter cannot be merged without the model's class; {IN_THE_SCRIPT}")
    model = nn.Module()
    for name, shape in shapes.items():
        if ".lora_" in name or name.endswith(".base_layer.bias"):
            continue
        *path, key = _WRAPPER.sub("", name).split(".")
        if name.endswith(".base_layer.weight"):
            layer = _adapted_layer(name.removesuffix("base_layer.weight"), shapes, adapter)
            _container(model, path[:-1]).add_module(path[-1], layer)
        else:
            _container(model, path).register_parameter(key, nn.Parameter(torch.empty(shape, device="meta")))
    return model


def _container(module: nn.Module, path: list[str]) -> nn.Module:
    """Return the submodule at `path`, adding empty modules where there are none."""
    for key in path:
        if key not in module._modules:
            module.add_module(key, nn.Module())
        module = module.get_submodule(key)
    return module


def _adapted_layer(prefix: str, shapes: Shapes, adapter: str) -> nn.Module:
    shape = shapes[f"{prefix}base_layer.weight"]
    if f"{prefix}lora_embedding_A.{adapter}" in shapes:
        return nn.Embedding(shape[0], shape[1], device="meta")
    has_bias = f"{prefix}base_layer.bias" in shapes
    inputs = shapes[f"{prefix}lora_A.{adapter}.weight"][1]
    outputs = shapes[f"{prefix}lora_B.{adapter}.weight"][0]
    if len(shape) == 2:
        return nn.Linear(inputs, outputs, bias=has_bias, device="meta")
    kind: type[nn.Module] = _CONVOLUTIONS[len(shape)]
    return kind(inputs, outputs, tuple(shape[2:]), groups=inputs // shape[1], bias=has_bias, device="meta")
