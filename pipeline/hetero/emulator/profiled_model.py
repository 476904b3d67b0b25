"""The model of --emulate FILE: the blocks of `model.py`, each with the weights and output size of a profiled block.

    (x, loss so far)  ->  block 0  ->  filler, (x, + loss)  ->  block 1  ->  ...  ->  last block  ->  (x, loss)

The filler is zeros that stand for a block's activations, and gets a gradient of its own size. Filler and gradient take
memory only where they travel between two stages. The filler comes first, as a real model's activations do, since Gloo
receives only a message's first tensor ahead of its use.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, override

import torch
from torch import Tensor, nn

from pipeline.hetero.emulator.model import EmulatedOp, sample_inputs
from pipeline.models.layered import Block, LayeredModel, Tensors
from pipeline.models.profile_file import BlockCost, TiedSize
from pipeline.transport.buffer_pool import BufferPool

VALUE_BYTES = 4
CARRIED_VALUES = 2  # a sample and its loss
STEMS = ("stem", "embeddings")  # the built-in models' names for first blocks that --partition need not count
HEAD = "head"


class _Filler(torch.autograd.Function):
    """Returns x, and (batch, width) zeros. The gradient of the previous filler is zeros too."""

    @staticmethod
    @override
    def forward(ctx: Any, x: Tensor, previous: Tensor | None, width: int) -> tuple[Tensor, Tensor]:
        ctx.previous_shape = None if previous is None else previous.shape
        ctx.set_materialize_grads(False)
        return x.clone(), x.new_zeros(()).expand(len(x), width)

    @staticmethod
    @override
    def backward(ctx: Any, gradient: Tensor, _: Tensor | None) -> tuple[Tensor, Tensor | None, None]:
        if ctx.previous_shape is None:
            return gradient, None, None
        return gradient, gradient.new_zeros(()).expand(ctx.previous_shape), None


class ProfiledBlock(nn.Module):
    """An emulated block with parameters of these names and bytes, and `width` values of filler per sample."""

    def __init__(self, parameter_bytes: Mapping[str, int], width: int) -> None:
        super().__init__()
        for name, nbytes in parameter_bytes.items():
            self.register_parameter(name, nn.Parameter(torch.randn(max(1, nbytes // VALUE_BYTES))))
        self._width = width
        self._memory = BufferPool()  # reused buffers for the gradients

    @override
    def forward(self, *inputs: Tensor) -> Tensors:
        x = inputs[-1]
        filler = inputs[0] if len(inputs) > 1 else None
        for parameter in self.parameters():
            x = EmulatedOp.apply(x, parameter, self._memory)
        x, filler = _Filler.apply(x, filler, self._width)
        return (filler, x) if self._width else (x,)


def profiled_model(costs: Sequence[BlockCost], tied: Sequence[TiedSize], *, batch: int) -> LayeredModel:
    """Return a model with the trained weights of these blocks, and their output sizes for `batch` samples."""
    index_of = {cost.name: index for index, cost in enumerate(costs)}
    tied_bytes: list[dict[str, int]] = [{} for _ in costs]
    names: dict[tuple[str, str], str] = {}  # (owner, the profile's name of a tied parameter) -> its name here
    ties = {}
    for tie in tied:
        name = names.setdefault((tie.owner, tie.name), f"tied{len(names)}")
        owner = index_of[tie.owner]
        borrower = index_of[tie.borrower]
        tied_bytes[owner][name] = tie.nbytes
        tied_bytes[borrower][name] = tie.nbytes
        ties[f"block{borrower}.{name}"] = f"block{owner}.{name}"

    blocks = []
    for index, cost in enumerate(costs):
        parameter_bytes = {"weight": cost.trained_bytes - sum(tied_bytes[index].values()), **tied_bytes[index]}
        width = 0
        if index < len(costs) - 1:
            width = max(1, cost.output_bytes // (VALUE_BYTES * batch) - CARRIED_VALUES)
        blocks.append(Block(cost.name, f"block{index}.", partial(ProfiledBlock, parameter_bytes, width)))

    has_stem_and_head = len(costs) > 2 and costs[0].name in STEMS and costs[-1].name == HEAD
    ends = int(has_stem_and_head)
    return LayeredModel("emulated", tuple(blocks), ends, ends, sample_inputs, ties=ties)
