"""Warnings about BatchNorm: few samples in a share, and cuDNN's kernel under --nccl-duplex."""

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from pipeline.core.io.formatting import plural
from pipeline.core.log import get_logger
from pipeline.models.min_batch_size import has_batch_norm
from pipeline.stage.rng import GENERATOR_LOCK
from pipeline.torch_internals import BatchNormBase
from pipeline.train.plan import RunPlan, Task

logger = get_logger(__name__)

FEW_SAMPLES = 8  # below this, BatchNorm's statistics are too noisy to train well


def small_batch_norm_warning(plan: RunPlan, task: Task) -> str:
    """Return a warning if typed shares leave BatchNorm few samples."""
    asked = plan.decisions.asked
    sizes = tuple(plan.batch.sizes)
    if task.emulated_timing or sizes != asked.batch_sizes or len(set(sizes)) == 1:  # a relaunch has shares of its own
        return ""
    pass_sizes = [max(1, size // count) for size, count in zip(sizes, plan.batch.microbatches, strict=True)]
    fewest = min(pass_sizes)
    is_due_to_share = min(sizes) < FEW_SAMPLES or fewest < max(pass_sizes)
    if fewest >= FEW_SAMPLES or not is_due_to_share:
        return ""
    with GENERATOR_LOCK:
        if not has_batch_norm(task.model):
            return ""
    pipeline = pass_sizes.index(fewest)
    return (
        f"warning: under {asked.shares_option}, BatchNorm on pipeline {pipeline}, unless it is frozen, normalises over "
        f"only {plural(fewest, 'sample')}, which can cost accuracy; assign that pipeline {FEW_SAMPLES} or more samples "
        "per micro-batch, or exclude it"
    )


def warn_of_cudnn_batch_norm(blocks: Iterable[nn.Module], who: str) -> None:
    """Add hooks that warn once if a BatchNorm uses cuDNN's channels-last kernel in its first training forward.

    Only a forward reveals which kernel torch chooses.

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
                f"warning: {who} uses cuDNN's channels-last BatchNorm, which can deadlock with the receives that "
                "--nccl-duplex posts early; remove that option, or train in bfloat16"
            )
            while handles:
                handles.popitem()[1].remove()

    for block in blocks:
        for layer in block.modules():
            if isinstance(layer, BatchNormBase) and layer not in handles:
                handles[layer] = layer.register_forward_hook(after_forward)
