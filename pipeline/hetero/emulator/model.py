"""The model of --emulate: almost no arithmetic, for comparing schedules and synchronisers on a small machine.

    (x, loss so far)  ->  block 0  ->  (x, + loss of block 0)  ->  block 1  ->  ...      shape (batch, 2)

There is one block per stage, or --emulate-blocks, and a sample is a scalar x. A block with weights w adds half the mean
of (w - x)^2 over its first 4,096 weights to the loss, which falls as the weights approach the samples' mean. The
gradient is w - x for every weight, so they converge at the same rate whatever their number. Replicas see different
samples, so they drift apart, and averaging brings them together. The arithmetic takes a fraction of a millisecond.
"""

from collections.abc import Mapping
from functools import partial
from typing import Any, override

import torch
from torch import Tensor, nn

from pipeline.hetero.emulator.spec import Emulation
from pipeline.models.criterion import LogFormat, TensorSums, mean_of
from pipeline.models.layered import Block, LayeredModel, Tensors
from pipeline.transport.buffer_pool import BufferPool

SPREAD = 0.5  # standard deviation of the samples
MEASURED = 4096  # number of weights that enter the reported loss


class EmulatedOp(torch.autograd.Function):
    """The forward and backward of an emulated block."""

    @staticmethod
    @override
    def forward(ctx: Any, x: Tensor, weight: Tensor, memory: BufferPool) -> Tensor:
        sample, so_far = x.unbind(1)  # (batch,) each
        measured = weight[:MEASURED]
        square = torch.dot(measured, measured) / len(measured)
        share = sample * (sample / 2 - measured.mean()) + square / 2
        y = torch.stack((sample, so_far + share), 1)
        ctx.save_for_backward(sample, weight)
        ctx.memory = memory
        return y

    @staticmethod
    @override
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, Tensor, None]:
        sample, weight = ctx.saved_tensors
        pull = gradient[:, 1]  # each sample's weight in the loss
        of_weight = ctx.memory.like(weight) if weight.device.type == "cpu" else torch.empty_like(weight)
        torch.add(-torch.dot(pull, sample), weight, alpha=float(pull.sum()), out=of_weight)
        return gradient if ctx.needs_input_grad[0] else None, of_weight, None


class EmulatedBlock(nn.Module):
    """A block of `emulation.param_mb` megabytes of weights; (batch, 2) -> (batch, 2)."""

    def __init__(self, emulation: Emulation) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.randn(max(1, round(emulation.param_mb * 1e6 / 4))))
        self._memory = BufferPool()  # reused buffers for the gradients

    @override
    def forward(self, x: Tensor) -> Tensor:
        y: Tensor = EmulatedOp.apply(x, self.weight, self._memory)
        return y


class EmulatedCriterion:
    """The mean of the loss that the blocks have accumulated; there is no accuracy.

    The outputs are ((batch, 2),); the targets only give the batch size.
    """

    names = ("loss", "samples")
    uneven = False
    log_format = LogFormat(
        "{epoch} TRAIN loss {loss:.4f} lr {lr:.2e}, time {seconds:.4f}",
        "{epoch} EVAL  loss {loss:.4f}",
        "loss={loss:f}",
    )

    def count(self, targets: Tensors) -> Tensors:
        return (torch.full((), float(len(targets[0])), device=targets[0].device),)

    def __call__(self, outputs: Tensors, targets: Tensors, counts: Tensors) -> tuple[Tensor, TensorSums]:
        total = outputs[0][:, 1].sum()
        samples = self.count(targets)[0]
        return total / counts[0], {"loss": total.detach(), "samples": samples}

    def means(self, sums: Mapping[str, float]) -> dict[str, float]:
        return {"loss": mean_of(sums, "loss", sums.get("samples", 0.0))}


def emulated_model(stages: int, emulation: Emulation) -> LayeredModel:
    """Return a model with one block for each of `stages` stages. `EmulatedDevice` sets its operations' durations."""
    build = partial(EmulatedBlock, emulation)
    blocks = tuple(Block(f"stage{stage}", f"stage{stage}.", build) for stage in range(stages))
    return LayeredModel("emulated", blocks, 0, 0, sample_inputs, reference_cut=(1,) * stages)


def samples(size: int, seed: int) -> Tensor:
    """Return `size` inputs of the first block, shape (size, 2): a random scalar and a zero loss."""
    values = torch.randn(size, generator=torch.Generator().manual_seed(seed)).mul_(SPREAD)
    return torch.stack((values, torch.zeros(size)), 1)


def sample_inputs(batch: int) -> Tensors:
    """Return the same inputs of the first block at every call."""
    return (samples(batch, 0),)
