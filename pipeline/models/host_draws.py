"""Find out whether a forward may draw from the global generators of NumPy or `random`, perhaps only late in a run.

A wrong "yes" costs only the time to seed them.
"""

import random
from collections.abc import Iterable, Iterator
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any, override

import numpy as np
from torch import nn

from pipeline.core.program_code import is_users_file
from pipeline.models.python_state import Reachable, contents_of, globals_in, is_ours, is_users_class, names_in

DRAWING = frozenset({"random", "rvs"})  # SciPy's `rvs` draws from NumPy's global generator


def may_draw_on_host(model: nn.Module, code: Iterable[Any]) -> bool:
    """Whether the user's code in a model or in these callables can reach a global generator of NumPy or `random`."""
    roots = list(code)
    for wrapper in (root for root in tuple(roots) if is_ours(type(root).__module__)):
        if getattr(wrapper, "is_custom", False):  # a Trainer's `compute_loss` may call other methods of its class
            roots += wrapper.own_code().values()
    return _DrawSearch(model, {str(number): root for number, root in enumerate(roots)}).has_found


class _DrawSearch(Reachable):
    """Also follows static methods and the functions of the user's Python modules, and notes the global generators."""

    has_found = False

    @override
    def _visit(self, name: str, value: Any) -> Iterator[tuple[str, Any]]:
        owner = value.__self__ if isinstance(value, MethodType | BuiltinFunctionType) else value
        self.has_found |= id(owner) in map(id, (random, random._inst, np.random, np.random.mtrand._rand))
        if isinstance(value, FunctionType) and is_users_file(value.__code__.co_filename):
            names = set(names_in(value.__code__))
            self.has_found |= any(each.rpartition(".")[2] in DRAWING for each in names)
            variables = [value.__globals__.get(variable) for variable in globals_in(value.__code__)]
            variables += [content for cell in value.__closure__ or () for content in contents_of(cell)]
            yield from ((name, each) for each in _with_attributes(variables, names))
        elif isinstance(value, type) and is_users_class(value):
            members = (member for base in value.__mro__ for member in vars(base).values())
            yield from ((name, each.__func__) for each in members if isinstance(each, staticmethod | classmethod))
        yield from super()._visit(name, value)


def _with_attributes(values: list[Any], names: set[str]) -> list[Any]:
    """Return the values, and these attributes of the user's Python modules among them, as in `utils.mixup`."""
    found = {id(value): value for value in values}
    pending = list(found.values())
    while pending:
        namespace = vars(value) if isinstance(value := pending.pop(), ModuleType) else {}
        if is_users_file(namespace.get("__file__") or "<frozen"):
            new = {id(namespace[name]): namespace[name] for name in names & namespace.keys()}
            pending += [new[key] for key in new.keys() - found.keys()]
            found |= new
    return list(found.values())
