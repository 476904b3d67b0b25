"""Find all state that the user's code may read, by following the names in that code.

    def loss(model, batch): ... args.beta * scheduler.get_last_lr()[0]

    variables     args, scheduler                     from the function's globals and closure
    attributes    beta, get_last_lr                   tried on every object that is reached, whoever's it is
                  _last_lr                            named by the library's method, and tried only from its object on

`Reachable` looks at all attributes, but only of the model's and the user's objects. This search goes anywhere, so it
must be led by names: a library's object may have threads and caches of its own. What only a library's method names
is compared where that is possible, and is no obstacle otherwise, since the method may never run.
"""

import dis
import inspect
import logging
import random
import sys
import threading
import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from datetime import date
from enum import Enum
from functools import cache, cached_property, partial
from operator import getitem, setitem
from pathlib import PurePath
from types import (
    BuiltinFunctionType,
    CellType,
    CodeType,
    EllipsisType,
    FunctionType,
    MemberDescriptorType,
    MethodType,
    MethodWrapperType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from pipeline.core.program_code import is_users_file
from pipeline.models.python_state import (
    GENERATORS,
    MAX_ITEMS,
    HolderKey,
    Variable,
    contents_of,
    globals_in,
    is_ours,
    is_users_class,
)
from pipeline.models.tensor_access import as_bytes

MAX_ELEMENTS = 100_000  # a larger array or host tensor is not compared by value
MAX_DEPTH = 12  # longest chain of attributes and items that is followed from a function or a module
_CONTAINERS = (dict, list, tuple, set, frozenset, deque)
_VALUES = (
    *(bool, int, float, complex, str, bytes, type(None), EllipsisType, range, slice, Enum, PurePath, np.generic),
    *(np.dtype, torch.dtype, torch.device, torch.layout, torch.memory_format, torch.finfo, torch.iinfo),
)
_IGNORED = (logging.Logger, BaseException)  # no result depends on them
_KERNEL_LIBRARIES = ("torch", "numpy", "triton", "typing")
_OUTSIDE_WORLD = ("time", "posix", "_io")  # modules whose functions read the clock or files
_CALLED_IMPLICITLY = frozenset({"__call__", "__getitem__", "__next__", "__float__", "__int__", "__len__"})
_NOT_IN_A_PASS = frozenset({"__init__", "__post_init__", "__new__", "__annotate_func__", "__repr__", "__del__"})
_HOOK_TABLES = ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")
_IMMUTABLE_TYPE = 1 << 8  # Py_TPFLAGS_IMMUTABLETYPE, which no class statement sets

Names = frozenset[str]
_Found = Iterator[tuple[str, Any, Names]]  # an object's name, the object, and further names to try from it on


class Computed(NamedTuple):
    """A value that a library computes, such as a property."""

    name: str
    read: Callable[[], Any]
    write: Callable[[Any], object] | None = None

    def value(self) -> Any:
        """Return the value, or the class of the error that reading it raises."""
        try:
            return self.read()
        except Exception as error:
            return type(error)


class NamedState:
    """The state that the user's code in some modules and functions names.

    Args:
        modules: id -> (name, module), for modules whose own attributes the caller compares.
        code: name -> a function, such as the loss.
        elsewhere: the ids of the modules that other stages run.

    Attributes:
        holders, tensors, arrays: as in `Reachable`.
        modules: name -> a module that is in neither `modules` nor `elsewhere`.
        names: the attributes and strings in the user's code.
        opaque: the name of something that is reached and cannot be compared, or None.
    """

    def __init__(
        self, modules: Mapping[int, tuple[str, nn.Module]], code: Mapping[str, Any], elsewhere: Collection[int] = ()
    ) -> None:
        self._held = modules
        self._elsewhere = elsewhere
        self.names: set[str] = set()
        roots = [*modules.values(), *((name, value) for name, value in code.items() if _runs_users_code(value))]
        count = -1
        while count != len(self.names):  # a name that is found late applies to the objects before it too
            count = len(self.names)
            self._search(roots)

    def _search(self, roots: Sequence[tuple[str, Any]]) -> None:
        self.holders: dict[str, Any] = {}
        self.computed: list[Computed] = []
        self.tensors: dict[int, tuple[str, Tensor]] = {}
        self.arrays: dict[int, tuple[str, np.ndarray[Any, Any]]] = {}
        self.modules: dict[str, nn.Module] = {}
        self.opaque: str | None = None
        seen: dict[object, Any] = {}  # keeps computed objects alive, so that their ids stay theirs
        pending = deque((name, value, Names(), 0) for name, value in roots)
        while pending:
            name, value, further, depth = pending.popleft()
            key = value.identity if type(value) is Variable else id(value)
            if issubclass(type(value), (*_VALUES, *_IGNORED)) or (key, further) in seen:
                continue
            seen[key, further] = value
            if issubclass(type(value), nn.Module | FunctionType):
                depth = 0
            self._is_behind_library = bool(further)
            if depth > 2 * MAX_DEPTH:  # a variable and its value are a step each
                self._cannot_compare(name)
            else:
                pending.extend((*found, depth + 1) for found in self._visit(name, value, further))

    def _cannot_compare(self, name: str) -> None:
        if not self._is_behind_library:
            self.opaque = self.opaque or name

    def _hold(self, name: str, holder: Any) -> None:
        self.holders[HolderKey(name, len(self.holders) + 2).text] = holder

    def _visit(self, name: str, value: Any, further: Names) -> _Found:
        """Record an object, and yield the objects that the code may reach through it."""
        kind = type(value)
        if kind is Variable or kind is CellType:
            self._hold(name, value)
            for content in contents_of(value):
                if type(content) is str:  # it may be given to `getattr`
                    self.names.add(content)
                yield name, content, further
        elif issubclass(kind, GENERATORS):
            if not _is_global_generator(value):  # other code draws from those too, and a trial notices a pass's draws
                self._hold(name, value)
        elif issubclass(kind, Tensor):
            self.tensors[id(value)] = name, value
            if value.is_cpu and value.numel() > MAX_ELEMENTS:
                self._cannot_compare(name)
            yield from self._own_attributes(name, value, further)
        elif issubclass(kind, np.ndarray):
            self.arrays[id(value)] = name, value
            if value.size > MAX_ELEMENTS:
                self._cannot_compare(name)
        elif issubclass(kind, _CONTAINERS):
            yield from self._visit_container(name, value, further)
        elif issubclass(kind, nn.Module):
            yield from self._visit_module(name, value)
        elif issubclass(kind, ModuleType):
            yield from self._visit_python_module(name, value)
        elif issubclass(kind, type):
            yield from self._class_attributes(value, self.names | further)
        elif kind is FunctionType:
            yield from self._visit_function(name, value)
        elif issubclass(kind, weakref.ref):
            yield name, value(), further
        elif issubclass(kind, MethodType | partial | staticmethod | classmethod | property | cached_property):
            yield from self._visit_wrapper(name, value, further)
        elif kind is BuiltinFunctionType or kind is MethodWrapperType:
            yield from self._visit_builtin(name, value, further)
        elif _is_librarys_function(value):
            yield from ((name, part, Names()) for part in _parts_of(value) if _runs_users_code(part))
        elif _has_hidden_state(kind):
            self._cannot_compare(name)
        else:
            yield from self._visit_object(name, value, further)

    # --- code

    def _visit_function(self, name: str, function: FunctionType) -> _Found:
        if not _is_users_function(function):
            yield from ((name, part, Names()) for part in _parts_of(function) if _runs_users_code(part))
            return
        code = function.__code__
        self.names |= _attributes_in(code)
        for variable, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            yield variable, cell, Names()
        for default in (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()):
            yield name, default, Names()
        for variable in globals_in(code):
            yield variable, Variable(function.__globals__, variable), Names()
            if variable == "open" and variable not in function.__globals__:
                self._cannot_compare(f"a file that {name} opens")
        for imported in _imports_in(code):
            package = imported.partition(".")[0]
            yield from ((module, sys.modules.get(module), Names()) for module in (package, imported))
        yield from self._own_attributes(name, function, Names())

    def _visit_wrapper(self, name: str, wrapper: Any, further: Names) -> _Found:
        if type(wrapper) is MethodType:
            further |= _attributes_of_library(wrapper.__func__)
        yield from ((name, part, further) for part in _parts_of(wrapper))

    def _visit_builtin(self, name: str, function: Any, further: Names) -> _Found:
        owner = function.__self__
        is_clock = isinstance(owner, type) and issubclass(owner, date)
        if is_clock or getattr(owner, "__name__", None) in _OUTSIDE_WORLD:
            self._cannot_compare(name)
        elif not isinstance(owner, ModuleType | type) and _package_of(type(owner)) != "pybind11_builtins":
            yield name, owner, further

    # --- data

    def _visit_container(self, name: str, container: Any, further: Names) -> _Found:
        base: Any = next(base for base in _CONTAINERS if issubclass(type(container), base))
        if base.__len__(container) > MAX_ITEMS:
            self._cannot_compare(name)
            return
        if base not in (tuple, frozenset):
            self._hold(name, container)
        if base is dict:
            items = contents_of(container)
            yield from ((f"{name}[{key!r:.40}]", items[key], further) for key in self._keys_to_read(items, further))
        else:
            yield from ((f"{name}[{index}]", item, further) for index, item in enumerate(base.__iter__(container)))
        yield from self._own_attributes(name, container, further)
        yield from self._class_attributes(type(container), self.names | further)

    def _keys_to_read(self, keys: Collection[Any], further: Names) -> list[Any]:
        """Return the keys that the code names, or all if it names none."""
        return [key for key in keys if type(key) is str and (key in self.names or key in further)] or list(keys)

    def _visit_module(self, name: str, module: nn.Module) -> _Found:
        """No property of a module is evaluated, since a parametrised weight may take a step at every read."""
        prefix = f"{name}." if name else ""
        attributes = vars(module)
        yield from ((prefix + key, child, Names()) for key, child in module._modules.items())
        if id(module) in self._elsewhere:
            for key in sorted(attributes.keys() & self.names):
                if not isinstance(attributes[key], Tensor):
                    yield prefix + key, Variable(attributes, key), Names()
            return
        if id(module) not in self._held:
            self.modules[name] = module
        for key, value in (*attributes.items(), *module._buffers.items()):
            if key in self.names or (callable(value) and _runs_users_code(value)):
                yield prefix + key, value, Names()
        for table in _HOOK_TABLES:
            hooks = filter(_runs_users_code, attributes[table].values())
            yield from ((f"a hook of {name or 'the model'}", hook, Names()) for hook in hooks)
        yield type(module).__name__, type(module), Names()

    def _visit_python_module(self, name: str, module: ModuleType) -> _Found:
        is_users = is_users_file(vars(module).get("__file__") or "<frozen")
        package = module.__name__.partition(".")[0]
        for attribute, variable, _ in self._own_attributes(name, module, Names()):
            value = vars(module)[variable.name]
            is_other_package = isinstance(value, ModuleType) and value.__name__.partition(".")[0] != package
            if is_users or not is_other_package:
                yield attribute, variable, Names()

    def _visit_object(self, name: str, value: Any, further: Names) -> _Found:
        kind = type(value)
        if isinstance(value, Mapping | Sequence) and not _is_users_class(kind):
            yield from self._computed_items(name, value, further)
            return
        further = _with_librarys_names(kind, further, self.names)
        names = self.names | further
        yield from self._own_attributes(name, value, further)
        yield from self._class_attributes(kind, names)
        members = _members_of(kind)
        lookups = [members[key] for key in ("__getattr__", "__getattribute__") if key in members]
        if any(map(_is_users_function, lookups)) and hasattr(value, "__dict__"):
            yield name, vars(value), further
        is_dynamic = any(type(lookup) is FunctionType and not _is_users_function(lookup) for lookup in lookups)
        for key in sorted(names - getattr(value, "__dict__", {}).keys()):
            member = members.get(key)
            if type(member) is MemberDescriptorType:
                yield f"{name}.{key}", Variable(value, key), further
            elif (isinstance(member, property) and not _runs_users_code(member)) or (is_dynamic and key not in members):
                attribute = Computed(f"{name}.{key}", partial(getattr, value, key), partial(setattr, value, key))
                if member is not None or not isinstance(attribute.value(), type):
                    yield from self._compute(attribute, further)

    def _own_attributes(self, name: str, value: Any, further: Names) -> _Found:
        """Yield the named entries of an object's `__dict__`, and watch for new ones."""
        attributes = getattr(value, "__dict__", None)
        if type(attributes) is not dict:
            return
        names = self.names | further if further else self.names
        if not isinstance(value, Tensor | FunctionType):
            self.computed.append(Computed(f"the attributes of {name}", lambda: sorted(attributes.keys() & names)))
        for key in sorted(attributes.keys() & names):
            if not key.startswith("__"):
                yield f"{name}.{key}", Variable(attributes, key), further

    def _class_attributes(self, kind: type, names: Collection[str]) -> _Found:
        """Yield a class's named variables, and those methods of the user's that are named or that a library calls."""
        for base in kind.__mro__:
            if base.__flags__ & _IMMUTABLE_TYPE:
                continue
            for key, member in list(vars(base).items()):
                if not hasattr(type(member), "__get__"):
                    if key in names and not key.startswith("__"):
                        yield f"{base.__name__}.{key}", Variable(base, key), Names()
                    continue
                may_be_called = key not in _NOT_IN_A_PASS and (key in names or _is_called_by_others(kind, key))
                if may_be_called and _runs_users_code(member):
                    yield f"{base.__name__}.{key}", Variable(base, key), Names()

    def _computed_items(self, name: str, collection: Any, further: Names) -> _Found:
        if len(collection) > MAX_ITEMS:
            self._cannot_compare(name)
            return
        if isinstance(collection, Mapping):
            keys = self._keys_to_read(list(collection), further)
            self.computed.append(Computed(f"the keys of {name}", partial(list, collection)))
        else:
            keys = list(range(len(collection)))
            self.computed.append(Computed(f"the length of {name}", partial(len, collection)))
        for key in keys:
            read = partial(getitem, collection, key)
            write = partial(setitem, collection, key)
            yield from self._compute(Computed(f"{name}[{key!r:.40}]", read, write), further)

    def _compute(self, computed: Computed, further: Names) -> _Found:
        value = computed.value()
        if fingerprint(value) != fingerprint(computed.value()):
            self._cannot_compare(computed.name)
            return
        self.computed.append(computed)
        yield computed.name, value, further


def fingerprint(value: Any, depth: int = MAX_DEPTH) -> Any:
    """Return something that is equal for two values that a forward cannot tell apart; objects count by identity."""
    kind = type(value)
    if issubclass(kind, _VALUES):
        return kind, repr(value)  # NaN is not equal to itself
    if kind in (list, tuple, dict) and depth and len(value) <= MAX_ITEMS:
        return kind, [fingerprint(item, depth - 1) for item in (value.items() if kind is dict else value)]
    if issubclass(kind, np.ndarray) and value.size <= MAX_ELEMENTS:
        return value.shape, value.dtype, value.tobytes()
    if kind in (Tensor, nn.Parameter) and value.is_cpu and value.numel() <= MAX_ELEMENTS:
        return value.shape, value.dtype, as_bytes(value).numpy().tobytes()
    if kind is MethodType:
        return id(value.__self__), id(value.__func__), value
    return id(value), value


def _is_global_generator(generator: object) -> bool:
    defaults = (random._inst, np.random.mtrand._rand, torch.default_generator, *torch.cuda.default_generators)
    return any(generator is default for default in defaults)


def _package_of(kind: type) -> str:
    return str(kind.__module__).partition(".")[0]


def _is_users_class(kind: type) -> bool:
    return not kind.__flags__ & _IMMUTABLE_TYPE and is_users_class(kind)


def _is_users_function(value: Any) -> bool:
    if type(value) is not FunctionType or is_ours(value.__globals__.get("__name__")):
        return False
    file = value.__code__.co_filename
    return is_users_file(file) and (not file.startswith("<") or value.__globals__.get("__name__") == "__main__")


def _is_librarys_function(value: Any) -> bool:
    """Whether a callable object is as good as a function: it is written in C, a kernel, or a decorator's result."""
    kind = type(value)
    if not callable(value) or _is_users_class(kind):
        return False
    is_wrapper = "__wrapped__" in getattr(value, "__dict__", ())
    return is_wrapper or _package_of(kind) in _KERNEL_LIBRARIES or _has_hidden_state(kind)


def _parts_of(value: Any) -> list[Any]:
    """Return the functions that a wrapper calls, and the objects that it gives them."""
    kind = type(value)
    if kind is MethodType:
        return [value.__func__, value.__self__]
    if issubclass(kind, partial):
        return [value.func, *value.args, *value.keywords.values()]
    if issubclass(kind, property):
        return [value.fget, value.fset]
    if issubclass(kind, cached_property):
        return [value.func]
    if issubclass(kind, staticmethod | classmethod):
        return [value.__func__]
    if kind is FunctionType:
        return [content for cell in value.__closure__ or () for content in contents_of(cell)]
    if callable(value) and not issubclass(kind, type | nn.Module):
        return list(getattr(value, "__dict__", {}).values())
    return []


def _runs_users_code(value: Any, depth: int = 4) -> bool:
    """Whether a value is a function or a callable object of the user's, or wraps one."""
    if _is_users_function(value) or (callable(value) and _is_users_class(type(value))):
        return True
    return depth > 0 and any(_runs_users_code(part, depth - 1) for part in _parts_of(value))


@cache
def _is_called_by_others(kind: type, method: str) -> bool:
    """Whether Python or a library may call a method, as torch calls `forward`."""
    if issubclass(kind, Dataset):  # a loss asks for its length, and a loader for its items
        return method == "__len__"
    return method.startswith("__") or any(method in vars(base) for base in kind.__mro__ if not _is_users_class(base))


def _has_hidden_state(kind: type) -> bool:
    """Whether a class is written in C, and its objects have fields that can change."""
    if vars(kind).get("__hash__") is not None and kind.__flags__ & _IMMUTABLE_TYPE:  # it is hashed by its value
        return False
    for base in kind.__mro__:
        is_in_c = base.__flags__ & _IMMUTABLE_TYPE or type(vars(base).get("__new__")) is BuiltinFunctionType
        if is_in_c and base not in (SimpleNamespace, threading.local) and base.__basicsize__ > object.__basicsize__:
            return True
    return False


def _members_of(kind: type) -> dict[str, Any]:
    return {key: member for base in reversed(kind.__mro__[:-1]) for key, member in vars(base).items()}


def _with_librarys_names(kind: type, further: Names, names: Collection[str]) -> Names:
    """Return `further` with the attributes that the library's named methods of a class name, directly or not."""
    members = _members_of(kind)
    found = set(further)
    pending = [key for key in members if key in names or key in further or key in _CALLED_IMPLICITLY]
    while pending:
        method = pending.pop()
        new = Names() if method in _NOT_IN_A_PASS else _attributes_of_library(members[method]) - found
        found |= new
        pending += new & members.keys()
    return Names(found)


def _attributes_of_library(function: Any) -> Names:
    if type(function) is FunctionType:
        function = inspect.unwrap(function)
    if type(function) is not FunctionType or _is_users_function(function):
        return Names()
    return _attributes_in(function.__code__)


@cache
def _attributes_in(code: CodeType) -> Names:
    """Return the attributes that code and its inner functions name, and their strings, which may be keys."""
    names = {each.argval for each in dis.get_instructions(code) if "_ATTR" in each.opname or "_FROM" in each.opname}
    constants = list(code.co_consts)
    while constants:
        constant = constants.pop()
        if isinstance(constant, CodeType):
            names |= _attributes_in(constant)
        elif isinstance(constant, tuple | frozenset):
            constants += constant
        else:
            names.add(constant)
    return Names(name for name in names if isinstance(name, str))


@cache
def _imports_in(code: CodeType) -> list[str]:
    return [each.argval for each in dis.get_instructions(code) if each.opname == "IMPORT_NAME"]
