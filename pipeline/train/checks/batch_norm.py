"""Warn if --nccl-duplex meets cuDNN's channels-last BatchNorm, which waits for running NCCL kernels."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from pipeline.core.log import get_logger
from pipeline.torch_internals import BatchNormBase

logger = get_logger(__name__)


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
