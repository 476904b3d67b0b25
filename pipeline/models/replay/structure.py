"""The structure of a batch as JSON: its containers and Python values, and where its tensors go.

The nodes are defined in `models/nested.py`. The classes of objects, and values without a description such as functions,
are looked up only in this process's example batch, so the sender cannot name code to run.

A NumPy array inside an object travels in this JSON, so it should be small. A `BatchEncoding` loses its `encodings`.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Mapping
from types import SimpleNamespace
from typing import Any, override

import torch
from torch import Tensor

from pipeline.errors import UserError
from pipeline.models.nested import Node, ObjectDecoder, ObjectEncoder, class_key

# Plain values that are described as the example's constants, since stored fingerprints describe them that way.
_AS_CONSTANTS = (torch.dtype, torch.layout, torch.memory_format, torch.device, frozenset, complex)


class Known:
    """The classes and the opaque values of an example batch.

    Attributes:
        learning: whether new classes and values are added rather than refused.
    """

    def __init__(self) -> None:
        self.classes: dict[str, Any] = {class_key(kind): kind for kind in (OrderedDict, defaultdict, SimpleNamespace)}
        self.constants: list[Any] = []
        self.learning = True

    def class_name(self, value: Any, path: str) -> str:
        """Return the name under which the class of `value` is known."""
        name = class_key(type(value))
        if name not in self.classes and not self.learning:
            raise UserError(
                f"batch{path} is a {type(value).__name__}, but the first batch did not contain one; "
                "pass a batch that contains one as example=, or make `collate` return a dict instead"
            )
        self.classes.setdefault(name, type(value))
        return name

    def constant(self, value: Any) -> int | None:
        """Return the index of an opaque value; None if the example had no equal value."""
        for index, known in enumerate(self.constants):
            if known is value or (type(known) is type(value) and (known == value) is True):
                return index
        if not self.learning:
            return None
        self.constants.append(value)
        return len(self.constants) - 1


class Described(ObjectEncoder):
    """A batch, separated into its structure and its tensors.

    Attributes:
        tree: the batch's structure.
        tensors: the batch's tensors; a dict's tensors are in the order of its sorted keys.
        paths: each tensor's path, such as "['labels'][*]['boxes']"; the entries of an inner list or tuple share a path.
    """

    def __init__(self, batch: Any, known: Known) -> None:
        self.tensors: list[Tensor] = []
        self.paths: list[str] = []
        self._known = known
        self._path = ""  # path of the value that is being encoded
        self.tree = self.encode(batch)

    @override
    def tensor(self, tensor: Tensor) -> Node:
        self.tensors.append(tensor)
        self.paths.append(self._path)
        return ["tensor", len(self.tensors) - 1]

    @override
    def sequence(self, tag: str, values: Iterable[Any]) -> Node:
        path = self._path
        if path and tag != "fields":
            self._path = f"{path}[*]"
            node = super().sequence(tag, values)
        else:
            node = [tag, None]
            for index, value in enumerate(values):
                self._path = f"{path}[{index}]"
                node.append(self.encode(value))
        self._path = path
        return node

    @override
    def mapping(self, tag: str, values: Mapping[Any, Any]) -> Node:
        path = self._path
        nodes = {}
        for key in sorted(values, key=str):
            self._path = f"{path}[{key!r}]"
            nodes[key] = self.encode(values[key])
        self._path = path
        return [tag, None, *[["item", self.encode(key), nodes[key]] for key in values]]

    @override
    def other(self, value: Any) -> Node:
        if type(value) is OrderedDict:  # an OrderedDict may have attributes
            return self.instance(value)
        if type(value) in _AS_CONSTANTS and (index := self._known.constant(value)) is not None:
            return ["constant", index]
        return self.array(value) or super().other(value)  # an array's rows may be samples

    @override
    def unknown(self, value: Any) -> Node:
        if node := self.instance(value):
            return node
        if isinstance(value, Mapping):
            return self.mapping("dict", value)
        index = self._known.constant(value)
        if index is None:
            raise UserError(
                f"batch{self._path} is a {type(value).__name__} that changes between batches and cannot be sent to a "
                "stage; make `collate` return tensors, numbers and strings, in lists, dicts or objects"
            )
        return ["constant", index]

    @override
    def class_name(self, value: Any) -> str:
        return self._known.class_name(value, self._path)


def rebuild(tree: Node, tensor_at: Callable[[int], Tensor], known: Known) -> Any:
    """Return the batch that `tree` describes, with the tensors that `tensor_at` gives for their indices."""
    return _BatchDecoder(tensor_at, known).decode(tree)


class _BatchDecoder(ObjectDecoder):
    def __init__(self, tensor_at: Callable[[int], Tensor], known: Known) -> None:
        self._tensor_at = tensor_at
        self._known = known

    @override
    def other(self, node: Node) -> Any:
        if node[0] == "tensor":
            return self._tensor_at(node[1])
        if node[0] == "constant":
            return self._known.constants[node[1]]
        return super().other(node)

    @override
    def find_class(self, name: str) -> Any:
        if name not in self._known.classes:
            raise UserError(
                f"the first stage's batch contains a {name}, but this stage's first batch did not; pass a batch that "
                "contains one as example="
            )
        return self._known.classes[name]
