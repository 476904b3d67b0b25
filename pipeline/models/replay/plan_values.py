"""A `Plan` as JSON values, for another process of the same program, which may be on another host.

    Origin(3, "add", ("/venv/llama.py", 70))   ->   ["origin", 3, "add", "llama", 70]

Files are identified by their module names, since hosts have different paths. Reading imports nothing, and accepts only
classes that merely hold values.
"""

import sys
from collections.abc import Callable, Iterable, Mapping
from types import ModuleType
from typing import Any, override

import torch

from pipeline.models.nested import Encoder, Node, decode
from pipeline.models.replay.plan import Contents, Origin, Plan, Span

_RECORDS: Mapping[str, Callable[..., Any]] = {"Span": Span, "Contents": Contents}


def plan_to_values(plan: Plan) -> Any:
    """Return the plan as JSON values; raises `ValueError` if it holds what another process could not rebuild."""
    return _PlanEncoder().encode(vars(plan))


class _PlanEncoder(Encoder):
    def __init__(self) -> None:
        self._module_names = {file: name for name, file in reversed(_module_files().items())}

    @override
    def sequence(self, tag: str, values: Iterable[Any]) -> Node:
        return super().sequence(tag, sorted(values) if tag == "set" else values)  # equal plans have equal texts

    @override
    def tensor(self, tensor: torch.Tensor) -> Node:
        return self.unknown(tensor)

    @override
    def unknown(self, value: Any) -> Node:
        kind = type(value)
        if kind is Origin and isinstance(value.detail, int):
            return ["origin", value.position, value.event, None, value.detail]
        if kind is Origin and value.detail[0] in self._module_names:
            file, line = value.detail
            return ["origin", value.position, value.event, self._module_names[file], line]
        if kind is Span:
            return ["Span", *value]
        if kind is Contents:
            return ["Contents", self.encode(value.units), self.encode(value.tensors)]
        if isinstance(value, type) and _container_class(value.__module__, value.__qualname__) is value:
            return ["class", value.__module__, value.__qualname__]
        raise ValueError(f"the trace contains a value that cannot be stored: {value!r:.80}")


def plan_from_values(values: Any) -> Plan:
    """The inverse of `plan_to_values`; raises `KeyError`, `TypeError` or `ValueError` for other values."""
    files = _module_files()

    def on_other(node: Node) -> Any:
        kind, *items = node
        if kind == "class":
            return _container_class(*items)
        if kind == "origin":
            position, event, module, number = items
            detail = number if module is None else (files[module], number)
            return Origin(position, event, detail)
        return _RECORDS[kind](*[decode(item, on_other) for item in items])

    return Plan(**decode(values, on_other))


def _container_class(module: str, name: str) -> type:
    """Return a class of results from torch or transformers; a stage calls it with the values of a tape."""
    kind = _namespace(module).get(name)
    if isinstance(kind, type):
        model_output = _namespace("transformers.utils.generic").get("ModelOutput", ())
        if kind in torch.return_types.all_return_types or issubclass(kind, model_output):
            return kind
    raise ValueError(f"a layer returns a {name}")


def _module_files() -> dict[str, str]:
    files = {name: _namespace(name).get("__file__") for name in list(sys.modules)}
    return {name: file for name, file in files.items() if isinstance(file, str)}


def _namespace(module_name: str) -> Mapping[str, Any]:
    """Return the globals of an imported module, without loading a lazy module."""
    module = sys.modules.get(module_name)
    if not issubclass(type(module), ModuleType):
        return {}
    namespace: Mapping[str, Any] = object.__getattribute__(module, "__dict__")
    return namespace
