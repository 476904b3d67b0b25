"""Nested Python values as JSON: the codec of batches, layers' results, traces and the messages of --split.

    {"n": 7, "y": [boxes]}   ->   ["dict", None, ["item", "n", 7], ["item", "y", ["list", None, ["tensor", 0]]]]

A node is a scalar, or [tag, detail, *children]. The caller describes tensors, with tags of its own, and decides which
objects may be sent. It also supplies their classes, so decoding imports nothing.

The fingerprints in checkpoints include the text of a batch's nodes, so existing nodes must keep their form.

Batches and stage boundaries share this codec, so any plain value in a batch can also pass between stages. Checkpoints
store the state of optimisers and modules in a form of their own (`stage/json_state.py`).
"""

import copyreg
import weakref
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from enum import Enum
from pathlib import Path
from types import MemberDescriptorType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

Node = Any  # a JSON value
SCALARS = frozenset({bool, int, float, str, type(None)})
MAX_ARRAY = 100_000  # most elements of a NumPy array that is part of a model; a larger array is data

_ARRAY_KINDS = "biufUSO"  # numbers, text and objects
_SEQUENCE_TAGS: Mapping[type, str] = {tuple: "tuple", list: "list", torch.Size: "size"}
_BASES: tuple[Any, ...] = (OrderedDict, defaultdict, dict, list, tuple, SimpleNamespace, object)
# Tag -> what makes the value from the node's children.
_CONTAINERS: Mapping[str, Callable[[list[Any]], Any]] = {
    "tuple": tuple,
    "list": list,
    "size": torch.Size,
    "set": set,
    "frozenset": frozenset,
    "fields": list,
    "dict": dict,
    "ordered": OrderedDict,
}
# Tag -> what makes the value from the node's detail and children.
_VALUES: Mapping[str, Callable[[Any, list[Any]], Any]] = {
    "torch": lambda name, _: vars(torch)[name],
    "device": lambda name, _: torch.device(name),
    "bytes": lambda digits, _: bytes.fromhex(digits),
    "complex": lambda parts, _: complex(*parts),
    "path": lambda text, _: Path(text),
    "number": lambda dtype, items: np.array(items, dtype=dtype)[0],
    "numbers": lambda array, _: np.array(array["values"], dtype=array["dtype"]).reshape(array["shape"]),
    "array": lambda row_type, rows: _array_of(rows, *row_type),
    "weak": lambda _, items: weakref.ref(items[0]),
}


def is_small_array(value: Any) -> bool:
    return type(value) is np.ndarray and value.dtype.kind in "biuf" and value.size <= MAX_ARRAY


def holds_values(kind: type) -> bool:
    """Whether a class is a container, a dataclass or an enum, and not one with behaviour, such as a key-value cache."""
    return issubclass(kind, tuple | list | dict | SimpleNamespace | Enum) or is_dataclass(kind)


def class_key(kind: type) -> str:
    """Return the key of a class in a table of known classes."""
    module = kind.__module__.replace("__mp_main__", "__main__")  # the script's module name in a spawned loader process
    return f"{module}.{kind.__qualname__}{getattr(kind, '_fields', '')}"


class Encoder:
    """Describes plain values: Python's scalars and containers, and the simple types of NumPy and torch."""

    def tensor(self, tensor: Tensor) -> Node:
        """Describe a tensor."""
        raise NotImplementedError

    def unknown(self, value: Any) -> Node:
        """Describe a value that is not plain, or raise."""
        raise NotImplementedError

    def encode(self, value: Any) -> Node:
        kind = type(value)  # `isinstance` would ask a stand-in for its `__class__`
        if kind in SCALARS:
            return value
        if kind in _SEQUENCE_TAGS:
            return self.sequence(_SEQUENCE_TAGS[kind], value)
        if kind is dict:
            return self.mapping("dict", value)
        if issubclass(kind, Tensor):
            return self.tensor(value)
        return self.other(value)

    def sequence(self, tag: str, values: Iterable[Any]) -> Node:
        node = [tag, None]
        for value in values:
            node.append(value if type(value) in SCALARS else self.encode(value))
        return node

    def mapping(self, tag: str, values: Mapping[Any, Any]) -> Node:
        node: list[Node] = [tag, None]
        for key, value in values.items():
            node.append(["item", self.encode(key), self.encode(value)])
        return node

    def other(self, value: Any) -> Node:
        """Describe a value that is not a scalar, tensor, tuple, list or dict."""
        kind = type(value)
        if kind in (torch.dtype, torch.layout, torch.memory_format):
            return ["torch", str(value).removeprefix("torch.")]
        if kind is torch.device:
            return ["device", str(value)]
        if kind in (set, frozenset):
            return self.sequence(kind.__name__, value)
        if kind is OrderedDict:
            return self.mapping("ordered", value)
        if kind is bytes:
            return ["bytes", value.hex()]
        if kind is complex:
            return ["complex", [value.real, value.imag]]
        if issubclass(kind, Path):
            return ["path", str(value)]
        if is_small_array(value):
            return ["numbers", {"dtype": value.dtype.str, "shape": value.shape, "values": value.ravel().tolist()}]
        if issubclass(kind, np.generic) and (node := self.array(value)):
            return node
        return self.unknown(value)

    def array(self, value: Any) -> Node | None:
        """Describe a NumPy scalar, or an array of any size with its rows as children; None for any other value."""
        if not isinstance(value, np.ndarray | np.generic) or value.dtype.kind not in _ARRAY_KINDS:
            return None
        if isinstance(value, np.ndarray) and value.ndim:
            return ["array", [value.dtype.str, value.shape[1:]], *map(self.encode, value.tolist())]
        return ["number", value.dtype.str, self.encode(value.item())]


class ObjectEncoder(Encoder):
    """An `Encoder` that can also describe objects; a subclass's `unknown` calls `instance` for that."""

    _ancestors: tuple[int, ...] = ()  # ids of the objects that contain the value being encoded

    def class_name(self, value: Any) -> str:
        """Return the name by which `ObjectDecoder.find_class` finds the class of `value`, or raise."""
        raise NotImplementedError

    def instance(self, value: Any) -> Node | None:
        """Describe an object by its class, contents and attributes; None if it has other state."""
        kind = type(value)
        if id(value) in self._ancestors:
            return ["ancestor", self._ancestors.index(id(value))]
        # A weak reference to an enclosing object, such as from a graph's storage to the graph.
        if kind is weakref.ref and id(value()) in self._ancestors:
            return ["weak", None, self.encode(value())]
        if isinstance(value, Enum):
            return ["member", self.class_name(value), self.encode(value.value)]
        attributes = _attributes(value)
        if attributes is None:
            return None

        name = self.class_name(value)
        self._ancestors += (id(value),)
        contents = None
        if issubclass(kind, dict):
            contents = self.mapping("dict", value)
        elif issubclass(kind, list | tuple):
            contents = self.sequence("fields" if hasattr(kind, "_fields") else "list", value)
        is_own_dict = getattr(value, "__dict__", None) is value
        node = ["object", name, contents, None if is_own_dict else self.mapping("dict", attributes)]
        self._ancestors = self._ancestors[:-1]
        return node


def decode(node: Node, on_other: Callable[[Node], Any]) -> Any:
    """Rebuild a plain value. `on_other` gets all other nodes, such as tensors, in the order of the text."""
    if type(node) is not list:
        return node
    tag = node[0]
    if tag in _CONTAINERS:
        children = []
        for child in node[2:]:
            children.append(decode(child, on_other) if type(child) is list else child)
        return _CONTAINERS[tag](children)
    if tag == "item":
        return decode(node[1], on_other), decode(node[2], on_other)
    if tag in _VALUES:
        return _library_value(node, on_other)
    return on_other(node)


def _library_value(node: Node, on_other: Callable[[Node], Any]) -> Any:
    tag, detail, *children = node
    return _VALUES[tag](detail, [decode(child, on_other) for child in children])


def _array_of(rows: list[Any], dtype: str, row_shape: list[int]) -> Any:
    return np.array(rows, dtype=dtype).reshape(len(rows), *row_shape)


class ObjectDecoder:
    """Rebuilds what an `ObjectEncoder` has described.

    It is a class because closures would refer to each other, and keep the tensors until a garbage collection.
    """

    _ancestors: tuple[Any, ...] = ()

    def find_class(self, name: str) -> Any:
        """Return the class of this `ObjectEncoder.class_name`, or raise."""
        raise NotImplementedError

    def decode(self, node: Node) -> Any:
        return decode(node, self.other)

    def other(self, node: Node) -> Any:
        """Rebuild an object. A subclass first looks for its own tags."""
        tag, detail, *children = node
        if tag == "ancestor":
            return self._ancestors[detail]
        kind = self.find_class(detail)
        if tag == "object":
            return self.instance(kind, *children)
        if not issubclass(kind, Enum):
            raise ValueError(f"{detail} is not an enum")
        return kind(self.decode(*children))

    def instance(self, kind: Any, contents: Node, attributes: Node) -> Any:
        """Rebuild an object without calling any code of its class."""
        base = _base(kind)
        outer = self._ancestors
        made = base.__new__(kind)
        self._ancestors = (*outer, made)
        items = self.decode(contents)
        if base is tuple:
            made = tuple.__new__(kind, items)
            self._ancestors = (*outer, made)
        elif base is list:
            list.extend(made, items)
        elif issubclass(base, dict):
            for key, value in items.items():
                base.__setitem__(made, key, value)
        if attributes is None and isinstance(made, dict):
            made.__dict__ = made
        for name, value in (self.decode(attributes) or {}).items():
            if isinstance(getattr(kind, name, None), MemberDescriptorType):
                object.__setattr__(made, name, value)
            else:
                vars(made)[name] = value
        self._ancestors = outer
        return made


def _base(kind: type) -> Any:
    return next(base for base in _BASES if issubclass(kind, base))


def _attributes(value: Any) -> dict[str, Any] | None:
    """Return the attributes from which an object can be rebuilt, or None if it has other state."""
    kind = type(value)
    if kind is object or isinstance(value, nn.Module):
        return None
    try:
        _base(kind).__new__(kind)
    except TypeError:  # a class that is written in C
        return None
    slots = list(copyreg._slotnames(kind))  # type: ignore[attr-defined]
    if isinstance(value, defaultdict):
        slots.append("default_factory")
    attributes = dict(getattr(value, "__dict__", {}))
    for name in slots:
        with suppress(AttributeError):
            attributes[name] = object.__getattribute__(value, name)
    if "_encodings" in attributes and isinstance(value, Mapping):  # a fast tokenizer's own objects in a BatchEncoding
        attributes["_encodings"] = None
    return attributes
