"""Intercept the calls of a model's units for the duration of one forward, and seed each unit.

The modules stay the user's own. An interception leaves nothing in them between two forwards, or while they compute.

A stage cannot run a copy of the model instead, since closures, hooks and optimisers do not follow a copy.
"""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import cache, partial
from typing import Any

import torch
import torch.utils.checkpoint
from torch import nn

from pipeline.core import patches
from pipeline.core.stateless_rng import draw
from pipeline.models.global_rng import kept_python_and_numpy, seed_python_and_numpy

Handler = Callable[["Unit", Callable[..., Any], Any, Any], Any]  # (unit, function, args, kwargs) -> result
Compute = Callable[["Unit", Callable[[], Any]], Any]  # runs a unit's call, and may act before and after it
_CALL = "_compiled_call_impl"  # torch.nn.Module.__call__ prefers this attribute of an instance
_OWN_CALL = "_intercepted_call"  # the counterpart of `_CALL` for a class with a `__call__` of its own
INTERCEPTED = (_CALL, _OWN_CALL, "forward")  # the attributes that an interception overrides
_ABSENT = object()


class Unit:
    """A submodule that is never split.

    Attributes:
        parts: all of its submodules, and itself.
        call: `module`, or its compiled form.
    """

    def __init__(self, path: str, module: nn.Module, dispatch: Callable[..., Any]) -> None:
        self.path = path
        self.module = module
        self.parts = tuple(module.modules())
        self.call: Callable[..., Any] = module
        self._call = partial(dispatch, self, False)
        self._forward = partial(dispatch, self, True)
        self._own: list[tuple[str, Any, Any]] = []  # (attribute, our override, the module's original value)
        self._class: Any = type(module)
        patches.INTERCEPTED_LAYERS.check(module, _CALL)

    def intercept(self) -> None:
        module = self.module
        attributes = vars(self.module)
        vars(self._forward)["__wrapped__"] = module.forward  # for callers that inspect its signature
        self._class = type(module)
        # transformers' layers checkpoint themselves in a `__call__` of their own.
        has_own_call = self._class.__call__ is not nn.Module.__call__
        overrides = ((_OWN_CALL if has_own_call else _CALL, self._call), ("forward", self._forward))
        self._own = [(name, ours, attributes.get(name, _ABSENT)) for name, ours in overrides]
        attributes.update(overrides)
        if has_own_call:
            object.__setattr__(module, "__class__", _intercepted_class(self._class))

    def restore(self) -> None:
        attributes = vars(self.module)
        for name, ours, original in self._own:
            if attributes.get(name) is ours:  # else the model's code has replaced it meanwhile
                if original is _ABSENT:
                    del attributes[name]
                else:
                    attributes[name] = original
        if self._class.__call__ is not nn.Module.__call__:
            object.__setattr__(self.module, "__class__", self._class)


@cache
def _intercepted_class(kind: type) -> Any:
    def call(self: nn.Module, *args: Any, **kwargs: Any) -> Any:
        return vars(self).get(_OWN_CALL, self)(*args, **kwargs)

    members = {"__slots__": (), "__module__": kind.__module__, "__qualname__": kind.__qualname__, "__call__": call}
    return type(kind)(kind.__name__, (kind,), members)


class Interceptor:
    """The units of one module tree. A unit that another unit calls is part of its caller, and is not handled."""

    def __init__(self, model: nn.Module, paths: Sequence[str]) -> None:
        self.units = {path: Unit(path, model.get_submodule(path), self._dispatch) for path in paths}
        self._handler: Handler | None = None
        self._intercepted: set[Unit] = set()

    @contextmanager
    def handling(self, handler: Handler) -> Iterator[None]:
        """Hand every call of a unit, and of its `forward`, to `handler`."""
        self._handler = handler
        self._intercepted = set(self.units.values())
        for unit in self.units.values():
            unit.intercept()
        try:
            yield
        finally:
            for unit in reversed(self.units.values()):
                unit.restore()
            self._handler = None
            self._intercepted = set()

    def _dispatch(self, unit: Unit, directly: bool, /, *args: Any, **kwargs: Any) -> Any:
        if unit not in self._intercepted:  # the model's code has kept `forward`, as torch.utils.checkpoint does
            return (vars(unit._forward)["__wrapped__"] if directly else unit.module)(*args, **kwargs)
        with self.suspended(unit) as handler:
            function = unit.module.forward if directly else unit.call
            return function(*args, **kwargs) if handler is None else handler(unit, function, args, kwargs)

    @contextmanager
    def suspended(self, unit: Unit) -> Iterator[Handler | None]:
        """Let a unit, and whatever it calls, compute without interception; yield the handler that was active."""
        if unit not in self._intercepted:
            yield None
            return
        handler = self._handler
        self._handler = None
        self._intercepted.remove(unit)
        unit.restore()
        try:
            yield handler
        finally:
            unit.intercept()
            self._intercepted.add(unit)
            self._handler = handler


class UnitSeeds:
    """Seeds the units of one forward, so that their random numbers do not depend on the stages.

    A unit is seeded at its first call, by the number of units that were called before it.

    What the code outside the units draws with torch is replayed from the tape, but every stage draws again from NumPy
    and `random`. These are therefore seeded before and after each call, whether this stage computes it or not.

    Args:
        reseed: seeds torch's generators for that number.
        host_seed: the forward's seed for NumPy and `random`; None leaves them alone.

    Attributes:
        in_checkpoints: (unit, the seed before it) -> its number, for calls inside torch.utils.checkpoint. A checkpoint
            restores the generators only at its own start, so `repeat` must seed them again.
    """

    def __init__(self, reseed: Callable[[int], object] = lambda number: None, host_seed: int | None = None) -> None:
        self._reseed = reseed
        self._host_seed = host_seed
        self._host_parts = 0
        self._called: set[Unit] = set()
        self.in_checkpoints: dict[tuple[Unit, int], int] = {}

    @contextmanager
    def forward(self) -> Iterator[None]:
        """Context of the forward, after which the program finds NumPy and `random` as it has left them."""
        with nullcontext() if self._host_seed is None else kept_python_and_numpy():
            self.seed_next_part()
            yield

    def seed_next_part(self) -> None:
        """Seed NumPy and `random` for a unit's call, or for the code that follows one."""
        if self._host_seed is not None:
            seed_python_and_numpy(draw(self._host_seed, self._host_parts))
            self._host_parts += 1

    def enter(self, unit: Unit, *, computes: bool = True) -> None:
        """Count a call, and seed it unless it is replayed."""
        self.seed_next_part()
        number = len(self._called)
        self._called.add(unit)
        if computes and 0 < number < len(self._called):
            if checkpoint_region() is not None:
                self.in_checkpoints[unit, torch.initial_seed()] = number
            self._reseed(number)

    def repeat(self, unit: Unit, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """The `Handler` of a backward, which may run units again."""
        number = self.in_checkpoints.get((unit, torch.initial_seed()))
        if number is not None:
            self._reseed(number)
        return function(*args, **kwargs)


def checkpoint_region() -> Any:
    """Return the frame of the outermost torch.utils.checkpoint call in progress, or None."""
    frame: Any = sys._getframe()
    region = None
    file = torch.utils.checkpoint.__file__
    while frame is not None:
        if frame.f_code.co_filename == file and frame.f_code.co_name != "checkpoint_sequential":
            region = frame
        frame = frame.f_back
    return region
