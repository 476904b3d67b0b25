"""An optimiser that leaves torch's compiler alone.

torch's optimisers import its compiler, to be left alone by it; that takes every process a second and a half, and nobody
compiles them here.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from typing import Any

import torch


def bare_optimizer(
    make: Callable[[Any], torch.optim.Optimizer], parameters: Iterable[Any]
) -> tuple[torch.optim.Optimizer, Callable[[], None]]:
    """An optimiser of these parameters (or groups of them), and its step without hooks and decorators."""
    add = inspect.unwrap(torch.optim.Optimizer.add_param_group)
    add.__dict__.setdefault("__dynamo_disable", add)  # torch's own mark on a function that its compiler leaves alone
    optimizer = make(parameters)
    step = inspect.unwrap(type(optimizer).step)

    @torch.no_grad()
    def move() -> None:
        step(optimizer)

    return optimizer, move
