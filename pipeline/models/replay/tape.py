"""The tape: the structure, shapes and Python values of each event's result, as nodes of `models/nested.py`.

    (hidden, None, 7)   ->   ["tuple", null, ["tensor", "float32", [8, 128, 768], false], null, 7]

A result that is one of the call's arguments is recorded as such, so in-place operations keep their identity. Classes
are recorded by name, and looked up only among the classes that this process has traced.
"""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from types import SimpleNamespace
from typing import Any, NamedTuple, override

from torch import Tensor

from pipeline.errors import UserError
from pipeline.models.boundary import from_host_data, to_host_data
from pipeline.models.nested import SCALARS, Node, ObjectDecoder, ObjectEncoder, class_key, holds_values


class Event(NamedTuple):
    """A call of a unit or of a torch function.

    Attributes:
        written: for each local tensor that the call writes to, the argument's index, and whether the argument is a
            view of that tensor.
    """

    name: str
    written: Sequence[tuple[int, bool]]
    result: Node


class StageHeader(NamedTuple):
    """The first tensor that a stage sends. The inputs that travel everywhere follow it, and then events' results.

    Attributes:
        events: the tape so far, as the fields of each `Event`.
        tensor_numbers, have_graphs: for each result that is sent, its number and whether it needs a gradient.
        batch_tree, batch_paths: as in `structure.Described`.
        travels_everywhere: for each of the batch's tensors, whether it goes to every stage.
        constant_paths: the batch's masks of ones and plain positions, for CUDA graphs; None if no stage has looked.
    """

    events: Sequence[Sequence[Any]]
    tensor_numbers: list[int]
    have_graphs: list[bool]
    batch_tree: Node
    batch_paths: list[str]
    travels_everywhere: list[bool]
    constant_paths: Sequence[str] | None = None

    def encode(self) -> Tensor:
        return to_host_data(self)

    @classmethod
    def decode(cls, tensor: Tensor) -> StageHeader:
        """The inverse of `encode`. The lists are cached, and must not be modified."""
        return cls(*from_host_data(tensor))


def describe(
    value: Any, known: Mapping[int, Node], on_tensor: Callable[[Tensor], Node], classes: dict[str, type]
) -> Node:
    """Describe a result.

    Args:
        known: id of an object -> its description, for arguments and tensors that were described before.
        on_tensor: describes any other tensor.
        classes: collects the classes of the containers.
    """
    if isinstance(value, Tensor):  # the most common case
        return known.get(id(value)) or on_tensor(value)
    return _ResultEncoder(known, on_tensor, classes).encode(value)


def rebuild(description: Node, on_leaf: Callable[[list[Any]], Any], classes: Mapping[str, type]) -> Any:
    """Rebuild a described result; `on_leaf` supplies tensors and arguments, in the order of their description."""
    if type(description) is list and description[0] == "tensor":
        return on_leaf(description)
    return _ResultDecoder(on_leaf, classes).decode(description)


class _ResultEncoder(ObjectEncoder):
    def __init__(
        self, known: Mapping[int, Node], on_tensor: Callable[[Tensor], Node], classes: dict[str, type]
    ) -> None:
        self._known = known
        self._on_tensor = on_tensor
        self._classes = classes

    @override
    def tensor(self, tensor: Tensor) -> Node:
        return self._known.get(id(tensor)) or self._on_tensor(tensor)

    @override
    def other(self, value: Any) -> Node:
        if type(value).__module__ == "torch.return_types":  # such as the result of a router's `topk`, in every layer
            return self._constructed(value)
        return self._known.get(id(value)) or super().other(value)

    @override
    def unknown(self, value: Any) -> Node:
        kind = type(value)
        opaque = ["opaque", class_key(kind)]
        # Other objects are not sent: all the tensors of a cache, say, would become results of this event.
        if not holds_values(kind) or (isinstance(value, Enum) and type(value.value) not in SCALARS):
            return opaque
        is_model_output = isinstance(value, dict) and dataclasses.is_dataclass(kind)  # attributes repeat the items
        if not is_model_output and (node := self.instance(value)):
            return node
        return self._constructed(value) if isinstance(value, tuple | dict) else opaque

    def _constructed(self, value: tuple[Any, ...] | dict[Any, Any]) -> Node:
        """Describe a container that its class makes from its contents, such as a result of `torch.max`."""
        contents = self.mapping("dict", value) if isinstance(value, dict) else self.sequence("list", value)
        return ["constructed", self.class_name(value), contents]

    @override
    def class_name(self, value: Any) -> str:
        name = class_key(type(value))
        self._classes.setdefault(name, type(value))
        return name


class _ResultDecoder(ObjectDecoder):
    def __init__(self, on_leaf: Callable[[list[Any]], Any], classes: Mapping[str, type]) -> None:
        self._on_leaf = on_leaf
        self._classes = classes

    @override
    def other(self, node: Node) -> Any:
        if node[0] == "opaque":
            return Unavailable(node[1])
        if node[0] not in {"object", "member", "ancestor", "constructed"}:
            return self._on_leaf(node)
        tag, name, *children = node
        if tag == "constructed" and name in self._classes:
            kind = self.find_class(name)
            contents = self.decode(*children)
            return kind(**contents) if hasattr(kind, "__dataclass_fields__") else kind(contents)
        if tag == "ancestor" or name in self._classes:
            return super().other(node)
        # The trace has not seen the class. The tensors in the object still take their numbers.
        if tag == "object":
            self.instance(SimpleNamespace, *children)
        else:
            self.decode(*children)
        return Unavailable(name)

    @override
    def find_class(self, name: str) -> Any:
        return self._classes[name]


class Unavailable:
    """Stands for a result of an earlier stage that is neither a tensor nor a plain container."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, attribute: str) -> Any:
        if attribute.startswith("_"):
            raise AttributeError(attribute)
        raise UserError(
            f"the forward pass reads `{attribute}` of a {self._name} that a layer of an earlier stage returned, but "
            "it cannot be sent between stages; make layers return tensors in tuples, lists, dicts or dataclasses"
        )
