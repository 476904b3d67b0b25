"""Warnings about BatchNorm: micro-batches that leave it few samples, and cuDNN's kernel beside --nccl-duplex."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from pipeline.core.log import get_logger
from pipeline.models.min_batch_size import has_batch_norm
from pipeline.stage.rng import GENERATOR_LOCK
from pipeline.torch_internals import BatchNormBase
from pipeline.train.plan import RunPlan, Task

logger = get_logger(__name__)

FEW_SAMPLES = 8  # below this, BatchNorm's statistics are too noisy to train well


def small_batch_norm_warning(plan: RunPlan, task: Task) -> str:
    """Return a warning if the micro-batches leave BatchNorm few samples, else "". A Trainer has its own."""
    if task.keeps_batches_whole is not None or task.emulated_timing:
        return ""
    batches = zip(plan.batch.sizes, plan.batch.microbatches, strict=True)
    for planned_size, count in batches:
        size = task.own_batch_size or planned_size
        if count == 1 or size // count >= FEW_SAMPLES:
            continue
        with GENERATOR_LOCK:
            if not has_batch_norm(task.model):
                return ""
        return (
            f"warning: a batch of {size} runs as {count} micro-batches, so BatchNorm, unless it is frozen, normalises "
            f"over only {max(1, size // count)} sample(s), which can cost accuracy; give --microbatches "
            f"{max(1, size // FEW_SAMPLES)}, or a larger batch"
        )
    return ""


def warn_of_cudnn_batch_norm(blocks: Iterable[nn.Module], who: str) -> None:
    """Watch the first training forward of each BatchNorm, and warn once. Only then is torch's choice of kernel known.

    Args:
        who: the worker that holds these blocks, such as "stage 1".
    """
    handles: dict[nn.Module, RemovableHandle] = {}

    def after_forward(layer: nn.Module, _inputs: Any, output: Tensor) -> None:
        if torch.compiler.is_compiling() or not torch.is_grad_enabled() or layer not in handles:
            return
        handles.pop(layer).remove()
        is_cudnn = output.grad_fn is not None and "Cudnn" in output.grad_fn.name()
        if is_cudnn and layer.training and not output.is_contiguous():
            logger.warning(
                f"warning: {who} has cuDNN's channels-last BatchNorm, which may wait for ever for the early receives "
                "of --nccl-duplex; leave that option out, or train in bfloat16"
            )
            while handles:
                handles.popitem()[1].remove()

    for block in blocks:
        for layer in block.modules():
            if isinstance(layer, BatchNormBase) and layer not in handles:
                handles[layer] = layer.register_forward_hook(after_forward)
