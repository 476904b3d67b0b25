"""Find the functions, methods and attributes of libraries' objects that a model's forward names.

`Reachable` looks at all of the program's own data, but not into libraries: a Lightning module refers to its trainer,
which refers to everything. This search opens only what the bytecode names, like `self.trainer.global_step` or `F.gelu`.
"""

import dis
import sys
from collections import deque
from collections.abc import Callable, Collection, Iterable
from functools import cache, cached_property, partial
from itertools import pairwise
from types import CodeType, FunctionType, MemberDescriptorType, ModuleType
from typing import Any

from torch import Tensor, nn
from torch.autograd import Function

from pipeline.core.patching import NonMethod
from pipeline.core.program_code import is_users_file
from pipeline.models.nested import SCALARS
from pipeline.models.python_state import Variable, contents_of, is_ours, names_in

MAX_ELEMENTS = 64  # longest list or dict whose elements are opened

Names = frozenset[str]
_NO_NAMES = Names()


class CodeSearch:
    """The variables that the forwards of a model's modules, and these further functions, may read.

    Args:
        covered: the ids of the objects' dicts that are watched as a whole already.

    Attributes:
        code: name -> a global or a class's attribute that holds a function, a class or plain values; or the
            container of such values.
        data: name -> an attribute of an object.
    """

    def __init__(self, model: nn.Module, functions: Iterable[FunctionType], covered: Collection[int]) -> None:
        self.code: dict[str, Any] = {}
        self.data: dict[str, Variable] = {}
        self._covered = covered
        self._variables: set[tuple[int, str]] = set()
        self._followed: dict[tuple[Any, ...], Names] = {}
        self._pending = deque[Callable[[], None]]()
        for path, module in model.named_modules():
            self._read(path, module, "forward", _NO_NAMES)
            self._read(path, module, "__call__", _NO_NAMES)
        for function in functions:
            self._run(function)
        self._complete()

    def _complete(self) -> None:
        while self._pending:
            self._pending.popleft()()

    def _is_new(self, key: tuple[Any, ...], names: Names) -> bool:
        """Whether `key` is seen for the first time, or with new names."""
        before = self._followed.get(key)
        self._followed[key] = names | (before or _NO_NAMES)
        return self._followed[key] != before

    def _add(self, table: dict[str, Variable], name: str, variable: Variable) -> None:
        if variable.identity not in self._variables:
            self._variables.add(variable.identity)
            while name in table:
                name += " "
            table[name] = variable

    def _run(self, function: Any, path: str = "", owner: Any = None, names: Names = _NO_NAMES) -> None:
        """Follow a function. If it is a method, `owner` is its object; `names` may be read from its result."""
        if type(function) is not FunctionType or not self._is_new((id(function), id(owner)), names):
            return
        code = function.__code__
        self._run(vars(function).get("__wrapped__"), path, owner, names)
        module = str(function.__globals__.get("__name__"))
        is_users = is_users_file(code.co_filename)
        is_of_torch = module.startswith("torch.") and not module.startswith(("torch.nn.modules.", "torch.optim."))
        if is_of_torch or is_infrastructure(module):
            return
        names |= Names(names_in(code))
        if owner is not None:
            for attribute in _attributes_of_self(code):
                self._pending.append(partial(self._read, path, owner, attribute, names))
        self._pending.append(partial(self._read_globals, function.__globals__, Names(names_in(code)), is_users))
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            for value in contents_of(cell):
                self._run(value, path, owner)
                if is_users:
                    self._pending.append(partial(self._open, name, value, names))

    def _read_globals(self, namespace: dict[str, Any], names: Names, is_users: bool) -> None:
        if not self._is_new((id(namespace), names), names):
            return
        for name in sorted(names & namespace.keys()):
            value = namespace[name]
            if issubclass(type(value), ModuleType):
                file = vars(value).get("__file__")
                if not is_infrastructure(vars(value).get("__name__", "")):
                    self._read_globals(vars(value), names, bool(file) and is_users_file(file))
                continue
            self._read_global(namespace, name, names, is_users)

    def _read_global(self, namespace: dict[str, Any], name: str, names: Names, is_users: bool) -> None:
        value = namespace[name]
        full_name = f"{namespace.get('__name__')}:{name}"
        is_of_torch = full_name.startswith(("torch.", "torch:"))  # `Modes` handles torch's switches
        is_setting = not is_of_torch and not name.startswith("__") and is_plain_data(value, MAX_ELEMENTS)
        if (callable(value) or is_setting) and not is_users:  # `Reachable` has all globals of the program
            self._add(self.code, full_name, Variable(namespace, name))
        if is_setting and type(value) in (dict, list) and value and id(value) not in self._covered:
            self.code[f"{full_name} contents"] = value
        self._run(value)
        if issubclass(type(value), type):
            if issubclass(value, Function):
                names |= {"forward", "setup_context", "backward"}
            for method in sorted(names):
                self._read_method(name, value, None, method, _NO_NAMES)
        elif is_users:
            self._open(name, value, names)

    def _open(self, path: str, value: Any, names: Names) -> None:
        """Follow each of these names that is an attribute of a value, or of its elements."""
        kind = type(value)
        if kind in SCALARS or issubclass(kind, type | FunctionType) or not self._is_new((id(value),), names):
            return
        elements: list[Any] = []
        if kind in (list, tuple, dict) and len(value) <= MAX_ELEMENTS:
            elements = list(value.values() if kind is dict else value)
        elif issubclass(kind, nn.ModuleList | nn.ModuleDict | nn.Sequential):
            elements = list(value._modules.values())
        elif issubclass(kind, Tensor):
            for name in sorted(names & vars(value).keys()):
                if type(vars(value)[name]) in SCALARS:
                    self._add(self.data, f"{path}.{name}", Variable(vars(value), name))
        elif kind.__name__ == "SimpleNamespace" or not is_infrastructure(str(kind.__module__)):
            for name in sorted(names):
                self._pending.append(partial(self._read, path, value, name, names))
        for index, element in enumerate(elements):
            self._pending.append(partial(self._open, f"{path}[{index}]", element, names))

    def _read(self, path: str, owner: Any, name: str, names: Names) -> None:
        """Follow `owner.name`, from which these further names may be read."""
        if not self._is_new((id(owner), name), names):
            return
        kind = type(owner)
        self._read_method(path, kind, owner, name, names)
        full_name = f"{path}.{name}".lstrip(".")
        attributes = vars(owner) if kind.__dictoffset__ else {}
        if issubclass(kind, nn.Module):
            tables = (owner._modules, owner._parameters, owner._buffers, attributes)
            attributes = {key: value for table in tables for key, value in table.items() if key == name}
        elif name in attributes and id(attributes) not in self._covered:
            self._add(self.data, full_name, Variable(attributes, name))
        if name in attributes:
            self._open(full_name, attributes[name], names)
        elif _is_slot(kind, name):
            self._add(self.data, full_name, Variable(owner, name))
            self._open(full_name, getattr(owner, name, None), names)

    def _read_method(self, path: str, kind: type, owner: Any, name: str, names: Names) -> None:
        for base in kind.__mro__:  # every base, since a method may call `super()`
            member = vars(base).get(name)
            function = function_of(member)
            if function is None or base in (nn.Module, Tensor) or is_infrastructure(str(base.__module__)):
                continue
            for place in (kind, base):
                self._add(self.code, f"{place.__module__}:{place.__name__}.{name}", Variable(place, name))
            is_property = isinstance(member, property | cached_property)
            self._run(function, path, owner, names if is_property else _NO_NAMES)


def is_plain_data(value: Any, max_items: int, depth: int = 4) -> bool:
    """Whether a value is a number, a string or None, or built-in containers of those."""
    if type(value) in SCALARS:
        return True
    if type(value) not in (tuple, list, dict, set, frozenset) or len(value) > max_items or not depth:
        return False
    elements = [*value, *value.values()] if type(value) is dict else value
    return all(is_plain_data(element, max_items, depth - 1) for element in elements)


def without_our_wrappers(value: Any) -> Any:
    """Return the function that heturun or torch.compile has wrapped, and any other value as it is."""
    while type(value) in (FunctionType, partial, NonMethod) and "__wrapped__" in vars(value):
        function = value if type(value) is FunctionType else value.func
        home = getattr(function, "__globals__", {}).get("__name__")
        if not is_ours(home) and home != "torch._dynamo.eval_frame":
            break
        value = vars(value)["__wrapped__"]
    return value


def function_of(member: Any) -> FunctionType | None:
    """Return the Python function of a class's method, static method, class method or property."""
    for kind, attribute in ((property, "fget"), (cached_property, "func"), (staticmethod | classmethod, "__func__")):
        if issubclass(type(member), kind):
            member = getattr(member, attribute)
    return member if type(member) is FunctionType else None


def _is_slot(kind: type, name: str) -> bool:
    members = (vars(base).get(name) for base in kind.__mro__ if "__slots__" in vars(base))
    return any(type(member) is MemberDescriptorType for member in members)


def is_infrastructure(module: str) -> bool:
    """Whether a module is Python's or ours."""
    return is_ours(module) or (module != "__main__" and module.partition(".")[0] in sys.stdlib_module_names)


@cache
def _attributes_of_self(code: CodeType) -> tuple[str, ...]:
    """Return the attributes that a method and its inner functions read from `self`."""
    attributes = []
    for load, following in pairwise(dis.get_instructions(code)):
        is_fused = load.opname.count("_FAST") == 2  # such as STORE_FAST_LOAD_FAST, which names two variables
        variable = load.argval[-1] if is_fused else load.argval
        if variable == "self" and following.opname == "LOAD_ATTR":
            attributes.append(following.argval)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            attributes += _attributes_of_self(constant)
    return tuple(dict.fromkeys(attributes))
