"""The state of a user's optimiser as tensors that are named by parameter, in which form it is stored and sent.

    optim.<parameter>.<key>                        a state tensor, as for the built-in optimisers
    optim.<parameter>.<key>-<dtype>                a state tensor with an unusual dtype
    optim.<parameter>.<key>-<dtype>-<attribute>    a part of a quantised tensor, such as torchao's codes and scales
    optim.<parameter>.values-json                  the other state, such as a step count that is an int, as UTF-8

Only tensors are stored by every stage, so values-json is a tensor too. An entry that the optimiser keeps under a name
travels with the parameter that owns it (`stage/optim/named_state.py`); the keys of its tensors begin with "named<N>_".
"""

import json
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from pipeline.errors import UserError
from pipeline.models.dtypes import dtype_name
from pipeline.models.tensor_subclasses import describe_wrapper, inner_tensors, is_wrapper, rebuild_wrapper
from pipeline.stage.json_state import decode, encode
from pipeline.stage.optim.state import STEP

VALUES = "values-json"
# Keys in a parameter's values-json.
WRAPPERS = "tensor subclasses"  # state key -> description of a quantised tensor
NAMED = "named entries"  # the named entries without their tensors


class ParameterState(NamedTuple):
    """What `optimizer.state` has under a parameter itself, and under the names that the parameter owns."""

    own: dict[Any, Any]
    named: dict[Any, Any]


def parameter_of(tensor_name: str) -> str:
    return tensor_name.removeprefix("optim.").rpartition(".")[0]


def as_tensors(optimizer: Optimizer, parameter: str, dtype: torch.dtype, state: ParameterState) -> dict[str, Tensor]:
    """Return the state of a parameter of this name and dtype; its tensors are not copied.

    Raises:
        UserError: the state has an object that cannot be stored.
    """
    tensors = {}
    json_values: dict[Any, Any] = {}
    for key, value in _merged(state).items():
        name = f"optim.{parameter}.{key}"
        if is_wrapper(value):
            json_values.setdefault(WRAPPERS, {})[key] = describe_wrapper(value)
            for attribute, inner in inner_tensors(value).items():
                tensors[f"{name}-{dtype_name(inner.dtype)}-{attribute}"] = inner
        elif _has_own_name(key, value):
            usual_dtype = torch.float32 if key == STEP else dtype
            if value.dtype != usual_dtype:
                name += f"-{dtype_name(value.dtype)}"
            tensors[name] = value
        else:
            json_values[key] = value
    if json_values:
        try:
            text = json.dumps(encode(json_values, strict=True))
        except TypeError as error:
            raise UserError(
                f"cannot save the state of {type(optimizer).__name__} for {parameter}: {error}; store only "
                "tensors, numbers and containers of them"
            ) from None
        tensors[f"optim.{parameter}.{VALUES}"] = torch.frombuffer(bytearray(text.encode()), dtype=torch.uint8)
    return tensors


def from_tensors(tensors: Mapping[str, Tensor], device: torch.device) -> dict[str, ParameterState]:
    """Invert `as_tensors` for any number of parameters; the tensors inside values-json go to `device`."""
    states: dict[str, dict[Any, Any]] = {}
    for name, tensor in tensors.items():
        state = states.setdefault(parameter_of(name), {})
        entry = name.rpartition(".")[2]
        if entry == VALUES:
            state.update(decode(json.loads(tensor.numpy().tobytes()), device=device))
        elif entry.count("-") == 2:  # a part of a quantised tensor, which is rebuilt below
            key, _, attribute = entry.split("-")
            state.setdefault(key, {})[attribute] = tensor
        else:
            state[entry.partition("-")[0]] = tensor
    for state in states.values():
        for key, description in state.pop(WRAPPERS, {}).items():
            state[key] = rebuild_wrapper(description, state[key])
    return {parameter: _separated(state, device) for parameter, state in states.items()}


def _has_own_name(key: Any, value: Any) -> bool:
    return isinstance(value, Tensor) and isinstance(key, str) and key.isidentifier()


def _merged(state: ParameterState) -> dict[Any, Any]:
    merged = dict(state.own)
    remainders = dict(state.named)
    for number, (name, entry) in enumerate(state.named.items()):
        if isinstance(entry, dict):
            merged |= {f"named{number}_{key}": value for key, value in entry.items() if _has_own_name(key, value)}
            remainders[name] = {key: value for key, value in entry.items() if not _has_own_name(key, value)}
    if remainders:
        merged[NAMED] = encode(remainders)
    return merged


def _separated(merged: dict[Any, Any], device: torch.device) -> ParameterState:
    named = decode(merged.pop(NAMED, None), device=device) or {}
    for number, entry in enumerate(named.values()):
        prefix = f"named{number}_"
        for key in [key for key in merged if str(key).startswith(prefix)]:
            entry[key.removeprefix(prefix)] = merged.pop(key)
    return ParameterState(merged, named)
