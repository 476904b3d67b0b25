"""The shell: a copy of the module tree in which only one stage's state is real, and unit calls are intercepted."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from functools import cache
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from pipeline.models.replay.plan import Plan
from pipeline.models.replay.units import Memo, copy_modules, named_state, own_state


class Unit(NamedTuple):
    """A unit in a shell.

    Attributes:
        module: what computes it; its weights are placeholders unless `held`.
        call: `module`, or its compiled form.
        parts: all of its submodules, and itself.
    """

    path: str
    module: nn.Module
    call: Callable[..., Any]
    parts: tuple[nn.Module, ...]
    held: bool


# Handles (unit, function, args, kwargs) while a forward runs. None inside a unit, and when a backward recomputes one.
INTERCEPTOR: ContextVar[Callable[[Unit, Callable[..., Any], Any, Any], Any] | None] = ContextVar("replay", default=None)


class Shell:
    """The model as one stage sees it.

    Args:
        template: the model; it is not changed.
        units: path -> module, of the units held here. They are used as they are, so weights may be swapped in them.
        holders: full name -> the module that holds it now, for the other parameters and buffers held here.
        wrap: compiles a unit.

    Attributes:
        model: the root module, which the loss function is given.
        placeholders: id -> full name, of the state that is held elsewhere.
    """

    def __init__(
        self,
        template: nn.Module,
        plan: Plan,
        units: Mapping[str, nn.Module],
        holders: Mapping[str, nn.Module],
        *,
        device: torch.device,
        wrap: Callable[[nn.Module], Callable[..., Any]] | None = None,
    ) -> None:
        self.device = device
        self._scalars: dict[tuple[torch.dtype, bool], Tensor] = {}
        self._state = {id(tensor): name for name, tensor in named_state(template)}
        self._buffers = {id(buffer) for buffer in template.buffers()}
        self.placeholders: dict[int, str] = {}
        memo: Memo = {}
        for path in plan.units:
            original, held = template.get_submodule(path), path in units
            module = units[path] if held else copy_modules(original, self._stand_in, memo)
            call = wrap(module) if held and wrap is not None else module
            memo[id(original)] = _proxy(Unit(path, module, call, tuple(module.modules()), held))
        self.model = copy_modules(template, self._stand_in, memo)
        self._kept = memo  # so that no id in `placeholders` is reused
        for name, holder in holders.items():
            self._bind(name, holder)
        self._buffer_homes = [
            (part._buffers, name) for part in self.model.modules() for name in own_state(part) if name in part._buffers
        ]

    def placeholder(self, shape: Any, dtype: torch.dtype, *, on_host: bool = False) -> Tensor:
        """Return a tensor of this shape that takes no memory; it is NaN, so that a stray use cannot go unnoticed."""
        if (dtype, on_host) not in self._scalars:
            value = float("nan") if dtype.is_floating_point or dtype.is_complex else 0
            self._scalars[dtype, on_host] = torch.full((), value, dtype=dtype, device="cpu" if on_host else self.device)
        return self._scalars[dtype, on_host].expand(shape)

    def buffer_ids(self) -> set[int]:
        """Return the ids of the persistent buffers, which a forward may have replaced since the last call."""
        return {id(buffers[name]) for buffers, name in self._buffer_homes}

    def _stand_in(self, tensor: Tensor) -> Tensor:
        if id(tensor) not in self._state:
            return tensor.detach().to(self.device if id(tensor) in self._buffers else tensor.device, copy=True)
        made = self.placeholder(tensor.shape, tensor.dtype)
        if isinstance(tensor, nn.Parameter):
            made = nn.Parameter(made, tensor.requires_grad)
        self.placeholders[id(made)] = self._state[id(tensor)]
        return made

    def _bind(self, name: str, holder: nn.Module) -> None:
        """Make the shell look this name up in `holder`, where the engine swaps weight versions."""
        path, _, attribute = name.rpartition(".")
        module = self.model.get_submodule(path)
        kind = "_parameters" if attribute in holder._parameters else "_buffers"
        if id(vars(module)[kind][attribute]) in self.placeholders:
            vars(module)[kind] = _Overlay(vars(holder)[kind], vars(module)[kind])


class _Overlay(ChainMap[str, Any]):
    """Dicts on top of each other; an assignment goes to the one that has the key."""

    def __setitem__(self, key: str, value: Any) -> None:
        next((each for each in self.maps if key in each), self.maps[-1])[key] = value


def _proxy(unit: Unit) -> nn.Module:
    """Return an object that shares all attributes with the unit's module, and hands its calls to `INTERCEPTOR`."""
    proxy: nn.Module = object.__new__(_proxy_class(type(unit.module)))  # type: ignore[arg-type]
    object.__setattr__(proxy, "__dict__", vars(unit.module))
    object.__setattr__(proxy, "_replayed_unit", unit)
    return proxy


@cache
def _proxy_class(kind: type) -> Any:
    def dispatch(unit: Unit, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        interceptor = INTERCEPTOR.get()
        return function(*args, **kwargs) if interceptor is None else interceptor(unit, function, args, kwargs)

    def call(self: Any, *args: Any, **kwargs: Any) -> Any:
        return dispatch(self._replayed_unit, self._replayed_unit.call, args, kwargs)

    def forward(self: Any, *args: Any, **kwargs: Any) -> Any:
        return dispatch(self._replayed_unit, self._replayed_unit.module.forward, args, kwargs)

    forward.__wrapped__ = kind.forward  # type: ignore[attr-defined]  # for callers that inspect its signature
    members = {"__slots__": ("_replayed_unit",), "__module__": kind.__module__, "__call__": call, "forward": forward}
    return type(kind)(kind.__name__, (kind,), members)
