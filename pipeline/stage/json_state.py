"""The state of a user's optimiser, scheduler or module as JSON, since checkpoints and replicas exchange no pickles.

Whatever JSON lacks becomes [tag, content]. Functions and unknown objects are not stored: the receiver, which has run
the same script, keeps its own.

>>> decode(encode({"betas": (0.9, 0.99), 3: float("inf"), "f": abs}), like={"f": round})
{'betas': (0.9, 0.99), 3: inf, 'f': <built-in function round>}
"""

import copy
import math
from base64 import b64decode, b64encode
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import partial
from io import BytesIO
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler

from pipeline.models.dtypes import dtype_name, dtype_named

KEPT = "kept"
LISTED = 256  # a tensor with more elements is stored as bytes
_BINARY: dict[str, Any] = {kind.__name__: kind for kind in (bytes, bytearray, BytesIO)}
_SEQUENCES: dict[str, Any] = {"size": torch.Size, "list": list, "tuple": tuple, "set": set, "frozenset": frozenset}


def encode(value: Any, *, strict: bool = False, records: bool = False, registered: bool = False) -> Any:
    """Return `value` as JSON data.

    Args:
        records: also store the fields of dataclasses and namespaces.
        registered: also store objects of the classes given to `torch.serialization.add_safe_globals`.

    Raises:
        TypeError: `value` contains an object that cannot be stored, and `strict` is set.
    """
    inner = partial(encode, strict=strict, records=records, registered=registered)
    if registered and isinstance(value, Enum) and _is_registered(value):
        return ["object", [_path_of(type(value)), inner({"_value_": value.value})]]
    if isinstance(value, np.generic):
        value = value.item()
    if isinstance(value, float) and not math.isfinite(value):
        return ["float", str(value)]
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, complex):
        return ["complex", encode([value.real, value.imag])]
    if isinstance(value, Tensor):
        flat = value.detach().flatten()
        if flat.numel() > LISTED or (flat.numel() and flat.is_complex()):
            data = torch.empty(flat.shape, dtype=flat.dtype, device="cpu").copy_(flat).view(torch.uint8)
            return ["tensor", [dtype_name(value.dtype), list(value.shape), encode(data.numpy().tobytes())]]
        return ["tensor", [dtype_name(value.dtype), list(value.shape), encode(flat.tolist())]]
    if isinstance(value, np.ndarray) and value.dtype.kind in "biufcSU":
        return ["array", [value.dtype.str, list(value.shape), encode(value.tobytes())]]
    if type(value) in _BINARY.values():
        return [type(value).__name__, b64encode(value.getvalue() if isinstance(value, BytesIO) else value).decode()]
    if isinstance(value, torch.dtype):
        return ["dtype", dtype_name(value)]
    if isinstance(value, LRScheduler):  # a scheduler that another scheduler wraps
        return ["scheduler", encode(value.state_dict(), registered=registered)]
    if isinstance(value, dict):
        pairs = [[inner(key), inner(entry)] for key, entry in value.items()]
        return ["counter" if isinstance(value, Counter) else "dict", pairs]
    if isinstance(value, deque):
        return ["deque", [value.maxlen, inner(list(value))]]
    for tag, kind in _SEQUENCES.items():
        if isinstance(value, kind):
            return [tag, [inner(element) for element in value]]
    if records and isinstance(value, SimpleNamespace):
        return ["record", inner(vars(value))]
    if records and is_dataclass(value):
        return ["record", inner({field.name: getattr(value, field.name) for field in fields(value)})]
    if registered and hasattr(value, "__dict__") and _is_registered(value):
        return ["object", [_path_of(type(value)), inner(vars(value))]]
    if strict:
        raise TypeError(f"a {type(value).__name__} cannot be stored")
    return [KEPT, None]


def decode(data: Any, *, like: Any = None, device: torch.device | None = None) -> Any:
    """Invert `encode`.

    Args:
        like: the receiver's present value, which supplies what was not stored: functions, classes and devices.
        device: where to put the tensors that `like` does not have.
    """
    if not isinstance(data, list | tuple):
        return data
    tag, content = data
    if tag == "float":
        return float(content)
    if tag == "complex":
        return complex(*decode(content))
    if tag == "object":
        return _decode_registered(*content, like=like)
    if tag == "tensor":
        values = decode(content[2])
        dtype = dtype_named(content[0])
        is_binary = isinstance(values, bytes)
        flat = torch.frombuffer(bytearray(values), dtype=dtype) if is_binary else torch.tensor(values, dtype=dtype)
        return flat.reshape(content[1]).to(like.device if isinstance(like, Tensor) and not like.is_meta else device)
    if tag == "array":
        return np.frombuffer(decode(content[2]), dtype=content[0]).reshape(content[1]).copy()
    if tag in _BINARY:
        return _BINARY[tag](b64decode(content))
    if tag == "dtype":
        return dtype_named(content)
    if tag == "record":
        record = copy.copy(like) if is_dataclass(like) else SimpleNamespace()
        for name, encoded in content[1]:
            object.__setattr__(record, name, decode(encoded, like=getattr(record, name, None), device=device))
        return record
    if tag in ("dict", "counter"):
        template = like if isinstance(like, dict) else {}
        pairs = [(decode(key), encoded) for key, encoded in content]
        decoded = {key: decode(encoded, like=template.get(key), device=device) for key, encoded in pairs}
        if isinstance(like, defaultdict):
            return defaultdict(like.default_factory, decoded)
        if tag == "counter":
            return Counter(decoded)
        return OrderedDict(decoded) if type(like) is OrderedDict else decoded
    if tag == "deque":
        return deque(decode(content[1], device=device), content[0])
    if tag in _SEQUENCES:
        present = dict(enumerate(like)) if isinstance(like, list | tuple) else {}
        items = [decode(encoded, like=present.get(index), device=device) for index, encoded in enumerate(content)]
        is_named = hasattr(like, "_make") and len(like) == len(items)
        return like._make(items) if is_named else _SEQUENCES[tag](items)
    if tag == "scheduler" and like is not None:
        like.load_state_dict(decode(content, like=like.state_dict()))
    return like


def _decode_registered(path: str, state: Any, *, like: Any) -> Any:
    """Rebuild an object of a class that this process has registered too, without running its constructor."""
    kind = _registered_classes().get(path)
    if kind is None:
        return like
    if issubclass(kind, Enum):
        return kind(decode(state)["_value_"])
    made: Any = object.__new__(kind)
    vars(made).update(decode(state, like=getattr(like, "__dict__", None)))
    return made


def _is_registered(value: Any) -> bool:
    return _path_of(type(value)) in _registered_classes()


def _registered_classes() -> dict[str, type]:
    allowed = [entry[0] if isinstance(entry, tuple) else entry for entry in torch.serialization.get_safe_globals()]
    return {_path_of(kind): kind for kind in allowed if isinstance(kind, type)}


def _path_of(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"
