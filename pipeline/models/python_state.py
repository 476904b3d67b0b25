"""Find the Python state that a model's forward can change, and restore it.

Besides the attributes of its modules, a forward reaches state through hooks, closures and globals. Objects of
libraries are inspected only where they are a layer's data, such as the scales of quantised weights. Other library
objects, such as a log writer, may have threads of their own.
"""

import dis
import random
import sys
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import is_dataclass
from functools import cache, partial
from itertools import chain
from operator import is_
from types import CellType, CodeType, FunctionType, MethodType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from pipeline.core.program_code import add_to_program, is_users_file

MAX_ITEMS = 10_000  # a longer container is data, such as a vocabulary
MAX_DEPTH = 6  # longest chain of references that is followed from a module or a function
IDLE_COMPARISONS = 4  # after this many comparisons have found no change, a `_FlatState` is worth making
_SCALARS = frozenset({bool, int, float, str, bytes, type(None)})
GENERATORS = (torch.Generator, random.Random, np.random.RandomState, np.random.Generator)
_MEMBERS = ("_modules", "_parameters", "_buffers")
_TABLES = frozenset({dict, OrderedDict, set, list, tuple})
_MUTABLE_TABLES = _TABLES - {tuple}
_TORCH_ATTRIBUTES = frozenset(vars(nn.Module()))
_ABSENT = object()


class Variable(NamedTuple):
    """One entry of a dict, such as a global of a Python module; an attribute of a class; or a slot of an object."""

    owner: Any
    name: str

    @property
    def identity(self) -> tuple[int, str]:
        return id(self.owner), self.name


_HOLDERS = (dict, list, set, deque, Variable, CellType, *GENERATORS)


class HolderKey(NamedTuple):
    """Distinguishes holders of the same name, such as a variable and the list in it. Tables and messages use `text`.

    >>> HolderKey("cache", 2).text, HolderKey.parse("cache #2").name, HolderKey.parse("cache").occurrence
    ('cache #2', 'cache', 1)
    """

    name: str
    occurrence: int = 1

    @property
    def text(self) -> str:
        return self.name if self.occurrence == 1 else f"{self.name} #{self.occurrence}"

    @classmethod
    def parse(cls, text: str) -> HolderKey:
        name, mark, number = text.rpartition(" #")
        return cls(name, int(number)) if mark and number.isdecimal() else cls(text)


class Reachable:
    """The mutable objects that a model and further code refer to.

    Args:
        code: name -> a function, such as the loss.
        functions: whether to follow hooks, closures and globals.
        skip: modules that are not inspected.
        libraries: also inspect the objects of libraries that containers hold.
        max_items: longer containers are not inspected.

    Attributes:
        holders: name -> a container, a variable, a closure cell or a random generator. A module's attributes have the
            module's path as their name, and its parameters, buffers and submodules the path with "._buffers" and so on.
        tensors, arrays, modules: id -> (name, object).
        long_lists: id -> (name, list), for the lists that are too long to be inspected.
    """

    def __init__(
        self,
        model: nn.Module | None,
        code: Mapping[str, Any] | None = None,
        *,
        functions: bool = True,
        skip: Iterable[nn.Module] = (),
        libraries: bool = False,
        max_items: int = MAX_ITEMS,
    ) -> None:
        self.holders: dict[str, Any] = {}
        self.tensors: dict[int, tuple[str, Tensor]] = {}
        self.arrays: dict[int, tuple[str, np.ndarray[Any, Any]]] = {}
        self.long_lists: dict[int, tuple[str, list[Any]]] = {}
        self.modules: dict[int, tuple[str, nn.Module]] = {}
        self._functions = functions
        self._libraries = libraries
        self._max_items = max_items
        self._data: set[int] = set()  # the ids of the library objects that are inspected
        self._seen: set[object] = {id(part) for module in skip for part in module.modules()}
        modules = () if model is None else model.named_modules()
        pending = deque((name, part, 0) for name, part in modules)
        if model is not None:
            add_to_program({type(part).__module__ for _, part, _ in pending})
        if code and isinstance(code.get("loss"), FunctionType):
            add_to_program([code["loss"].__module__])
        pending += ((name, value, 0) for name, value in (code or {}).items())
        while pending:
            name, value, depth = pending.popleft()
            key = value.identity if type(value) is Variable else id(value)
            if key not in self._seen:
                self._seen.add(key)
                depth = 0 if isinstance(value, nn.Module) else depth
                for inner_name, inner in self._visit(name, value):
                    if depth < MAX_DEPTH and type(inner) not in _SCALARS:
                        pending.append((inner_name, inner, depth + 1))

    def _visit(self, name: str, value: Any) -> Iterator[tuple[str, Any]]:
        """Record an object, and yield the objects that it refers to."""
        if type(value) is Variable or isinstance(value, (CellType, *GENERATORS)):
            self._hold(name, value)
            if not isinstance(value, GENERATORS):
                yield from ((name, element) for element in contents_of(value))
        elif isinstance(value, dict | list | tuple | set | deque):
            base = _builtin_of(value)
            if base.__len__(value) <= self._max_items:
                self._hold(name, value)
                items = base.items(value) if isinstance(value, dict) else enumerate(base.__iter__(value))
                yield from (
                    (f"{name}[{_describe(key):.40}]", element)
                    for key, element in items
                    if type(element) not in _SCALARS
                )
            elif isinstance(value, list):
                self.long_lists[id(value)] = name, value
        elif type(value) is np.ndarray:
            self.arrays[id(value)] = name, value
        elif isinstance(value, Tensor):
            self.tensors[id(value)] = name, value
            if isinstance(value, nn.Parameter) and not value.is_meta:
                yield from self._visit_object(name, value)
        elif (
            id(value) in self._data
            or (self._libraries and _is_library_object(value))
            or isinstance(value, nn.Module | SimpleNamespace)
            or (is_users_class(type(value)) and hasattr(value, "__dict__"))
        ):
            yield from self._visit_object(name, value)
        elif self._functions:
            yield from _referred_by_code(name, value)

    def _visit_object(self, name: str, value: Any) -> Iterator[tuple[str, Any]]:
        self._hold(name, vars(value))
        is_module = isinstance(value, nn.Module)
        if is_module:
            self.modules[id(value)] = name, value
        prefix = _joined(name, "")
        for key, attribute in vars(value).items():
            kind = type(attribute)
            if kind in _SCALARS:
                continue
            if is_module and key in _MEMBERS:
                self._hold(prefix + key, attribute)
                for member, member_value in attribute.items():
                    yield f"{prefix}{member}", member_value
            elif is_module and kind in _MUTABLE_TABLES and not attribute and key in _TORCH_ATTRIBUTES:
                # Empty tables of hooks are most of a model's holders, so they skip the queue.
                if id(attribute) not in self._seen:
                    self._seen.add(id(attribute))
                    self._hold(prefix + key, attribute)
            else:
                if kind not in _TABLES and _is_data_of(value, attribute):
                    self._data.add(id(attribute))
                yield f"{prefix}{key}", attribute
        if self._functions and is_users_class(type(value)):
            yield type(value).__name__, type(value)

    def _hold(self, name: str, holder: Any) -> None:
        if isinstance(holder, _HOLDERS):
            key = name
            occurrence = 1
            while key in self.holders:
                occurrence += 1
                key = HolderKey(name, occurrence).text
            self.holders[key] = holder


def _referred_by_code(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(value, MethodType):
        yield from ((name, value.__self__), (name, value.__func__))
    elif isinstance(value, partial):
        yield from ((name, part) for part in (value.func, *value.args, *value.keywords.values()))
    elif isinstance(value, FunctionType) and not is_ours(value.__module__):
        yield from zip(value.__code__.co_freevars, value.__closure__ or (), strict=True)
        yield from ((name, default) for default in value.__defaults__ or ())
        if is_users_file(value.__code__.co_filename):
            if vars(value):  # as in `loss.calls += 1`
                yield value.__name__, vars(value)
            names = globals_in(value.__code__)
            yield from (
                (variable, Variable(value.__globals__, variable)) for variable in names if variable in value.__globals__
            )
    elif isinstance(value, type):
        for base in filter(is_users_class, value.__mro__):
            for key, method in vars(base).items():
                if isinstance(method, FunctionType):
                    if key not in ("__init__", "__annotate_func__"):
                        yield key, method
                elif not key.startswith("__") and not hasattr(type(method), "__get__"):
                    yield f"{base.__name__}.{key}", Variable(base, key)


def names_in(code: CodeType) -> Iterator[str]:
    """Yield the globals and attributes that code and its inner functions name."""
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from names_in(constant)


@cache
def globals_in(code: CodeType) -> tuple[str, ...]:
    """Return the globals that code and its inner functions name."""
    instructions = dis.get_instructions(code)
    names = [each.argval for each in instructions if each.opname.endswith(("_GLOBAL", "_GLOBALS", "LOAD_NAME"))]
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            names += globals_in(constant)
    return tuple(dict.fromkeys(names))


def _joined(path: str, name: object) -> str:
    return f"{path}.{name}" if path else str(name)


def _is_data_of(holder: Any, value: Any) -> bool:
    """Whether an attribute is a dataclass, holds tensors, or comes from the same library as its holder."""
    if not _is_library_object(value):
        return False
    package = str(type(value).__module__).partition(".")[0]
    is_related = package != "torch" and package == str(type(holder).__module__).partition(".")[0]
    return is_related or is_dataclass(value) or any(isinstance(attribute, Tensor) for attribute in vars(value).values())


def _is_library_object(value: Any) -> bool:
    package = str(type(value).__module__).partition(".")[0]
    return hasattr(value, "__dict__") and not (
        callable(value) or is_ours(package) or package in sys.stdlib_module_names
    )


def is_ours(module: str | None) -> bool:
    """Whether this is the name of one of heturun's modules."""
    return str(module).partition(".")[0] in ("pipeline", "heturun")


def is_users_class(kind: type) -> bool:
    """Whether a class is neither heturun's nor a library's."""
    module = str(kind.__module__)
    if module == "__main__":
        return True
    if is_ours(module) or module.partition(".")[0] in sys.stdlib_module_names:
        return False
    file = getattr(sys.modules.get(module), "__file__", None)
    return is_users_file(file) if file else not module.startswith("torch")


class PythonState:
    """The contents of some of a `Reachable`'s holders. Tensors are kept as objects, not by value."""

    def __init__(self, holders: Mapping[str, Any]) -> None:
        self._holders = dict(holders)
        # Most holders are empty tables, which need no copy.
        self._saved = {
            name: contents_of(holder) for name, holder in holders.items() if type(holder) not in _TABLES or holder
        }
        self._flat: _FlatState | None = None
        self._idle_comparisons = 0

    def before(self, name: str) -> Any:
        """Return the saved contents of a holder."""
        if name in self._saved:
            return self._saved[name]
        return {} if isinstance(self._holders[name], dict) else []

    def _differing(self, holders: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
        """Yield the named holders whose contents are not the identical objects that were saved."""
        for name, holder in holders.items():
            before = self._saved.get(name)
            if before is None:
                is_same = type(holder) in _TABLES and not holder
            else:
                is_same = _identical(before, holder if type(holder) is dict else contents_of(holder))
            if not is_same:
                yield name, holder

    def changes(self, later: Mapping[str, Any] | None = None) -> dict[str, tuple[str, Any]]:
        """Return what has changed: its full name -> (the name of its holder, its key in the holder or None).

        Args:
            later: the holders that have these names now. If given, a container that was replaced by an equal one has
                not changed.
        """
        changed: dict[str, tuple[str, Any]] = {}
        equal = partial(_equal, by_name=later is not None)
        holders = self._holders
        if later is not None:
            holders = {name: later.get(name, holder) for name, holder in holders.items()}
        elif self._flat is not None and self._flat.is_unchanged():
            holders = self._flat.others
        for name, holder in self._differing(holders):
            before = self.before(name)
            now = contents_of(holder)
            if isinstance(before, dict) and isinstance(now, dict):
                path = HolderKey.parse(name).name
                path = path.rpartition(".")[0] if path.endswith(_MEMBERS) else path
                keys = (key for key in {**before, **now} if not equal(before.get(key, _ABSENT), now.get(key, _ABSENT)))
                changed |= {_joined(path, key): (name, key) for key in keys}
            elif len(before) != len(now) or not all(map(equal, before, now)):
                changed[HolderKey.parse(name).name] = name, None
        self._idle_comparisons += not changed
        if self._flat is None and self._idle_comparisons > IDLE_COMPARISONS:
            self._flat = _FlatState(self._holders, self._saved)
        return changed

    def restore(self, only: Collection[tuple[str, Any]] | None = None) -> None:
        """Restore all contents, or `only` these values of `changes`."""
        if only is None:
            for name, holder in self._differing(self._holders):
                fill(holder, self.before(name))
        for name, key in only or ():
            holder = self._holders[name]
            before = self.before(name)
            if key is None:
                fill(holder, before)
            elif key in before:
                holder[key] = before[key]
            else:
                holder.pop(key, None)


class _FlatState:
    """Compares all empty tables and plain dicts of a `PythonState` at once, without a loop in Python.

    Attributes:
        others: the holders that `is_unchanged` does not compare.
    """

    def __init__(self, holders: Mapping[str, Any], saved: Mapping[str, Any]) -> None:
        self.others: dict[str, Any] = {}
        self._empty: list[Any] = []
        self._dicts: list[dict[Any, Any]] = []
        copies = []
        for name, holder in holders.items():
            if name not in saved:
                self._empty.append(holder)
            elif type(holder) is dict:
                self._dicts.append(holder)
                copies.append(saved[name])
            else:
                self.others[name] = holder
        self._lengths = list(map(len, copies))
        self._contents = list(_keys_and_values(copies))

    def is_unchanged(self) -> bool:
        if any(self._empty) or list(map(len, self._dicts)) != self._lengths:
            return False
        return all(map(is_, _keys_and_values(self._dicts), self._contents))


def _keys_and_values(dicts: list[dict[Any, Any]]) -> Iterator[Any]:
    return chain.from_iterable(chain(dicts, map(dict.values, dicts)))


def _builtin_of(container: Any) -> Any:
    """Return the built-in class whose methods read a container. A subclass's methods may load or compute its items."""
    kind = type(container)
    if kind in _TABLES:
        return kind
    return next(base for base in (OrderedDict, dict, list, tuple, set, deque) if issubclass(kind, base))


def _describe(key: Any) -> str:
    if type(key) is tuple:
        return f"({', '.join(map(_describe, key))})"
    if type(key) is int and key >> 32 > 0:  # an `id`, which another process does not share
        return "id"
    return repr(key) if type(key) in _SCALARS else type(key).__name__


def contents_of(holder: Any) -> Any:
    """Return a shallow copy of a holder's contents, as a dict or a list."""
    if type(holder) is dict:
        return holder.copy()
    if isinstance(holder, dict):
        return dict(_builtin_of(holder).items(holder))
    if type(holder) is Variable:
        owner, name = holder
        if not isinstance(owner, dict | type):
            return [getattr(owner, name)] if hasattr(owner, name) else []
        namespace = vars(owner) if isinstance(owner, type) else owner
        return [namespace[name]] if name in namespace else []
    if isinstance(holder, CellType):
        return [] if holder == CellType() else [holder.cell_contents]
    if isinstance(holder, GENERATORS):
        return [_GeneratorState(holder)]
    return list(_builtin_of(holder).__iter__(holder))


def fill(holder: Any, contents: Any) -> None:
    """Give a holder these contents; the inverse of `contents_of`."""
    if isinstance(holder, dict | set | list | deque):
        base = _builtin_of(holder)
        base.clear(holder)
        if isinstance(holder, dict):
            for key, value in contents.items():
                base.__setitem__(holder, key, value)
        elif isinstance(holder, set):
            base.update(holder, contents)
        else:
            base.extend(holder, contents)
    elif contents and isinstance(holder, CellType):
        holder.cell_contents = contents[0]
    elif contents and isinstance(holder, GENERATORS):
        contents[0].restore()
    elif contents and isinstance(holder.owner, dict):
        holder.owner[holder.name] = contents[0]
    elif contents:
        setattr(holder.owner, holder.name, contents[0])
    elif type(holder) is Variable and isinstance(holder.owner, dict):
        holder.owner.pop(holder.name, None)
    elif type(holder) is Variable and contents_of(holder):
        delattr(holder.owner, holder.name)


def _identical(one: Any, other: Any) -> bool:
    if len(one) != len(other) or type(one) is not type(other):
        return False
    return all(map(is_, one, other)) and (type(one) is list or all(map(is_, one.values(), other.values())))


def _equal(one: Any, other: Any, *, by_name: bool = False) -> bool:
    """Whether two values are the same for a forward; `by_name` leaves containers to be compared under their names."""
    if one is other or type(one) is not type(other):
        return one is other
    if isinstance(one, tuple):
        return len(one) == len(other) and all(map(_equal, one, other))
    if isinstance(one, _GeneratorState):
        return bool(one.text == other.text)
    if type(one) in _SCALARS or isinstance(one, np.number | np.bool):
        return bool(one == other)
    return by_name and isinstance(one, dict | list | set | deque)


class _GeneratorState:
    """The state of a random generator of torch, NumPy or `random`; states are compared by their `text`."""

    def __init__(self, generator: Any) -> None:
        state: Any
        self.restore: Callable[[], object]
        if isinstance(generator, np.random.Generator):
            state = generator.bit_generator.state
            self.restore = partial(setattr, generator.bit_generator, "state", state)
        elif isinstance(generator, random.SystemRandom):
            state = None
            self.restore = lambda: None
        elif isinstance(generator, random.Random):
            state = generator.getstate()
            self.restore = partial(generator.setstate, state)
        else:
            state = generator.get_state()
            self.restore = partial(generator.set_state, state)
        self.text = repr(state.tolist() if isinstance(state, Tensor) else state)
