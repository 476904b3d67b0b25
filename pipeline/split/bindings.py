"""The globals and class attributes that a model's forward and backward reach in imported modules.

A stage imports those modules afresh, and so lacks whatever the program has changed in them. Both sides take a digest of
each binding. The program sends the bindings that differ, and the digests must agree afterwards.
"""

import dis
import hashlib
import inspect
import sys
from collections.abc import Collection, Iterator
from contextvars import ContextVar
from enum import Enum
from functools import cache, partial, reduce
from importlib import import_module
from pathlib import PurePath
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple, override

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.modules import module as torch_module

from pipeline.core.patching import NonMethod
from pipeline.core.program_code import is_loose_file
from pipeline.models.nested import SCALARS
from pipeline.models.python_state import Variable, contents_of, is_ours, names_in
from pipeline.models.tensor_access import leaves
from pipeline.split.attributes import GLOBAL_HOOKS
from pipeline.split.code_search import CodeSearch, Names, function_of, is_infrastructure, without_our_wrappers
from pipeline.split.forward import Call
from pipeline.split.link import class_name

DIGEST_DEPTH = 4
CONSTANTS = (bytes, complex, range, slice, Enum, PurePath, np.generic, np.dtype, torch.dtype, torch.device, torch.Size)
MISSING = object()
_IMPLICIT = Names({"__call__", "__getitem__", "__getattr__", "__enter__", "__exit__"})


class Address(NamedTuple):
    """A binding: `name` in a module, or in its class of the qualified name `path`."""

    module: str
    path: str
    name: str

    def owner(self) -> Any:
        module = sys.modules.get(self.module) or import_module(self.module)
        return reduce(getattr, self.path.split("."), module) if self.path else module

    def value(self) -> Any:
        owner = self.owner()
        value = inspect.getattr_static(owner, self.name, MISSING) if self.path else vars(owner).get(self.name, MISSING)
        return without_our_wrappers(value)

    @override
    def __str__(self) -> str:
        return ".".join(filter(None, self))


def is_importable(name: object) -> bool:
    """Whether a stage can import a module. The script, and a module that trains while being imported, are sent."""
    if not isinstance(name, str) or name == "__main__" or name not in sys.modules:
        return False
    namespace = getattr(sys.modules[name], "__dict__", {})
    if getattr(namespace.get("__spec__"), "_initializing", False):
        return False
    if "." in name:
        return is_importable(name.rpartition(".")[0])
    file = namespace.get("__file__")
    return not (file and is_loose_file(file)) or _is_on_path(name)


@cache
def _is_on_path(name: str) -> bool:
    return any(finder.find_spec(name, None) for finder in sys.meta_path if hasattr(finder, "find_spec"))


def has_importable_globals(namespace: dict[str, Any]) -> bool:
    name = namespace.get("__name__")
    return is_importable(name) and vars(sys.modules[str(name)]) is namespace


def is_importable_by_name(value: Any) -> bool:
    """Whether looking up the qualified name of a function or class in its module finds that same object."""
    if not is_importable(value.__module__):
        return False
    found: Any = sys.modules[value.__module__]
    for name in value.__qualname__.split("."):
        found = getattr(found, name, None)
    return found is value


def address_of(variable: Variable) -> Address | None:
    """Return a variable's address on a stage; None if it is sent with its owner, or holds one of heturun's patches."""
    owner, name = variable
    if isinstance(owner, type) and is_importable_by_name(owner):
        address = Address(owner.__module__, owner.__qualname__, name)
    elif type(owner) is dict and has_importable_globals(owner) and not name.startswith("__"):
        address = Address(owner["__name__"], "", name)
    else:
        return None
    value = address.value()
    if value is MISSING or is_infrastructure(address.module) or name in ("_abc_impl", "__dict__"):
        return None
    function = value.__func__ if type(value) is staticmethod else value
    function = function_of(function) or function
    if type(function) is partial or type(function) is NonMethod:
        function = function.func
    home = function.__globals__.get("__name__") if type(function) is FunctionType else type(function).__module__
    return None if is_ours(home) else address


class ForwardSearch(CodeSearch):
    """Follows only what a call of the model and its backward run, but also through hooks and libraries' objects.

    Attributes:
        variables: the globals and the class attributes that this code names.
        names: all names in this code.
        read_globals: the names that this code reads as globals.
    """

    def __init__(self, model: nn.Module, call: Call) -> None:
        self.variables: dict[tuple[int, str], Variable] = {}
        self.names = {"forward", *_IMPLICIT}
        self.read_globals: set[str] = set()
        self._codes: set[CodeType] = set()
        super().__init__(model, (), ())
        tables = [getattr(torch_module, name) for name in GLOBAL_HOOKS]
        for name in vars(torch_module):
            if name.startswith(("_global_forward", "_global_backward", "_global_is_full")):
                self._bind(vars(torch_module), name)
        for module in model.modules():
            tables += [module._forward_pre_hooks, module._forward_hooks]
        for table in tables:
            for hook in table.values():
                self._open("", hook, Names())
        for argument in leaves(call):
            self._open("", argument, Names(self.names))
        self._complete()
        # Methods are also called on arguments and results, which the search cannot see.
        for kind in {Tensor, *(base for module in model.modules() for base in type(module).__mro__)}:
            for name in self.names & vars(kind).keys():
                if function_of(vars(kind)[name]) is not None and name != "__init__":
                    self._bind(kind, name)

    def _bind(self, owner: Any, name: str) -> None:
        self.variables[id(owner), name] = Variable(owner, name)

    @override
    def _run(self, function: Any, path: str = "", owner: Any = None, names: Names = frozenset()) -> None:
        function = without_our_wrappers(function)
        super()._run(function, path, owner, names)
        if type(function) is not FunctionType or is_infrastructure(str(function.__globals__.get("__name__"))):
            return
        code = function.__code__
        if code in self._codes:
            return
        self._codes.add(code)
        self.names.update(names_in(code), code.co_freevars)
        for instruction in _instructions(code):
            name = instruction.argval
            if instruction.opname == "LOAD_CONST" and type(name) is str and name.isidentifier():  # a name for `getattr`
                self.names.add(name)
            elif instruction.opname == "LOAD_GLOBAL":
                self.read_globals.add(name)
            elif instruction.opname == "IMPORT_NAME" and name in sys.modules and not is_infrastructure(name):
                self._pending.append(partial(self._read_globals, vars(sys.modules[name]), Names(names_in(code)), False))

    @override
    def _read_global(self, namespace: dict[str, Any], name: str, names: Names, is_users: bool) -> None:
        is_of_torch = str(namespace.get("__name__")).partition(".")[0] == "torch"
        if not is_of_torch or type(namespace[name]) in (FunctionType, BuiltinFunctionType, partial, NonMethod):
            self._bind(namespace, name)
        super()._read_global(namespace, name, names, not is_of_torch)

    @override
    def _open(self, path: str, value: Any, names: Names) -> None:
        if type(value) is FunctionType:
            self._run(value)
        elif type(value) is MethodType:
            self._run(value.__func__, path, value.__self__)
            if isinstance(value.__self__, type):  # the `apply` of an autograd.Function
                self._open(path, value.__self__, names)
        elif type(value) in (partial, NonMethod):
            for part in (value.func, *value.args, *value.keywords.values()):
                self._open(path, part, names)
        elif issubclass(type(value), type):
            for name in sorted(names | {"forward", "setup_context", "backward"}):
                self._read_method(path, value, None, name, Names())
        else:
            super()._open(path, value, names | _IMPLICIT | {"forward"})

    @override
    def _read_method(self, path: str, kind: type, owner: Any, name: str, names: Names) -> None:
        super()._read_method(path, kind, owner, name, names)
        for base in kind.__mro__:
            if name not in vars(base) or base is nn.Module:
                continue
            member = vars(base)[name]
            if function_of(member) is not None:
                self._bind(base, name)
            elif not name.startswith("__") and not hasattr(type(member), "__get__"):
                self._bind(base, name)
                if type(member) is dict:  # a registry of functions
                    self._pending.append(partial(self._open, path, member, Names()))


def _instructions(code: CodeType) -> Iterator[dis.Instruction]:
    yield from dis.get_instructions(code)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _instructions(constant)


def digest(value: Any, names: Collection[str], salt: str = "") -> str:
    """Return a value's class, a space, and a hash of its code and contents.

    Args:
        names: the attributes of objects that count.
        salt: stands for the values of tensors, which a stage gets later. Two salts thus make any tensors differ.
    """

    def text(value: Any, depth: int) -> str:
        value = without_our_wrappers(value)
        kind = type(value)
        if kind in SCALARS or issubclass(kind, CONSTANTS):
            return repr(value)
        if issubclass(kind, type):
            return class_name(value)
        if issubclass(kind, ModuleType | BuiltinFunctionType):
            return str(value.__name__)
        if issubclass(kind, Tensor):
            return salt
        if kind is np.ndarray and value.dtype != object:
            return hashlib.sha256(value.tobytes()).hexdigest()
        if kind is CodeType:
            lines = list(value.co_lines())  # the plan identifies a tensor by the line that creates it
            return repr([value.co_code, value.co_names, lines, [text(constant, 2) for constant in value.co_consts]])
        parts = [text(part, depth - 1) for part in _parts(value, names)] if depth else []
        return f"{kind.__name__}({','.join(sorted(parts) if issubclass(kind, set | frozenset) else parts)})"

    hashed = hashlib.sha256(text(value, DIGEST_DEPTH).encode(errors="backslashreplace"))
    return f"{class_name(type(value))} {hashed.hexdigest()}"


def _parts(value: Any, names: Collection[str]) -> list[Any]:
    kind = type(value)
    if kind is FunctionType:
        cells = [content for cell in value.__closure__ or () for content in contents_of(cell)]
        return [value.__code__, value.__defaults__, value.__kwdefaults__, *cells]
    if function_of(value) is not None:
        return [function_of(value)]
    if kind is MethodType:
        return [value.__func__, value.__self__]
    if kind in (partial, NonMethod):
        return [value.func, value.args, value.keywords]
    if kind is ContextVar:
        return [value.get(None)]
    if issubclass(kind, dict):
        return [part for item in dict.items(value) for part in item]
    if issubclass(kind, list | tuple | set | frozenset):
        return list(value)
    is_namespace = kind.__name__ in ("Namespace", "SimpleNamespace", "_local")
    if is_namespace or (kind.__dictoffset__ and not is_infrastructure(str(kind.__module__))):
        attributes = vars(value)
        return [part for name in sorted(attributes, key=str) if name in names for part in (name, attributes[name])]
    return []
