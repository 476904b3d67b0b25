"""The structure of a batch as JSON: its containers and Python values, and where its tensors go.

    {"n": 7, "y": [boxes]}   ->   ["dict", null, ["item", "n", 7], ["item", "y", ["list", null, ["tensor", 0]]]]

A node is a scalar, or [kind, detail, *children]. Other objects are described by their attributes. Their classes, and
values without a description such as functions, are looked up only among those of this process's example batch, so
rebuilding a structure imports nothing and calls no code that the sender names.
"""

from __future__ import annotations

import copyreg
import weakref
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from enum import Enum
from pathlib import Path
from types import MemberDescriptorType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from pipeline.errors import UserError

Node = Any  # a JSON value
_SCALARS = (bool, int, float, str, type(None))
_SEQUENCES: Mapping[str, Any] = {"tuple": tuple, "list": list, "size": torch.Size, "set": set}
_KINDS = {kind: name for name, kind in _SEQUENCES.items()}
_BASES: tuple[Any, ...] = (OrderedDict, defaultdict, dict, list, tuple, SimpleNamespace, object)


class Known:
    """The classes and the opaque values of an example batch.

    Attributes:
        learning: whether new ones are added rather than refused.
    """

    def __init__(self) -> None:
        self.classes: dict[str, Any] = {_name(kind): kind for kind in (OrderedDict, defaultdict, SimpleNamespace)}
        self.constants: list[Any] = []
        self.learning = True

    def class_name(self, value: Any, path: str) -> str:
        """Return the name under which the class of `value` is known."""
        name = _name(type(value))
        if name not in self.classes and not self.learning:
            raise UserError(
                f"batch{path} is a {type(value).__name__}, but the first batch had none; give example=, a batch that "
                "has one, or let `collate` return a dict in its place"
            )
        self.classes.setdefault(name, type(value))
        return name

    def constant(self, value: Any, path: str) -> int:
        """Return the index of an opaque value."""
        for index, known in enumerate(self.constants):
            if known is value or (type(known) is type(value) and (known == value) is True):
                return index
        if not self.learning:
            raise UserError(
                f"batch{path} is a {type(value).__name__} that changes between batches and cannot be sent to a stage; "
                "let `collate` return tensors, numbers and strings, in lists, dicts or objects"
            )
        self.constants.append(value)
        return len(self.constants) - 1


def _name(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}{getattr(kind, '_fields', '')}"


def _base(kind: type) -> Any:
    return next(base for base in _BASES if issubclass(kind, base))


class Described:
    """A batch, taken apart.

    Attributes:
        tree: its structure.
        tensors: its tensors; those of a dict in the order of the sorted keys.
        paths: where each is, such as "['labels'][*]['boxes']"; the entries of an inner list or tuple share one path.
    """

    def __init__(self, batch: Any, known: Known) -> None:
        self.tensors: list[Tensor] = []
        self.paths: list[str] = []
        self._known = known
        self._ancestors: list[int] = []  # ids of the objects around the value at hand
        self.tree = self._node(batch, "")

    def _node(self, value: Any, path: str) -> Node:
        kind = type(value)
        if kind in _SCALARS:
            return value
        if isinstance(value, Tensor):
            self.tensors.append(value)
            self.paths.append(path)
            return ["tensor", len(self.tensors) - 1]
        if kind in _KINDS:
            return self._sequence(_KINDS[kind], value, path)
        if kind is dict:
            return self._dict(value, path)
        if id(value) in self._ancestors:
            return ["ancestor", self._ancestors.index(id(value))]
        if kind is weakref.ref and id(value()) in self._ancestors:  # as from a graph's storage to the graph
            return ["weak", None, self._node(value(), path)]
        return self._value(value, path) or self._object(value, path)

    def _sequence(self, kind: str, values: Any, path: str) -> Node:
        shared = bool(path) and kind != "fields"
        return [
            kind,
            None,
            *(self._node(element, f"{path}[{'*' if shared else n}]") for n, element in enumerate(values)),
        ]

    def _dict(self, values: Mapping[Any, Any], path: str) -> Node:
        nodes = {key: self._node(values[key], f"{path}[{key!r}]") for key in sorted(values, key=str)}
        return ["dict", None, *(["item", self._node(key, path), nodes[key]] for key in values)]

    def _value(self, value: Any, path: str) -> Node:
        """Describe a value of a library's type; return None for any other."""
        if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biufUSO":
            if value.ndim:
                return ["array", [value.dtype.str, value.shape[1:]], *(self._node(x, path) for x in value.tolist())]
            return ["number", value.dtype.str, self._node(value.item(), path)]
        if isinstance(value, Enum):
            return ["member", self._known.class_name(value, path), self._node(value.value, path)]
        if isinstance(value, Path):
            return ["path", str(value)]
        return ["bytes", value.hex()] if type(value) is bytes else None

    def _object(self, value: Any, path: str) -> Node:
        kind = type(value)
        base = _base(type(value))
        attributes = _attributes(value)
        if attributes is None:
            is_mapping = isinstance(value, Mapping)
            return self._dict(value, path) if is_mapping else ["constant", self._known.constant(value, path)]
        name = self._known.class_name(value, path)
        contents = None
        self._ancestors.append(id(value))
        if issubclass(base, dict):
            contents = self._dict(value, path)
        elif base in (list, tuple):
            contents = self._sequence("fields" if hasattr(kind, "_fields") else "list", value, path)
        is_own_dict = getattr(value, "__dict__", None) is value
        node = ["object", name, contents, None if is_own_dict else self._dict(attributes, path)]
        self._ancestors.pop()
        return node


def _attributes(value: Any) -> dict[str, Any] | None:
    """Return the attributes from which an object can be rebuilt, or None if it has other state."""
    kind = type(value)
    if kind is object or isinstance(value, nn.Module):
        return None
    try:
        _base(kind).__new__(kind)
    except TypeError:  # a class that is written in C
        return None
    slots = copyreg._slotnames(kind) + ["default_factory"] * isinstance(value, defaultdict)  # type: ignore[attr-defined]
    attributes = dict(getattr(value, "__dict__", {}))
    for name in slots:
        with suppress(AttributeError):
            attributes[name] = object.__getattribute__(value, name)
    if "_encodings" in attributes and isinstance(value, Mapping):  # a fast tokenizer's own objects in a BatchEncoding
        attributes["_encodings"] = None
    return attributes


_VALUES: Mapping[str, Callable[[Any, list[Any]], Any]] = {
    "dict": lambda _, items: dict(items),
    "fields": lambda _, items: items,
    "weak": lambda _, items: weakref.ref(items[0]),
    "array": lambda detail, items: np.array(items, dtype=detail[0]).reshape(len(items), *detail[1]),
    "number": lambda detail, items: np.array(items, dtype=detail)[0],
    "path": lambda detail, _: Path(detail),
    "bytes": lambda detail, _: bytes.fromhex(detail),
}


def rebuild(tree: Node, tensor_at: Callable[[int], Tensor], known: Known) -> Any:
    """Return the batch that `tree` describes, with the tensors that `tensor_at` gives for their indices."""
    return _Builder(tensor_at, known).build(tree)


class _Builder:
    """Not closures, which would refer to each other and keep the tensors until a garbage collection."""

    def __init__(self, tensor_at: Callable[[int], Tensor], known: Known) -> None:
        self._tensor_at = tensor_at
        self._known = known
        self._ancestors: list[Any] = []

    def build(self, node: Node) -> Any:
        if not isinstance(node, list):
            return node
        kind, detail, *children = node
        if kind == "tensor":
            return self._tensor_at(detail)
        if kind in ("ancestor", "constant"):
            return (self._ancestors if kind == "ancestor" else self._known.constants)[detail]
        if kind in ("object", "member") and detail not in self._known.classes:
            raise UserError(f"the first stage's batch holds a {detail}, but this stage's first did not; give example=")
        if kind == "object":
            return self._instance(self._known.classes[detail], *children)
        items = [self.build(child) for child in children]
        if kind == "item":
            return self.build(detail), items[0]
        if kind == "member":
            return self._known.classes[detail](items[0])
        return _SEQUENCES[kind](items) if kind in _SEQUENCES else _VALUES[kind](detail, items)

    def _instance(self, kind: Any, contents: Node, attributes: Node) -> Any:
        base = _base(kind)
        self._ancestors.append(base.__new__(kind))
        if base is tuple:
            self._ancestors[-1] = tuple.__new__(kind, self.build(contents))
        made = self._ancestors[-1]
        if base is list:
            list.extend(made, self.build(contents))
        if issubclass(base, dict):
            for key, value in self.build(contents).items():
                base.__setitem__(made, key, value)
        if attributes is None:
            made.__dict__ = made
        for name, value in (self.build(attributes) or {}).items():
            if isinstance(getattr(kind, name, None), MemberDescriptorType):
                object.__setattr__(made, name, value)
            else:
                vars(made)[name] = value
        return self._ancestors.pop()
