"""A stage's compute options, and the changes that they make to its blocks before training."""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from pipeline.core import patches
from pipeline.models.quantised import prepare_for_training
from pipeline.stage.batchnorm import DeferredBatchNorm, defer_batch_norm, stop_deferring
from pipeline.transport.device_wait import DEFAULT_WAITER, DeviceWaiter


@dataclass(frozen=True, kw_only=True)
class GraphOptions:
    """What a stage needs in order to replay its passes as CUDA graphs.

    Attributes:
        microbatches: per batch; a short last batch runs that many eagerly.
        is_automatic: whether heturun has chosen graphs, and so must decline those that may be slower.
        is_code_known: whether the passes run none of the user's code, and so need no checks after their capture.
        settle_transfers: waits, with a deadline, for the transfers that the GPU has been given.
    """

    microbatches: int = 1
    is_automatic: bool = False
    is_code_known: bool = False
    waiter: DeviceWaiter = DEFAULT_WAITER
    settle_transfers: Callable[[], None] = lambda: None


@dataclass(frozen=True, kw_only=True)
class StageOptions:
    """How a stage computes.

    Attributes:
        name: what the log calls the stage.
        amp: the autocast dtype, or None for full precision.
        loss_scale: the initial loss scale under float16; it doubles after `loss_scale_growth` updates without overflow.
        recompute: store only the inputs of layers, and repeat each layer's forward in its backward.
        auto_compile: run compiled what a trial has tested, until it fails (`auto_compile.py`).
        deferred_batchnorm: compute running statistics over whole batches.
        decay_norm_and_bias: whether weight decay applies to one-dimensional parameters.
        max_norm: the gradient norm to clip to.
        predicts_weights: whether the stage's program asks for predicted weights (`weight_prediction.py`).
        trial_obstacle: why the schedule or the synchroniser rules out a trial step for weight prediction, if so.
        batch_share: this pipeline's batch size over the mean, if the loss is normalised by the mean batch's counts.
        graphs: None if all passes run eagerly.
    """

    name: str = "the stage"
    seed: int = 0
    pipeline: int = 0
    amp: torch.dtype | None = None
    loss_scale: float = 65536.0
    loss_scale_growth: int = 2000
    recompute: bool = False
    channels_last: bool = False
    compile: bool = False
    auto_compile: bool = False
    compile_backend: str | Callable[..., Any] = "inductor"
    deferred_batchnorm: bool = False
    decay_norm_and_bias: bool = True
    max_norm: float | None = None
    predicts_weights: bool = False
    trial_obstacle: str | None = None
    batch_share: float = 1.0
    graphs: GraphOptions | None = None


@dataclass(frozen=True)
class BlockModule:
    """A built block: its index in the whole model, the prefix of its parameters' names, and `Block.sequential`."""

    index: int
    prefix: str
    module: nn.Module
    sequential: bool = False


def prepare(module: nn.Module, options: StageOptions, undo: ExitStack) -> None:
    """Give a block the configured norm layers and memory format, and dense gradients; `undo` reverts its modules."""
    prepare_for_training(module)
    if options.deferred_batchnorm:
        defer_batch_norm(module)
    if options.channels_last:
        module.to(memory_format=torch.channels_last)
    for part in module.modules():
        if isinstance(part, DeferredBatchNorm):
            undo.callback(stop_deferring, part)
        if isinstance(part, nn.Embedding | nn.EmbeddingBag) and part.sparse:
            part.sparse = False
            undo.callback(setattr, part, "sparse", True)
        if isinstance(part, nn.RNNBase):
            patches.RNN_WEIGHTS.set(part, flatten_parameters=_leave_in_place)
            undo.callback(vars(part).pop, "flatten_parameters", None)


def _leave_in_place() -> None:
    """Do nothing, in place of an RNN's `flatten_parameters`, which would move weights out of the stage's buffer."""


def deferred_norms(modules: Sequence[tuple[str, nn.Module]]) -> list[DeferredBatchNorm]:
    return [part for _, module in modules for part in module.modules() if isinstance(part, DeferredBatchNorm)]
