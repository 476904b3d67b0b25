"""Keep the Python state of the stages' models equal: modes, attributes, hooks, and whatever else their code names.

Before each call and each backward, the program's stage sends what has changed since the last one. After a forward, a
serving stage sends what its layers have changed. Plain values and tensors travel, and a function that all stages have
had from the start is named. Any other object arrives as an `Unavailable`, so it is refused only if it is used. So does
the value of an environment variable, which may be a secret.

Refusing the change itself would refuse most programs, which keep changing objects that no forward reads.
"""

from __future__ import annotations

import os
import re
import weakref
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from types import FunctionType, ModuleType
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.nn.modules import module as torch_module
from torch.utils.checkpoint import checkpoint
from typing_extensions import override

from pipeline.core.program_code import is_users_file
from pipeline.models.nested import SCALARS, Node, decode, is_small_array
from pipeline.models.python_state import (
    HolderKey,
    PythonState,
    Reachable,
    Variable,
    contents_of,
    fill,
    is_users_class,
)
from pipeline.split.code_search import CodeSearch, function_of, without_our_wrappers
from pipeline.split.link import NotSendable, encode, not_sendable
from pipeline.split.refusal import Unavailable, refusal

Changes = Mapping[str, tuple[str, Any]]  # as `PythonState.changes` gives them
MAX_TENSORS = 64  # in a list that is sent whole; a longer one is a log, which would be sent again at every step
LARGE_BYTES = 16 << 20  # a larger array is data, and its values are not compared
ENVIRONMENT = "os.environ"
GLOBAL_HOOKS = ("_global_forward_pre_hooks", "_global_forward_hooks", "_global_backward_hooks")
_OF_OPTIONS = ("argparse", "omegaconf", "ml_collections")
_NOT_FOR_A_FORWARD = re.compile(r"_state_dict_\w*hooks$")
_HOOK_TABLE = re.compile(r"_hooks(_with_kwargs|_always_called)?$")


def is_hook_table(holder_name: str) -> bool:
    return _HOOK_TABLE.search(HolderKey.parse(holder_name).name) is not None


class ReachableWithOptions(Reachable):
    """Also looks into what a forward only reads and a program may change: its options, and its own Python modules.

    Attributes:
        functions: those that it has met, by `_function_name`.
    """

    def __init__(self, model: nn.Module, code: Mapping[str, Any]) -> None:
        self.functions: dict[str, FunctionType] = {}
        super().__init__(model, code)

    @override
    def _visit(self, name: str, value: Any) -> Iterator[tuple[str, Any]]:
        value = without_our_wrappers(value)  # which only the program has
        if type(value) is FunctionType:
            self.functions.setdefault(_function_name(value), value)
        elif issubclass(type(value), type):  # its properties, and the static methods of an autograd.Function
            for base in filter(is_users_class, value.__mro__):
                members = {key: member for key, member in vars(base).items() if type(member) is not FunctionType}
                yield from ((key, function_of(member)) for key, member in members.items())
        elif type(value) is ModuleType and (file := vars(value).get("__file__")) and is_users_file(file):
            self._hold(name, vars(value))
        elif type(value) is weakref.ref and isinstance(value(), nn.Module):  # as from an adapter to its network
            yield name, value()
        elif type(value).__module__.partition(".")[0] in _OF_OPTIONS and hasattr(value, "__dict__"):
            self._data.add(id(value))
        yield from super()._visit(name, value)


class Attributes:
    """The containers that a model's code can reach, and their contents when they were last agreed on.

    Attributes:
        holders: by a name that is the same on all stages.
        tensors, arrays: id -> (name, object) of all that they hold.
        of_libraries: the holders that are attributes of libraries' objects.
        of_process: the holders that are no state of the model: the environment, and the globals of libraries.
        agreed: the contents of the holders.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self.holders: dict[str, Any] = {}
        self._roots: dict[str, Any] = {name: getattr(torch_module, name) for name in GLOBAL_HOOKS}
        reachable = ReachableWithOptions(model, self._roots)
        search = CodeSearch(model, reachable.functions.values(), set(map(id, reachable.holders.values())))
        self._functions = reachable.functions | {_function_name(checkpoint): checkpoint}
        self.of_libraries = search.data
        self._roots |= search.data | reachable.functions  # what a function refers to stays watched while it is unused
        self.of_process: dict[str, Any] = search.code | {ENVIRONMENT: vars(os.environ)["_data"]}
        self.look()

    def look(self) -> None:
        """Find the holders and tensors again, and take their contents as agreed on."""
        reachable = ReachableWithOptions(self._model, self._roots)
        self.tensors = reachable.tensors
        self.arrays = reachable.arrays
        self._arrays = [(array, _checksum(array)) for _, array in reachable.arrays.values() if _is_compared(array)]
        of_tensors = {id(vars(tensor)) for _, tensor in self.tensors.values()}
        names = {_identity(holder): name for name, holder in self.holders.items()}  # a holder keeps its first name
        self.holders = self.of_process | {
            names.get(_identity(holder), name): holder
            for name, holder in reachable.holders.items()
            if id(holder) not in of_tensors and not _NOT_FOR_A_FORWARD.search(HolderKey.parse(name).name)
        }
        self.agreed = PythonState(self.holders)

    def changes(self) -> Changes:
        changes = self.agreed.changes()
        for array, before in self._arrays:
            if _checksum(array) != before:
                changes |= self.places_of(array)
        return changes

    def names_of_state(self) -> list[str]:
        """Return the names under which changes of the model's state travel."""
        return [name for name in self.holders if name not in self.of_process]

    def places_of(self, wanted: object) -> dict[str, tuple[str, Any]]:
        """Return the entries that hold an object, as if they had changed."""
        places: dict[str, tuple[str, Any]] = {}
        for name, holder in self.holders.items():
            contents = contents_of(holder)
            if isinstance(contents, dict):
                places |= {f"{name}.{key}": (name, key) for key, value in contents.items() if value is wanted}
            elif any(value is wanted for value in contents):
                places[name] = name, None
        return places

    def accept(self, changes: Changes) -> bool:
        """Take the present contents as agreed on; return whether they include new containers or tensors."""
        if all(self._is_scalar(*place) for place in changes.values()):
            if changes:
                self.agreed = PythonState(self.holders)
            return False
        self.look()
        return True

    def _is_scalar(self, holder_name: str, key: Any) -> bool:
        value = self.value(holder_name, key)
        values = [value] if isinstance(self.holders[holder_name], dict) else value
        return all(type(element) in SCALARS for element in values)

    @contextmanager
    def undone(self, changes: Changes) -> Iterator[None]:
        """Run the body with the contents that were agreed on."""
        present = PythonState({name: self.holders[name] for name, _ in changes.values()})
        self.agreed.restore(changes.values())
        try:
            yield
        finally:
            present.restore()

    @contextmanager
    def libraries_restored(self) -> Iterator[None]:
        """Context for trial forwards, whose `Probe` does not look into the objects of libraries."""
        before = PythonState(self.of_libraries)
        try:
            yield
        finally:
            before.restore()

    @contextmanager
    def state_restored(self) -> Iterator[None]:
        """Context after which the model's state is as before."""
        before = PythonState({name: self.holders[name] for name in self.names_of_state()})
        try:
            yield
        finally:
            before.restore()

    def value(self, holder_name: str, key: Any) -> Any:
        """Return an entry of a dict, None if it has been deleted, or the contents of any other holder."""
        holder = self.holders[holder_name]
        return holder.get(key) if isinstance(holder, dict) else contents_of(holder)

    def plain_values(self) -> Changes:
        """Return all numbers, strings and arrays, which unseeded programs may have drawn differently on each stage."""
        entries: dict[str, tuple[str, Any]] = {}
        for name, holder in self.holders.items():
            contents = contents_of(holder)
            if isinstance(contents, dict):
                keys = (key for key, value in contents.items() if type(key) is str and _is_plain(value))
                entries |= {f"{name}.{key}": (name, key) for key in keys}
            elif contents and all(map(_is_plain, contents)):
                entries[name] = name, None
        return entries

    def pack(self, changes: Changes, on_tensor: Callable[[Tensor], Node], reason: str) -> Node:
        """Describe changes. `reason` says why an object is unavailable, with {name} for its name."""
        entries = []
        values: list[Node] = []
        indices: dict[int, int] = {}  # an object that is assigned in several places stays one object
        for name, (holder_name, key) in changes.items():
            holder = self.holders[holder_name]
            key_node = _described(key, not_sendable, not_sendable, "", is_entry=True)
            if key_node == ["unavailable", ""]:
                shown = HolderKey.parse(holder_name).name
                raise refusal(f"{shown} changes, but has a {type(key).__name__} as a key; use strings")
            if isinstance(holder, dict) and key not in holder:
                entries.append([name, holder_name, key_node, None])
                continue
            value = self.value(holder_name, key)
            is_entry = isinstance(holder, dict)
            if not is_entry or id(value) not in indices:
                why = reason.format(name=_shown(name, holder_name, key))
                # Nothing checks what a backward hook records.
                on_object = not_sendable if "_backward_" in holder_name else self._function_node
                if holder_name == ENVIRONMENT:
                    values.append(["unavailable", why])
                else:
                    values.append(_described(value, on_tensor, on_object, why, is_entry=is_entry))
                if is_entry:
                    indices[id(value)] = len(values) - 1
            entries.append([name, holder_name, key_node, indices[id(value)] if is_entry else len(values) - 1])
        return [entries, values]

    def _function_node(self, value: Any) -> Node:
        """Describe a function that every stage has, or a `partial` of one with plain arguments."""
        if type(value) is partial:
            return ["partial", encode([value.func, value.args, value.keywords], not_sendable, self._function_node)]
        if type(value) is not FunctionType or _function_name(value) not in self._functions:
            raise NotSendable
        known = self._functions[_function_name(value)]
        has_state = value.__closure__ or value.__defaults__ or value.__kwdefaults__
        if value is not known and (has_state or value.__code__ is not known.__code__):
            raise NotSendable
        return ["function", _function_name(value)]

    def unpack(self, packed: Node, on_tensor: Callable[[Node], Tensor], *, skip: Collection[str] = ()) -> Changes:
        """Make the changes that `pack` has described, except those with a name in `skip`; return them."""
        entries, nodes = packed

        def on_leaf(node: Node) -> Any:
            if node[0] == "partial":
                function, args, kwargs = decode(node[1], on_leaf)
                return partial(function, *args, **kwargs)
            if node[0] == "function":
                return self._functions.get(node[1]) or Unavailable(f"only one stage has the function {node[1]}")
            return Unavailable(node[1]) if node[0] == "unavailable" else on_tensor(node)

        values = [decode(node, on_leaf) for node in nodes]
        changes = {}
        for name, holder_name, key_node, index in entries:
            key = decode(key_node, on_leaf)
            holder = self.holders.get(holder_name)
            if holder is None or name in skip:  # the former lies within an unavailable object
                continue
            changes[name] = holder_name, key
            if index is None:
                holder.pop(key, None)
            elif isinstance(holder, dict):
                holder[key] = values[index]
            else:
                fill(holder, values[index])
        return changes


def _identity(holder: Any) -> object:
    return holder.identity if type(holder) is Variable else id(holder)


def _function_name(function: Any) -> str:
    return f"{function.__module__}:{function.__qualname__}:{function.__code__.co_firstlineno}"


def _is_compared(array: np.ndarray) -> bool:
    return array.dtype.kind in "biufc" and array.nbytes <= LARGE_BYTES


def _checksum(array: np.ndarray) -> int:
    return zlib.crc32(array.tobytes())


def _is_plain(value: Any) -> bool:
    if type(value) is tuple:
        return all(map(_is_plain, value))
    return type(value) in SCALARS or is_small_array(value)


def _described(
    value: Any, on_tensor: Callable[[Tensor], Node], on_object: Callable[[Any], Node], reason: str, *, is_entry: bool
) -> Node:
    def tensor_without_graph(tensor: Tensor) -> Node:
        if tensor.requires_grad and not isinstance(tensor, nn.Parameter):
            raise NotSendable
        return on_tensor(tensor)

    try:
        if isinstance(value, list) and sum(issubclass(type(element), Tensor) for element in value) > MAX_TENSORS:
            raise NotSendable
        return encode(value, tensor_without_graph, on_object)
    except (NotSendable, RecursionError):
        unavailable = ["unavailable", reason]
        return unavailable if is_entry else ["list", None, *[unavailable] * len(value)]


def _shown(name: str, holder_name: str, key: Any) -> str:
    if holder_name == ENVIRONMENT:
        return f"the environment variable {os.fsdecode(key)}"
    if is_hook_table(holder_name):
        return f"a hook in {HolderKey.parse(holder_name).name}"
    return HolderKey.parse(name).name
