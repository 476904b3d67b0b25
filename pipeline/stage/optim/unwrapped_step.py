"""Build optimisers without importing torch's compiler.

torch's optimisers import `torch._dynamo` only to opt out of compilation, which costs every process about 1.5 s.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from functools import cache
from typing import Any

import torch
from torch.optim import Optimizer


def build_optimizer(make: Callable[[Any], Optimizer], parameters: Iterable[Any]) -> Optimizer:
    """Return `make(parameters)`, with a `step` that skips torch's step hooks, profiler label and compiler guard."""
    add = inspect.unwrap(Optimizer.add_param_group)
    add.__dict__.setdefault("__dynamo_disable", add)  # torch's mark on a function that is already exempt
    optimizer = make(parameters)
    cls: type = type(optimizer)
    optimizer.__class__ = _with_unwrapped_step(cls)
    return optimizer


@cache
def _with_unwrapped_step(cls: type[Optimizer]) -> type[Optimizer]:
    """Return a subclass with the bare `step`, so that the program's other optimisers keep their hooks."""
    step: Any = torch.no_grad()(inspect.unwrap(cls.step))
    step.hooked = True  # or `load_state_dict` would wrap it again
    return type(cls.__name__, (cls,), {"step": step, "__module__": cls.__module__})
