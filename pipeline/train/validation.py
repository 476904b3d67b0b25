"""Run a validation: forward passes only, on the executor that also trains."""

from __future__ import annotations

import torch

from pipeline.data.loader import InputSupply, MicrobatchFeed
from pipeline.schedules.orders import Program
from pipeline.stage.executor import Executor, Hooks
from pipeline.transport.protocol import Transport


def validation_hooks(inputs: MicrobatchFeed | None, targets: MicrobatchFeed | None, *, device: torch.device) -> Hooks:
    """Return hooks that supply `inputs` and `targets`, each None on a stage that does not read them."""
    hooks = Hooks()
    if inputs is not None:
        hooks.inputs = InputSupply(iter(inputs))
    if targets is not None:
        supply = InputSupply(iter(targets))
        hooks.targets = lambda number: (tuple(t.to(device, non_blocking=True) for t in supply(number)), None)
    return hooks


def run_validation(executor: Executor, transport: Transport, program: Program, hooks: Hooks) -> dict[str, float]:
    """Run `program` with `hooks` in place of the training hooks; return the criterion's sums on the last stage."""
    training, executor.hooks = executor.hooks, hooks
    with transport.unlimited():
        sums = executor.evaluate(program)
        transport.flush()
    executor.hooks = training
    return sums
