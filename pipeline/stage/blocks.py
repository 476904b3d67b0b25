"""The options of a stage, and what they change in its blocks before training begins."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
from torch import nn

from pipeline.stage.batchnorm import DeferredBatchNorm, defer_batch_norm

MOST_VARIANTS = 128  # of a compiled block class: blocks of different shapes, times training or not, times batch sizes


@dataclass(frozen=True, kw_only=True)
class StageOptions:
    """How a stage computes.

    amp: autocast dtype, or None for full precision; with float16 the loss is scaled by loss_scale at first, and by
    twice as much after every loss_scale_growth updates without an overflow. recompute: keep only the inputs of
    micro-batches in flight and run their forward again before the backward. deferred_batchnorm: running statistics of
    whole batches. decay_norm_and_bias: whether weight decay touches one-dimensional parameters. max_norm: clip the
    gradient's norm.
    """

    seed: int = 0
    pipeline: int = 0
    amp: torch.dtype | None = None
    loss_scale: float = 65536.0
    loss_scale_growth: int = 2000
    recompute: bool = False
    channels_last: bool = False
    compile: bool = False
    compile_backend: str = "inductor"
    deferred_batchnorm: bool = False
    decay_norm_and_bias: bool = True
    max_norm: float | None = None


@dataclass(frozen=True)
class BlockModule:
    """A built block: its number in the whole model, the prefix of its parameters' names, and `Block.sequential`."""

    index: int
    prefix: str
    module: nn.Module
    sequential: bool = False


def prepared(block: BlockModule, options: StageOptions) -> BlockModule:
    """The block with the norms and the memory format that the options ask for, and with dense gradients."""
    module = defer_batch_norm(block.module) if options.deferred_batchnorm else block.module
    if options.channels_last:
        module = module.to(memory_format=torch.channels_last)
    for part in module.modules():
        if isinstance(part, nn.Embedding | nn.EmbeddingBag):
            part.sparse = False
        if isinstance(part, nn.RNNBase):
            vars(part)["flatten_parameters"] = _leave_in_place
    return replace(block, module=module)


def _leave_in_place() -> None:
    """Replaces an RNN's `flatten_parameters`, by which cuDNN would move its weights out of the stage's buffer."""


def deferred_norms(modules: Sequence[tuple[str, nn.Module]]) -> list[DeferredBatchNorm]:
    return [part for _, module in modules for part in module.modules() if isinstance(part, DeferredBatchNorm)]


def compiler(backend: str) -> Callable[[nn.Module], Callable[..., Any]]:
    """torch.compile for blocks. Each shape gets code of its own: blocks of one class would make each other dynamic.

    Such blocks share one limit of variants, beyond which they would silently not be compiled, so it is raised.
    """
    config: Any = torch._dynamo.config
    config.recompile_limit = max(config.recompile_limit, MOST_VARIANTS)
    return partial(torch.compile, dynamic=False, backend=backend)
