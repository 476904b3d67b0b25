"""MXNet's --monitor N: log the RMS of layer outputs and weights for the first batch and every N-th after it.

The order is: layer outputs as they are computed, weights, running statistics. Each value is ||x|| / sqrt(numel), and
weights are read after the update. Outputs are captured by forward hooks that are registered when a block is built.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from pipeline.models.layered import Block, LayeredModel
from pipeline.zoo.mxnet.params import to_mxnet_names


def root_mean_square(x: Tensor) -> float:
    """Return ||x|| / sqrt(numel).

    >>> root_mean_square(torch.tensor([3.0, -3.0, 3.0, -3.0]))
    3.0
    """
    return float(x.detach().float().norm()) / math.sqrt(max(1, x.numel()))


class Monitor:
    """Writer that logs the RMS values of the model returned by `watched`.

    Args:
        every: the N of --monitor.
        say: prints a line.
    """

    def __init__(self, every: int, *, say: Callable[[str], None]) -> None:
        self._every = every
        self._print = say
        self._blocks: dict[str, tuple[str, nn.Module]] = {}  # name -> prefix, and the module that was built last
        self._outputs: list[tuple[str, float]] = []
        self._batches = 0

    @property
    def _is_due(self) -> bool:
        return self._batches % self._every == 0

    def watched(self, model: LayeredModel) -> LayeredModel:
        blocks = (replace(block, build=partial(self._build, block)) for block in model.blocks)
        return replace(model, blocks=tuple(blocks))

    def _build(self, block: Block) -> nn.Module:
        module = block.build()
        if any(parameter.is_meta for parameter in module.parameters()):  # a meta-device copy, used only for inspection
            return module
        self._blocks[block.name] = (block.prefix, module)
        for path, part in module.named_modules():
            if not any(part.children()):
                part.register_forward_hook(partial(self._record_output, f"{block.prefix}{path}_output"))
        return module

    def _record_output(self, name: str, module: nn.Module, inputs: Any, output: Any) -> None:
        if self._is_due and module.training and isinstance(output, Tensor) and not output.is_meta:
            self._outputs.append((name, root_mean_square(output)))

    def write(self, event: str, values: Mapping[str, Any]) -> None:
        if event != "update":
            return
        if self._is_due:
            for name, value in [*self._outputs, *self._weights()]:
                self._print(f"Batch: {self._batches + 1:7d} {name:30s} {value}\t")
        self._outputs = []
        self._batches += 1

    def _weights(self) -> list[tuple[str, float]]:
        state = {
            f"{prefix}{name}": tensor
            for prefix, module in self._blocks.values()
            for name, tensor in module.state_dict().items()
        }
        named = sorted(to_mxnet_names(state).items(), key=lambda item: item[0].startswith("aux:"))
        with torch.no_grad():
            return [(name.partition(":")[2], root_mean_square(tensor)) for name, tensor in named]

    def close(self) -> None:
        return None
