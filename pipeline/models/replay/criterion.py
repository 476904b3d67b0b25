"""The criterion of a cut model, whose last block has already computed the micro-batch's mean loss."""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from pipeline.models.boundary import Tensors
from pipeline.models.criterion import LogFormat, TensorSums, mean_of

WEIGHT = "loss_weight"  # the key of the sum of the weights


class Summed(NamedTuple):
    """A loss that is a sum: the samples of the batches that it is logged for, and its factor in an update."""

    batch_size: float
    factor: float


class WeightedMean:
    """Weights each micro-batch's means by their token or sample count, so that an update equals the whole batch's.

    outputs: (loss, *metrics), all scalar means. targets: (weights (batch,),), whose sum is the number of tokens or
    samples that the micro-batch's loss is a mean of.

    Args:
        metrics: the names of the further outputs.
        uneven: whether the weights of two batches of one size may differ.

    Attributes:
        summed: set if the loss is a sum over the samples, and not a mean.
    """

    def __init__(self, metrics: Sequence[str] = (), *, uneven: bool = True) -> None:
        self.summed: Summed | None = None
        self._means = ("loss", *metrics)
        self.names = (*self._means, WEIGHT, "samples")
        self.uneven = uneven
        shown = " ".join(f"{name} {{{name}:.4f}}" for name in self._means if name.isidentifier())
        self.log_format = LogFormat(
            f"{{epoch}} TRAIN {shown} lr {{lr:.2e}}, time {{seconds:.4f}}", f"{{epoch}} EVAL  {shown}", "loss={loss:f}"
        )

    def count(self, targets: Tensors) -> Tensors:
        return (targets[0].float().sum(),)

    def __call__(self, outputs: Tensors, targets: Tensors, counts: Tensors) -> tuple[Tensor, TensorSums]:
        (weight,) = self.count(targets)
        # The mean over no tokens is NaN, and must add nothing.
        totals = [torch.where(weight > 0, mean.float(), 0.0) * weight for mean in outputs]
        if self.summed is None:
            loss = totals[0] / torch.where(counts[0] > 0, counts[0], 1.0)
        else:
            totals[0] = torch.where(weight > 0, outputs[0].float(), 0.0)
            loss = totals[0] * self.summed.factor
        sums = {name: total.detach() for name, total in zip(self._means, totals, strict=True)}
        samples = torch.full((), float(len(targets[0])), device=weight.device)
        return loss, sums | {WEIGHT: weight, "samples": samples}

    def means(self, sums: Mapping[str, float]) -> dict[str, float]:
        weight = sums.get(WEIGHT, 0.0)
        means = {name: mean_of(sums, name, weight) for name in self._means}
        if self.summed is not None:
            means["loss"] = mean_of(sums, "loss", math.ceil(weight / self.summed.batch_size))
        return means
