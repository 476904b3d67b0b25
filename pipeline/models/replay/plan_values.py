"""A `Plan` as JSON values, for another process of the same program, which may be on another host.

    {Origin(3, "add", ("/venv/llama.py", 70)): 4}   ->   ["dict", ["tuple", ["origin", 3, "add", "llama", 70], 4]]

Files go by the names of their modules, since hosts have different paths. Reading imports nothing, and accepts only
classes that merely hold values.
"""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Callable, Mapping
from types import ModuleType
from typing import Any

import torch

from pipeline.models.replay.plan import Contents, Origin, Plan, Span

_CONTAINERS: Mapping[str, Callable[[list[Any]], Any]] = {
    "list": list,
    "tuple": tuple,
    "set": set,
    "dict": dict,
    "Span": lambda items: Span(*items),
    "Contents": lambda items: Contents(*items),
}


def plan_to_values(plan: Plan) -> Any:
    """Return the plan as JSON values; raises `ValueError` if it holds what another process could not rebuild."""
    module_names = {file: name for name, file in reversed(_module_files().items())}

    def encode(value: Any) -> Any:
        kind = type(value)
        if kind in (bool, int, str, type(None)):
            return value
        if kind is Origin and isinstance(value.detail, int):
            return ["origin", value.position, value.event, None, value.detail]
        if kind is Origin and value.detail[0] in module_names:
            file, line = value.detail
            return ["origin", value.position, value.event, module_names[file], line]
        if kind in (list, tuple, Span):
            return [kind.__name__, *map(encode, value)]
        if kind is set:
            return ["set", *map(encode, sorted(value))]
        if kind is dict:
            return ["dict", *map(encode, value.items())]
        if kind is Contents:
            return ["Contents", encode(value.units), encode(value.tensors)]
        if isinstance(value, type) and _container_class(value.__module__, value.__qualname__) is value:
            return ["class", value.__module__, value.__qualname__]
        raise ValueError(f"the trace holds {value!r:.80}")

    return encode(vars(plan))


def plan_from_values(values: Any) -> Plan:
    """The inverse of `plan_to_values`; raises `KeyError`, `TypeError` or `ValueError` for other values."""
    files = _module_files()

    def decode(node: Any) -> Any:
        if not isinstance(node, list):
            return node
        kind, *items = node
        if kind == "class":
            return _container_class(*items)
        if kind == "origin":
            position, event, module, number = items
            detail = number if module is None else (files[module], number)
            return Origin(position, event, detail)
        return _CONTAINERS[kind]([decode(item) for item in items])

    return Plan(**decode(values))


def _container_class(module: str, name: str) -> type:
    """Return a dict, or a class of results from torch or transformers; a stage calls it with the values of a tape."""
    kind = _namespace(module).get(name)
    if isinstance(kind, type):
        model_output = _namespace("transformers.utils.generic").get("ModelOutput", ())
        if kind in (dict, OrderedDict, *torch.return_types.all_return_types) or issubclass(kind, model_output):
            return kind
    raise ValueError(f"a layer returns a {name}")


def _module_files() -> dict[str, str]:
    files = {name: _namespace(name).get("__file__") for name in list(sys.modules)}
    return {name: file for name, file in files.items() if isinstance(file, str)}


def _namespace(module_name: str) -> Mapping[str, Any]:
    """Return the globals of an imported module, without loading a lazy one."""
    module = sys.modules.get(module_name)
    if not issubclass(type(module), ModuleType):
        return {}
    namespace: Mapping[str, Any] = object.__getattribute__(module, "__dict__")
    return namespace
