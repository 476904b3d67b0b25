"""Keep a forward that overflows in float16 out of the running statistics of norm layers.

The update is skipped, so the weights stay sound. But an infinite running mean never recovers, and the next average
would pass it on to every replica.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from pipeline.stage.state_dict import Home, floating_buffers


class FiniteStatistics:
    """The last finite value of each running mean and variance in `homes`."""

    def __init__(self, homes: Sequence[Home]) -> None:
        self._homes = homes
        self._finite: Tensor | None = None

    def before_forward(self) -> None:
        """Note the values with which training starts."""
        if self._homes and self._finite is None:
            self.repair()

    def repair(self) -> None:
        """Replace each non-finite value with its last finite one, without waiting for a GPU."""
        buffers = floating_buffers(self._homes)
        if not buffers:
            return
        values = torch.cat([buffer.flatten() for buffer in buffers])
        if self._finite is not None and self._finite.shape == values.shape:
            values = values.where(values.isfinite(), self._finite)
            parts = torch.split(values, [buffer.numel() for buffer in buffers])
            torch._foreach_copy_(buffers, [part.view_as(buffer) for part, buffer in zip(parts, buffers, strict=True)])
        self._finite = values
