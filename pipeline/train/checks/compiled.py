"""Compile a rank's blocks at start-up, and test them against eager passes (`stage/compile_trial.py`).

The trial communicates with no other rank: it computes its inputs from the first training samples, through copies of
the earlier stages' blocks. It precedes all transfers and clocks of training, and the other ranks wait for it as for
any start-up work.
"""

from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from math import ceil
from typing import Any

import torch
from torch import Tensor, nn

from pipeline.cluster.world import World
from pipeline.core.progress import reporting_progress
from pipeline.core.startup import startup_phase
from pipeline.errors import UserError
from pipeline.loading.damaged import readable_samples
from pipeline.models.boundary import caller, from_inputs, to_outputs
from pipeline.models.criterion import LossCall
from pipeline.models.global_rng import kept_generators
from pipeline.models.layered import LayeredModel, Tensors
from pipeline.stage.auto_compile import describe_failure
from pipeline.stage.compile_trial import BlockTrial, Mismatch
from pipeline.stage.rng import GENERATOR_LOCK
from pipeline.stage.stage import Stage
from pipeline.train.choices.compile import why_no_trial
from pipeline.train.plan import RunPlan, Task

MAX_COMPILE_S = 1800.0  # the other ranks wait this long for the trial of one block, and then for --timeout


def check_compiled(stage: Stage, plan: RunPlan, task: Task, world: World) -> None:
    """Run the trial if the stage is compiled. Under --auto-compile, a stage that fails it runs eagerly.

    Raises:
        UserError: under --compile, the compiled code gives other results than eager code.
    """
    compiler = stage.auto_compiler
    if compiler is None and not plan.settings.compile:
        return
    if plan.settings.evaluate or why_no_trial(plan, task, world) or plan.ends_after(plan.steps.start):
        return
    samples = plan.batch.sizes[world.pipeline] / plan.batch.microbatches[world.pipeline]
    sizes = {ceil(samples)}
    if compiler is not None:  # micro-batches may differ by one sample; --compile has dynamic code for that
        sizes.add(max(1, int(samples)))

    try:
        with GENERATOR_LOCK, kept_generators(world.device), startup_phase("compiling the stages"):
            for size in sizes:
                try_blocks(stage, task.model, *_microbatch(task, size, stage), timeout_s=world.timeout_s)
    except Mismatch as mismatch:
        if compiler is None:
            raise UserError(f"--compile: {mismatch}; use --no-compile, or another version of torch") from None
        compiler.give_up(str(mismatch))
    except Exception as error:
        reason = describe_failure(error)
        if compiler is not None:  # under --compile, training raises the error again unless it is the trial's own
            compiler.give_up(reason)
    if world.device.type == "cuda":
        torch.cuda.empty_cache()


def _microbatch(task: Task, size: int, stage: Stage) -> tuple[Tensors, Tensors]:
    """Return the inputs and the targets of the first samples, as training would give them to the model."""
    data = task.training_data
    inputs = _stacked(readable_samples(data.inputs, size), stage.device)
    targets = _stacked(readable_samples(data.targets, size), stage.device)
    if task.augmentation is not None:
        keys = [(0, index) for index in range(size)]
        inputs = task.augmentation.inputs(inputs, keys)
        targets = task.augmentation.targets(targets, keys)
    if stage.options.channels_last:
        inputs = tuple(part.to(memory_format=torch.channels_last) if part.dim() == 4 else part for part in inputs)
    return inputs, targets


def _stacked(samples: Sequence[Tensors], device: torch.device) -> Tensors:
    return tuple(torch.stack(column).to(device) for column in zip(*samples, strict=True))


def try_blocks(stage: Stage, model: LayeredModel, inputs: Tensors, targets: Tensors, *, timeout_s: float) -> None:
    """Pass a micro-batch through the model, up to the stage's last block, and test the stage's blocks on the way.

    Raises:
        Mismatch: compiled code gives other results than eager code. Other errors come from the compiler.
    """
    with nullcontext() if stage.auto_compiler is None else stage.auto_compiler.testing():
        _try_blocks(stage, model, inputs, targets, timeout_s)


def _try_blocks(stage: Stage, model: LayeredModel, inputs: Tensors, targets: Tensors, timeout_s: float) -> None:
    trial = partial(BlockTrial, device=stage.device, amp=stage.options.amp)
    held = {block.index: (chunk, block) for chunk in stage.chunks for block in chunk.blocks}
    value = from_inputs(inputs)
    with model.scratch(stage.device) as copies:
        for index, description in enumerate(model.blocks[: max(held) + 1]):
            with reporting_progress(timeout_s, at_most_s=MAX_COMPILE_S):
                copy = next(copies)
                if index not in held:
                    value = _forward(copy, value, stage, sequential=description.sequential)
                    continue
                chunk, block = held[index]
                eager = caller(block.module, sequential=block.sequential)
                compiled = dict(chunk.steps)[index]
                block_trial = trial(description.name, block.module, eager, compiled, trains_inputs=index > 0)
                value = block_trial.run(value, also_without_gradients=chunk.state is not None)

    chunk, _ = held[max(held)]
    if chunk.criterion is None or chunk.loss is None:
        return
    counts = chunk.criterion.count(targets)

    def loss(call: LossCall, outputs: Any) -> Tensor:
        return call(to_outputs(outputs), targets, counts)[0]

    calls = partial(loss, chunk.criterion), partial(loss, chunk.loss)
    with reporting_progress(timeout_s, at_most_s=MAX_COMPILE_S):
        loss_trial = trial("the loss", nn.Module(), *calls, trains_inputs=True)
        loss_trial.run(value, also_without_gradients=chunk.state is not None)


@torch.no_grad()
def _forward(block: nn.Module, value: Any, stage: Stage, *, sequential: bool) -> Any:
    """Run a copy of another stage's block, with this stage's precision and memory format."""
    amp = stage.options.amp
    if stage.options.channels_last:
        block.to(memory_format=torch.channels_last)
    with torch.autocast(stage.device.type, dtype=amp, enabled=amp is not None):
        return caller(block, sequential=sequential)(value)
