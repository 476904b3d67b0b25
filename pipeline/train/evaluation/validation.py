"""Run a validation: forward passes only, on the executor that also trains."""

from collections.abc import Callable, Iterator

import torch

from pipeline.loading.loader import Feed, InputSupply
from pipeline.schedules.orders import Program
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import forward_only
from pipeline.stage.executor import Executor
from pipeline.stage.protocols import Hooks
from pipeline.transport.protocol import Transport

PART_BATCHES = 16  # batches per worker between two chances to abandon a validation; the pipeline drains at each


def validation_hooks(inputs: Feed | None, targets: Feed | None, *, device: torch.device) -> Hooks:
    """Return hooks that supply `inputs` and `targets`, each None on a stage that does not need them."""
    hooks = Hooks()
    if inputs is not None:
        hooks.inputs = InputSupply(inputs)
    if targets is not None:
        supply = InputSupply(targets)

        def targets_on_device(number: int) -> tuple[tuple[torch.Tensor, ...], None]:
            tensors = tuple(tensor.to(device, non_blocking=True) for tensor in supply(number))
            return tensors, None

        hooks.targets = targets_on_device
    return hooks


def run_validation(executor: Executor, transport: Transport, program: Program, hooks: Hooks) -> dict[str, float]:
    """Run `program` with `hooks` in place of the training hooks; return the criterion's sums on the last stage."""
    training_hooks = executor.hooks
    executor.hooks = hooks
    with transport.unlimited():
        sums = executor.evaluate(program)
        transport.flush()
    executor.hooks = training_hooks
    return sums


def run_interruptible_validation(
    executor: Executor,
    transport: Transport,
    spec: PipelineSpec,
    hooks: Hooks,
    *,
    batches: int,
    give_up: Callable[[], bool],
) -> dict[str, float] | None:
    """Like `run_validation` over `batches` batches, but return None as soon as `give_up()`, which all stages call."""
    part_size = PART_BATCHES * spec.workers
    complete = True

    def parts() -> Iterator[Program]:
        nonlocal complete
        for first in range(0, batches, part_size):
            if first and give_up():
                complete = False
                return
            end = min(first + part_size, batches)
            yield forward_only(spec, executor.position, range(first, end))
            transport.flush()

    training_hooks = executor.hooks
    executor.hooks = hooks
    with transport.unlimited():
        sums = executor.evaluate_parts(parts())
    executor.hooks = training_hooks
    return sums if complete else None
