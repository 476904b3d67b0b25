"""Deferred batch normalisation: running statistics of the whole batch, however many micro-batches it has.

Each micro-batch is still normalised by its own mean and variance. Its statistics are accumulated, and the running
statistics are updated once per batch (torchgpipe's DeferredBatchNorm, Kim et al., 2020, section 3.2).

Count, mean and sum of squared deviations are merged as in Chan, Golub and LeVeque (1979), because the variance from
sums of squares loses all precision when the mean is large.

    n = n1 + n2;  d = mean2 - mean1;  mean = mean1 + d n2 / n;  M = M1 + M2 + d^2 n1 n2 / n
"""

from functools import cache
from typing import Any, override

import torch
from torch import Tensor, nn
from torch.nn import functional

from pipeline.core import patches
from pipeline.errors import UserError
from pipeline.torch_internals import BatchNormBase, LazyNormBase, NormBase

_ACCUMULATORS = ("_mean", "_deviations", "_count")


class DeferredBatchNorm(BatchNormBase):
    """The base that `defer_batch_norm` adds to a BatchNorm, which then updates its statistics in `commit()`."""

    _mean: Tensor  # this and the next two fields: per-channel statistics since the last commit
    _deviations: Tensor
    _count: Tensor

    @override
    def forward(self, input: Tensor) -> Tensor:  # (batch, channels, ...)
        if not self.training or self.running_mean is None:
            return super().forward(input)
        self._check_input_dim(input)  # type: ignore[no-untyped-call]
        with torch.no_grad():
            self._accumulate(input.to(self._mean.dtype))
        return functional.batch_norm(input, None, None, self.weight, self.bias, True, 0.0, self.eps)

    def _accumulate(self, values: Tensor) -> None:
        """Merge these values into the statistics accumulated since the last commit."""
        count = values.numel() // values.shape[1]
        dimensions = [n for n in range(values.dim()) if n != 1]
        variance, mean = torch.var_mean(values, dimensions, correction=0)
        difference = mean - self._mean
        total = self._count + count
        self._deviations.add_(variance * count + difference.square() * self._count * (count / total))
        self._mean.add_(difference * (count / total))
        self._count.copy_(total)

    @torch.no_grad()
    def commit(self) -> None:
        """Update the running statistics from the accumulated ones, without synchronising with the device."""
        if self.running_mean is None or self.running_var is None or self.num_batches_tracked is None:
            return
        seen = (self._count > 0).to(self._count.dtype)  # (1,); without a forward nothing changes
        variance = self._deviations / (self._count - 1).clamp(min=1)
        self.num_batches_tracked.add_(seen[0].long())
        weight = seen / self.num_batches_tracked.clamp(min=1) if self.momentum is None else seen * self.momentum
        for running, value in ((self.running_mean, self._mean), (self.running_var, variance)):
            running.copy_(torch.lerp(running.to(value.dtype), value, weight))
        for statistic in (self._mean, self._deviations, self._count):
            statistic.zero_()


def defer_batch_norm(module: nn.Module) -> nn.Module:
    """Make every BatchNorm in `module` a deferred one, in place, and return `module`.

    Raises:
        UserError: another kind of layer keeps running statistics.
    """
    for part in module.modules():
        if isinstance(part, NormBase) and part.track_running_stats and not isinstance(part, DeferredBatchNorm):
            _defer(part)
    return module


def _defer(norm: NormBase) -> None:
    was_training = norm.training
    norm.train()
    is_frozen = not norm.training
    norm.training = was_training
    if is_frozen or norm.running_mean is None:  # the layer's own `train` freezes the statistics
        return
    kind: Any = type(norm)
    if kind.forward is not BatchNormBase.forward or isinstance(norm, LazyNormBase):
        raise UserError(
            f"--batchnorm deferred cannot keep the running statistics of a {kind.__name__}; "
            "use BatchNorm1d, BatchNorm2d or BatchNorm3d, or choose --batchnorm microbatch"
        )
    wide = _wide(norm.running_mean)
    for name, size in zip(_ACCUMULATORS, (norm.num_features, norm.num_features, 1), strict=True):
        norm.register_buffer(name, torch.zeros(size, dtype=wide.dtype, device=wide.device), persistent=False)
    patches.DEFERRED_BATCH_NORM.note()
    norm.__class__ = _deferred_class(kind)


@cache
def _deferred_class(kind: type) -> Any:
    return type(kind.__name__, (DeferredBatchNorm, kind), {})


def stop_deferring(norm: nn.Module) -> None:
    """Undo `defer_batch_norm` for one layer."""
    if isinstance(norm, DeferredBatchNorm):
        for name in _ACCUMULATORS:
            delattr(norm, name)
        norm.__class__ = type(norm).__bases__[1]


def _wide(tensor: Tensor) -> Tensor:
    """Return the tensor in at least float32."""
    return tensor if tensor.dtype.itemsize >= 4 else tensor.float()
