"""A model's inputs and outputs as plain containers, which lose nothing on their way between the stages."""

import sys
from dataclasses import fields, is_dataclass
from typing import Any

from torch import Tensor
from transformers.utils.generic import ModelOutput

from pipeline.hf_trainer.forward_passes import NotInStages
from pipeline.hf_trainer.microbatched import Output


def as_plain(value: Any) -> Any:
    """Return nested tensors, numbers and strings as they are.

    Raises:
        NotInStages: the value contains another kind of object, such as a key-value cache.
    """
    if type(value) is dict and all(isinstance(key, str) for key in value):
        return {key: as_plain(item) for key, item in value.items()}
    if type(value) in (tuple, list):
        return type(value)(map(as_plain, value))
    if value is None or isinstance(value, Tensor) or type(value) in (bool, int, float, str):
        return value
    raise NotInStages(f"the model takes or returns a {type(value).__name__}")


def as_output(result: Any) -> Output:
    """Separate the result of a forward into its loss, and the rest with the name of its `ModelOutput` class, if any."""
    class_name = f"{type(result).__module__}:{type(result).__name__}"
    if _output_class(class_name) is type(result) and _has_only_fields(result):
        result = dict(result)
    else:
        class_name = ""
    loss = result.get("loss") if type(result) is dict else None
    if not isinstance(loss, Tensor) or loss.dim():
        return Output(None, (class_name, result))
    return Output(loss, (class_name, result | {"loss": None}))  # the key keeps its place


def from_output(output: Output) -> Any:
    """The inverse of `as_output`."""
    class_name, result = output.rest
    if output.loss is not None:
        result = result | {"loss": output.loss}
    output_class = _output_class(class_name)
    return result if output_class is None else output_class(**result)


def _has_only_fields(result: Any) -> bool:
    return is_dataclass(result) and vars(result).keys() <= {field.name for field in fields(result)}


def _output_class(name: str) -> type[ModelOutput] | None:
    """Look up a class name from another stage, only in modules that are already loaded."""
    module_name, _, class_name = name.partition(":")
    module = sys.modules.get(module_name)
    candidate = None if module is None else vars(module).get(class_name)
    if isinstance(candidate, type) and issubclass(candidate, ModelOutput):
        return candidate
    return None
