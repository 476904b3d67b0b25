"""The state of a user's optimiser or scheduler as JSON, since checkpoints and replicas exchange no pickles.

Whatever JSON lacks becomes [tag, content]. Functions and unknown objects are not stored: the receiver, which has run
the same script, keeps its own.

>>> decode(encode({"betas": (0.9, 0.99), 3: float("inf"), "f": abs}), like={"f": round})
{'betas': (0.9, 0.99), 3: inf, 'f': <built-in function round>}
"""

from __future__ import annotations

import math
from collections import Counter, deque
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler

KEPT = "kept"


def encode(value: Any, *, strict: bool = False) -> Any:
    """Return `value` as JSON data.

    Raises:
        TypeError: it contains an object that cannot be stored, and `strict` is set.
    """
    if isinstance(value, np.generic):
        value = value.item()
    if isinstance(value, float) and not math.isfinite(value):
        return ["float", str(value)]
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, Tensor):
        return ["tensor", [dtype_name(value.dtype), list(value.shape), encode(value.flatten().tolist())]]
    if isinstance(value, LRScheduler):  # one that another scheduler wraps
        return ["scheduler", encode(value.state_dict())]
    if isinstance(value, dict):
        pairs = [[encode(key, strict=strict), encode(each, strict=strict)] for key, each in value.items()]
        return ["counter" if isinstance(value, Counter) else "dict", pairs]
    if isinstance(value, deque):
        return ["deque", [value.maxlen, encode(list(value), strict=strict)]]
    if isinstance(value, list | tuple):
        return ["list" if isinstance(value, list) else "tuple", [encode(each, strict=strict) for each in value]]
    if strict:
        raise TypeError(f"a {type(value).__name__} cannot be stored")
    return [KEPT, None]


def decode(data: Any, *, like: Any = None, device: torch.device | None = None) -> Any:
    """Invert `encode`.

    Args:
        like: the receiver's present value, which supplies what was not stored, and the devices of tensors.
        device: for tensors that `like` does not have.
    """
    if not isinstance(data, list | tuple):
        return data
    tag, content = data
    if tag == "float":
        return float(content)
    if tag == "tensor":
        dtype, shape, values = content
        device = like.device if isinstance(like, Tensor) else device
        return torch.tensor(decode(values), dtype=dtype_named(dtype), device=device).reshape(shape)
    if tag in ("dict", "counter"):
        own, pairs = like if isinstance(like, dict) else {}, [(decode(key), each) for key, each in content]
        found = {key: decode(each, like=own.get(key), device=device) for key, each in pairs}
        return Counter(found) if tag == "counter" else found
    if tag == "deque":
        return deque(decode(content[1], device=device), content[0])
    if tag in ("list", "tuple"):
        present = dict(enumerate(like)) if isinstance(like, list | tuple) else {}
        items = [decode(each, like=present.get(index), device=device) for index, each in enumerate(content)]
        return items if tag == "list" else tuple(items)
    if tag == "scheduler" and like is not None:
        like.load_state_dict(decode(content, like=like.state_dict()))
    return like


def dtype_name(dtype: torch.dtype) -> str:
    """Return the name of a dtype, such as "float32"."""
    return str(dtype).removeprefix("torch.")


def dtype_named(name: str) -> torch.dtype:
    """Invert `dtype_name`; raises `ValueError` for any other text."""
    dtype = vars(torch).get(name)
    if not isinstance(dtype, torch.dtype):
        raise ValueError(f"{name!r} is not a dtype")
    return dtype
