"""Keep the Python state of the model equal on all stages: modes, attributes, hooks, and variables that its code reads.

Under --split, the user's program runs on the last stage, and the other stages serve it. Before each call and each
backward pass, the program's stage sends what has changed since the previous one. After a forward pass, a serving stage
sends what its layers have changed.

A *holder* is a dict, list, variable or other container in which such state is stored. Plain values and tensors are
sent by value. A function that all stages have had from the start is sent by name. Any other object arrives as an
`Unavailable`, which raises an error only if it is used. The value of an environment variable also arrives as an
`Unavailable`, because it may be a secret.

Refusing the change itself would refuse most programs, which keep changing objects that no forward pass reads.
"""

import os
import re
import weakref
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from types import FunctionType, ModuleType
from typing import Any, override

import numpy as np
from torch import Tensor, nn
from torch.nn.modules import module as torch_module
from torch.utils.checkpoint import checkpoint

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

# entry's name -> (holder's name, key in the holder), from `PythonState.changes`
Changes = Mapping[str, tuple[str, Any]]
MAX_TENSORS = 64  # most tensors in a list that is sent; a longer list is a log, and would be resent at every step
LARGE_BYTES = 16 << 20  # a larger array counts as data, and its values are not checked for changes
ENVIRONMENT = "os.environ"
GLOBAL_HOOKS = ("_global_forward_pre_hooks", "_global_forward_hooks", "_global_backward_hooks")
_OF_OPTIONS = ("argparse", "omegaconf", "ml_collections")  # packages whose objects hold a program's options
_NOT_FOR_A_FORWARD = re.compile(r"_state_dict_\w*hooks$")
_HOOK_TABLE = re.compile(r"_hooks(_with_kwargs|_always_called)?$")


def is_hook_table(holder_name: str) -> bool:
    """Return whether a holder is one of the dicts in which torch stores hooks."""
    return _HOOK_TABLE.search(HolderKey.parse(holder_name).name) is not None


class ReachableWithOptions(Reachable):
    """A `Reachable` that also looks into the program's option objects and its own Python modules.

    A forward pass only reads these, but the program may change them between two calls.

    Attributes:
        functions: every function that the search has found, by `_function_name`.
    """

    def __init__(self, model: nn.Module, code: Mapping[str, Any]) -> None:
        self.functions: dict[str, FunctionType] = {}
        super().__init__(model, code)

    @override
    def _visit(self, name: str, value: Any) -> Iterator[tuple[str, Any]]:
        value = without_our_wrappers(value)  # only the program's stage has heturun's wrappers
        if type(value) is FunctionType:
            self.functions.setdefault(_function_name(value), value)
        elif issubclass(type(value), type):  # visit a class's properties, and an autograd.Function's static methods
            for base in filter(is_users_class, value.__mro__):
                members = {key: member for key, member in vars(base).items() if type(member) is not FunctionType}
                yield from ((key, function_of(member)) for key, member in members.items())
        elif type(value) is ModuleType and (file := vars(value).get("__file__")) and is_users_file(file):
            self._hold(name, vars(value))
        # such as an adapter's reference to its network
        elif type(value) is weakref.ref and isinstance(value(), nn.Module):
            yield name, value()
        elif type(value).__module__.partition(".")[0] in _OF_OPTIONS and hasattr(value, "__dict__"):
            self._data.add(id(value))
        yield from super()._visit(name, value)


class Attributes:
    """The holders that a model's code can reach, and their contents when the stages last agreed on them.

    Attributes:
        holders: name -> holder. A holder has the same name on all stages.
        tensors, arrays: id -> (name, object), for every tensor and numpy array in the holders.
        of_libraries: the holders that are attributes of libraries' objects.
        of_process: the holders that belong to the process and not to the model: the environment and libraries' globals.
        agreed: the holders' contents at the last agreement.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self.holders: dict[str, Any] = {}
        self._roots: dict[str, Any] = {name: getattr(torch_module, name) for name in GLOBAL_HOOKS}
        reachable = ReachableWithOptions(model, self._roots)
        search = CodeSearch(model, reachable.functions.values(), set(map(id, reachable.holders.values())))
        self._functions = reachable.functions | {_function_name(checkpoint): checkpoint}
        self.of_libraries = search.data
        # keep watching what a function refers to, even while it is unused
        self._roots |= search.data | reachable.functions
        self.of_process: dict[str, Any] = search.code | {ENVIRONMENT: vars(os.environ)["_data"]}
        self.look()

    def look(self) -> None:
        """Search for holders and tensors again, and record their present contents as agreed."""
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
        """Return the entries that differ from the agreed contents, including arrays that were changed in place."""
        changes = self.agreed.changes()
        for array, before in self._arrays:
            if _checksum(array) != before:
                changes |= self.places_of(array)
        return changes

    def names_of_state(self) -> list[str]:
        """Return the names under which changes of the model's state travel."""
        return [name for name in self.holders if name not in self.of_process]

    def places_of(self, wanted: object) -> dict[str, tuple[str, Any]]:
        """Return every entry that holds the object `wanted`, in the form of `changes`."""
        places: dict[str, tuple[str, Any]] = {}
        for name, holder in self.holders.items():
            contents = contents_of(holder)
            if isinstance(contents, dict):
                places |= {f"{name}.{key}": (name, key) for key, value in contents.items() if value is wanted}
            elif any(value is wanted for value in contents):
                places[name] = name, None
        return places

    def accept(self, changes: Changes) -> bool:
        """Record the present contents as agreed; return whether non-scalar changes have required a new search."""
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
        """Undo these changes while the body runs, and then apply them again."""
        present = PythonState({name: self.holders[name] for name, _ in changes.values()})
        self.agreed.restore(changes.values())
        try:
            yield
        finally:
            present.restore()

    @contextmanager
    def libraries_restored(self) -> Iterator[None]:
        """Restore the attributes of libraries' objects after a trial forward pass, whose `Probe` does not see them."""
        before = PythonState(self.of_libraries)
        try:
            yield
        finally:
            before.restore()

    @contextmanager
    def state_restored(self) -> Iterator[None]:
        """Restore the model's Python state after the body has run."""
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
        """Return the entries with numbers, strings or small arrays, which an unseeded program may draw per stage."""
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
        """Encode changes for another stage.

        Args:
            reason: the message for an object that cannot be sent; {name} stands for the object's name.
        """
        entries = []
        values: list[Node] = []
        indices: dict[int, int] = {}  # an object that is assigned in several places stays one object
        for name, (holder_name, key) in changes.items():
            holder = self.holders[holder_name]
            key_node = _described(key, not_sendable, not_sendable, "", is_entry=True)
            if key_node == ["unavailable", ""]:
                shown = HolderKey.parse(holder_name).name
                raise refusal(f"{shown} is modified, but its {type(key).__name__} key cannot be sent; use string keys")
            if isinstance(holder, dict) and key not in holder:
                entries.append([name, holder_name, key_node, None])
                continue
            value = self.value(holder_name, key)
            is_entry = isinstance(holder, dict)
            if not is_entry or id(value) not in indices:
                why = reason.format(name=_shown(name, holder_name, key))
                # A backward hook is never sent, because nothing checks what it records.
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
        """Encode by name a function that every stage has, or a `partial` of such a function with plain arguments."""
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
        """Apply the changes that `pack` has encoded, except those with a name in `skip`; return the applied ones."""
        entries, nodes = packed

        def on_leaf(node: Node) -> Any:
            if node[0] == "partial":
                function, args, kwargs = decode(node[1], on_leaf)
                return partial(function, *args, **kwargs)
            if node[0] == "function":
                return self._functions.get(node[1]) or Unavailable(f"the function {node[1]} exists on only one stage")
            return Unavailable(node[1]) if node[0] == "unavailable" else on_tensor(node)

        values = [decode(node, on_leaf) for node in nodes]
        changes = {}
        for name, holder_name, key_node, index in entries:
            key = decode(key_node, on_leaf)
            holder = self.holders.get(holder_name)
            if holder is None or name in skip:  # a holder is missing if it is inside an object that was not sent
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
    """Encode a value, or else an "unavailable" node; a whole list that cannot be sent gets one node per element."""

    def tensor_without_graph(tensor: Tensor) -> Node:
        if tensor.requires_grad and not isinstance(tensor, nn.Parameter):
            raise NotSendable
        return on_tensor(tensor)

    try:
        if isinstance(value, list) and sum(issubclass(type(element), Tensor) for element in value) > MAX_TENSORS:
            raise NotSendable
        return encode(value, tensor_without_graph, on_object)
    except NotSendable, RecursionError:
        unavailable = ["unavailable", reason]
        return unavailable if is_entry else ["list", None, *[unavailable] * len(value)]


def _shown(name: str, holder_name: str, key: Any) -> str:
    """Return an entry's name as error messages give it."""
    if holder_name == ENVIRONMENT:
        return f"the environment variable {os.fsdecode(key)}"
    if is_hook_table(holder_name):
        return f"a hook in {HolderKey.parse(holder_name).name}"
    return HolderKey.parse(name).name
