"""The tape: the structure, shapes and Python values of each event's result, as JSON.

    (hidden, None, 7)   ->   ["tuple", ["tensor", "float32", [8, 128, 768], false], null, 7]

A result that is one of the call's arguments is recorded as such, so in-place operations keep their identity. Classes
are recorded by name, and looked up only among those that this process has traced.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, MutableMapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from pipeline.errors import UserError
from pipeline.models.dtypes import dtype_name

_SCALARS = (bool, int, float, str, type(None))
_SEQUENCES: Mapping[str, Callable[[Any], Any]] = {"tuple": tuple, "list": list, "size": torch.Size}
_KINDS = {kind: name for name, kind in _SEQUENCES.items()}

Description = Any  # a JSON value


def describe(
    value: Any, known: Mapping[int, Description], on_tensor: Callable[[Tensor], Description], classes: dict[str, type]
) -> Description:
    """Describe a result.

    Args:
        known: id of an object -> its description, for arguments and tensors that were described before.
        on_tensor: describes any other tensor.
        classes: collects the classes of the containers.
    """
    kind = type(value)
    if kind in _SCALARS:
        return value
    if id(value) in known:
        return known[id(value)]
    if isinstance(value, Tensor):
        return on_tensor(value)
    walk = partial(describe, known=known, on_tensor=on_tensor, classes=classes)
    if kind in _KINDS:
        return [_KINDS[kind], *map(walk, value)]
    if kind is torch.dtype:
        return ["dtype", dtype_name(value)]
    name = f"{kind.__module__}.{kind.__qualname__}"
    if isinstance(value, tuple | dict) or dataclasses.is_dataclass(value):
        classes.setdefault(name, kind)
        if isinstance(value, tuple):
            return ["object", name, *map(walk, value)]
        members = value if isinstance(value, dict) else vars(value)
        return ["object", name, *map(walk, members.items())]
    return ["opaque", name]


def rebuild(description: Description, on_leaf: Callable[[list[Any]], Any], classes: Mapping[str, type]) -> Any:
    """Rebuild a described result; `on_leaf` supplies tensors and arguments, in the order of their description."""
    if not isinstance(description, list):
        return description
    kind = description[0]
    if kind in _SEQUENCES:
        return _SEQUENCES[kind]([rebuild(element, on_leaf, classes) for element in description[1:]])
    if kind == "dtype":
        return getattr(torch, description[1])
    if kind not in ("object", "opaque"):
        return on_leaf(description)
    items = [rebuild(element, on_leaf, classes) for element in description[2:]]
    known = classes.get(description[1]) if kind == "object" else None
    return Unavailable(description[1]) if known is None else _instance(known, items)


def _instance(kind: Any, items: Sequence[Any]) -> Any:
    if issubclass(kind, tuple):
        return kind(*items) if hasattr(kind, "_make") else kind(items)
    if issubclass(kind, MutableMapping):  # transformers' outputs are dataclasses too
        construct: Any = kind
        return construct(**dict(items)) if dataclasses.is_dataclass(kind) else construct(items)
    made = object.__new__(kind)
    vars(made).update(items)
    return made


class Unavailable:
    """Stands for a result of an earlier stage that is neither a tensor nor a plain container."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, attribute: str) -> Any:
        if attribute.startswith("_"):
            raise AttributeError(attribute)
        raise UserError(
            f"the forward reads `{attribute}` of a {self._name} that a layer of an earlier stage returned; let layers "
            "return tensors in tuples, lists, dicts or dataclasses"
        )
