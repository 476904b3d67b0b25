"""Pickle a model's structure. It is the only pickle that heturun sends: from the program to its stages, over a `Line`.

code of the script                             by value
code and objects of an imported module         by name; see `bindings.py`
a tensor                                       a placeholder; its values go to the stages that need them
what is neither named by a forward nor watched an `Unavailable`, as for a trainer, a log or a data set
"""

import builtins
import copyreg
import io
import marshal
import pickle
import sys
import threading
import weakref
from collections.abc import Collection, Mapping
from functools import _lru_cache_wrapper, cached_property, lru_cache
from types import CellType, CodeType, FunctionType, ModuleType
from typing import Any

import cloudpickle
import torch
from cloudpickle.cloudpickle import _dynamic_class_reduce
from torch import Tensor, nn

from pipeline.models.python_state import MAX_ITEMS, contents_of, names_in
from pipeline.models.tensor_access import placeholder
from pipeline.models.tensor_subclasses import is_wrapper
from pipeline.split.attributes import Attributes
from pipeline.split.bindings import (
    CONSTANTS,
    Address,
    ForwardSearch,
    has_importable_globals,
    is_importable,
    is_importable_by_name,
)
from pipeline.split.code_search import is_infrastructure, is_plain_data, without_our_wrappers
from pipeline.split.lines import Line
from pipeline.split.refusal import Unavailable, make_absent
from pipeline.split.remote import Remote
from pipeline.torch_internals import DisableTorchFunction

_OF_FUNCTIONS = ("__name__", "__qualname__", "__module__", "__defaults__", "__kwdefaults__", "__dict__")
_OF_MODULES = ("__name__", "__file__", "__package__")
_LOCKS = {type(threading.Lock()): threading.Lock, type(threading.RLock()): threading.RLock}


class _Ordinary:
    """A reference class: its instances have the size of any object whose whole state is in its `__dict__`."""


def is_ordinary(value: Any) -> bool:
    kind: Any = type(value)
    if kind.__basicsize__ != _Ordinary.__basicsize__ or not kind.__dictoffset__ or kind in copyreg.dispatch_table:
        return False
    has_own_way = kind.__reduce__ is not object.__reduce__ or kind.__reduce_ex__ is not object.__reduce_ex__
    return not has_own_way and not is_infrastructure(str(kind.__module__))


class ModelPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Pickles one model.

    Attributes:
        residents: id -> the address at which the stages have their own instance of an object.
        patches: the ids of the functions that are sent by value, although a stage has a function of the same name.
        tensors: the tensors that have been replaced with placeholders.
    """

    def __init__(self, search: ForwardSearch, attributes: Attributes) -> None:
        self._buffer = io.BytesIO()
        super().__init__(self._buffer)
        self._search = search
        self._watched = {*map(id, attributes.holders.values()), *attributes.tensors, *attributes.arrays}
        self._watched_entries = {variable.identity for variable in attributes.of_libraries.values()}
        self._partly_watched = {owner for owner, _ in self._watched_entries}
        self._namespaces: dict[int, dict[str, Any]] = {}
        self.residents: dict[int, Address] = {}
        self.patches: set[int] = set()
        self.tensors: list[Tensor] = []

    def dumps(self, value: Any) -> bytes:
        """Return what `receive_pickle` reads."""
        self.dump(value)
        self.dump(self.tensors)
        return self._buffer.getvalue()

    def persistent_id(self, value: Any) -> Any:
        address = self.residents.get(id(value))
        return None if address is None else tuple(address)

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if kind is Unavailable:
            return Unavailable, (value.reason,)
        if issubclass(kind, Tensor):
            return self._reduce_tensor(value)
        if kind is FunctionType:
            return self._reduce_function(value)
        if issubclass(kind, type):
            return self._reduce_class(value)
        if issubclass(kind, ModuleType):
            if is_importable(value.__name__):
                return Address.owner, (Address(value.__name__, "", ""),)
            return Unavailable, (_only_in_program(value.__name__),)
        if kind is CodeType:  # cloudpickle drops the file name, by which the plan knows where a tensor is made
            return marshal.loads, (marshal.dumps(value),)
        if kind is CellType:  # the cell's function fills it, and may itself be the cell's content
            return CellType, ()
        if kind is weakref.ref:
            return _weak_reference, (value(),)
        if kind in _LOCKS:
            return _LOCKS[kind], ()
        if kind is cached_property:
            return cached_property, (value.func,), {"attrname": value.attrname}
        if kind is _lru_cache_wrapper and not is_importable_by_name(value):
            return _cached, (value.__wrapped__, value.cache_parameters())
        if is_ordinary(value):  # skips `__getstate__`, which is for files, and may drop hooks or refuse
            return object.__new__, (kind,), self.attributes_of(value), None, None, _set_attributes
        return NotImplemented

    # --- what is left out

    def is_wanted(self, value: Any, *, with_code: bool = True, depth: int = 3) -> bool:
        """Whether a value is sent although no forward names it: it is watched, or costs nothing."""
        kind = type(value)
        if id(value) in self._watched or id(value) in self._partly_watched or id(value) in self.residents:
            return True
        if issubclass(kind, CONSTANTS) or is_plain_data(value, MAX_ITEMS):
            return True
        if kind.__dictoffset__ and not issubclass(kind, type | ModuleType):
            key = id(vars(value))
            if key in self._watched or key in self._partly_watched:
                return True
        if issubclass(kind, tuple | list | dict) and depth and len(value) <= MAX_ITEMS:
            elements = dict.values(value) if isinstance(value, dict) else value
            verdicts = (self.is_wanted(element, with_code=with_code, depth=depth - 1) for element in elements)
            return any(verdicts) if isinstance(value, tuple) else all(verdicts)
        is_code = callable(value) or issubclass(kind, ModuleType) or hasattr(kind, "__get__")
        return with_code and is_code and not issubclass(kind, nn.Module)

    def _pruned(self, entries: Mapping[str, Any], named: Collection[str], *, with_code: bool = True) -> dict[str, Any]:
        pruned = {}
        for name, value in entries.items():
            is_named = name in named or (id(entries), name) in self._watched_entries or str(name).startswith("__")
            is_sent = is_named or self.is_wanted(value, with_code=with_code)
            pruned[name] = value if is_sent else Unavailable(_only_in_program(name))
        return pruned

    def attributes_of(self, value: Any) -> dict[str, Any]:
        with_code = id(vars(value)) in self._watched or callable(value)
        return self._pruned(vars(value), self._search.names, with_code=with_code)

    # --- tensors and code

    def _reduce_tensor(self, tensor: Tensor) -> Any:
        if isinstance(tensor, Remote):
            raise pickle.PicklingError("it uses a tensor of a model that is already split")
        with DisableTorchFunction():
            is_dense = tensor.layout is torch.strided and not (tensor.is_quantized or tensor.is_nested)
            if not is_dense or tensor.is_meta or is_wrapper(tensor):
                return NotImplemented
            layout = (tuple(tensor.shape), tensor.dtype, tensor.device.type)
            if not tensor.is_leaf:
                return _without_its_graph, layout
            self.tensors.append(tensor)
            arguments = (type(tensor), tensor.requires_grad, *layout)
        return _blank_tensor, arguments, dict(vars(tensor)), None, None, _set_attributes

    def _reduce_function(self, function: Any) -> Any:
        if without_our_wrappers(function) is not function:
            return _itself, (without_our_wrappers(function),)
        namespace = function.__globals__
        code = function.__code__
        if has_importable_globals(namespace):
            if is_importable_by_name(function) and id(function) not in self.patches:
                return NotImplemented
            home: Any = sys.modules[namespace["__name__"]]
            used = {}
        else:
            home = self._namespaces.setdefault(id(namespace), {key: namespace.get(key) for key in _OF_MODULES})
            used = {name: namespace[name] for name in names_in(code) if name in namespace}
        cells = zip(code.co_freevars, function.__closure__ or (), strict=True)
        enclosed = {name: value for name, cell in cells for value in contents_of(cell)}
        state = (
            {name: getattr(function, name) for name in _OF_FUNCTIONS},
            self._pruned(used, self._search.read_globals),
            self._pruned(enclosed, self._search.names),
            _submodules_named(code, used.values()),
        )
        return _blank_function, (code, home, function.__closure__), state, None, None, _fill_function

    def _reduce_class(self, kind: Any) -> Any:
        is_of_python = is_infrastructure(str(kind.__module__)) and kind.__module__ not in ("abc", "types")
        if is_of_python or is_importable_by_name(kind):
            return super().reducer_override(kind)
        reduced = _dynamic_class_reduce(kind)
        if issubclass(kind, CONSTANTS):  # an Enum
            return reduced
        make, (*arguments, namespace, _, extra), (members, slots), *rest = reduced
        if "__slots__" in vars(kind) and not issubclass(kind, tuple):  # cloudpickle would give it a `__dict__` instead
            namespace = {**namespace, "__slots__": kind.__slots__}
        in_order = {name: members[name] for name in vars(kind) if name in members}  # holders are named in this order
        in_order["__qualname__"] = kind.__qualname__  # errors and tensors are sent under this name
        # Without an id to track it by, each model gets a class of its own, with the globals that it keeps up to date.
        arguments += [namespace, None, extra]
        return make, tuple(arguments), (self._pruned(in_order, self._search.names), slots), *rest


def _submodules_named(code: Any, values: Collection[Any]) -> list[ModuleType]:
    """Return the modules that code reaches as attributes of packages, and that a stage must therefore import."""
    modules = [value for value in values if type(value) is ModuleType]
    for module in modules:
        full_names = (f"{module.__name__}.{name}" for name in set(names_in(code)))
        modules += [sys.modules[name] for name in full_names if getattr(sys.modules.get(name), "__name__", "") == name]
    return modules


def _only_in_program(name: str) -> str:
    return f"the forward pass uses {name}, which only the last stage has; refer to it by name in the forward code"


# --- on a stage

_weakly_referred: list[Any] = []  # keeps weak references' targets alive, as the program's own references do


class _Unpickler(pickle.Unpickler):
    def persistent_load(self, address: Any) -> Any:  # type: ignore[explicit-override]
        return Address(*address).value()


def receive_pickle(line: Line) -> tuple[Any, list[Tensor]]:
    """Return the value in a line's next message, and its placeholders."""
    _, (data,) = line.receive()
    unpickler = _Unpickler(io.BytesIO(data))
    return unpickler.load(), unpickler.load()


def _itself(value: Any) -> Any:
    return value


def _set_attributes(value: Any, attributes: dict[str, Any]) -> None:
    object.__getattribute__(value, "__dict__").update(attributes)


def _weak_reference(target: Any) -> Any:
    _weakly_referred.append(target)
    return weakref.ref(_Ordinary() if target is None else target)


def _cached(function: Any, options: dict[str, Any]) -> Any:
    return lru_cache(**options)(function)


def _blank_tensor(kind: Any, requires_grad: bool, *layout: Any) -> Any:
    return Tensor._make_subclass(kind, placeholder(*layout), requires_grad)


def _without_its_graph(*layout: Any) -> Tensor:
    tensor = placeholder(*layout)
    make_absent(tensor, "a tensor that was computed from the weights before the model's first call")
    return tensor


def _blank_function(code: Any, home: Any, closure: Any) -> FunctionType:
    namespace = home if type(home) is dict else vars(home)
    namespace.setdefault("__builtins__", builtins)
    return FunctionType(code, namespace, closure=closure)


def _fill_function(function: FunctionType, state: Any) -> None:
    attributes, used_globals, enclosed, _ = state
    for name, value in attributes.items():
        setattr(function, name, value)
    function.__globals__.update(used_globals)
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        if name in enclosed:
            cell.cell_contents = enclosed[name]
