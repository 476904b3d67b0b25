"""Measure how much of the transfers between stages their computation hides; `heturun simulate` assumes all of it.

transfers      ====  ====  ====                three short runs with enough batches in flight for a full overlap;
computation    ####  ####  ####                the computation is sized to take as long as the transfers
both           ####  ####  ####    100 %
               ====####====####      0 %
"""

from __future__ import annotations

from collections import deque
from math import ceil
from time import perf_counter

import torch
from torch import Tensor, nn
from typing_extensions import override

from pipeline.selfcheck.asynchronous import PipeDream
from pipeline.selfcheck.experiment import BATCH_SIZE, fit_with_sgd
from pipeline.train.profiling.benchmark import benchmark

GPU_MESSAGE_BYTES = 32 << 20
CPU_MESSAGE_BYTES = 2 << 20
GPU_SIDE = 1024  # of the matrices whose products are the computation
CPU_SIDE = 128
TIMED_STEPS = 10
CLASSES = 2
_forward_times = deque[float](maxlen=TIMED_STEPS + 1)  # of this rank's stage; the model must have no state of its own


class BusyLayer(nn.Module):
    """Multiplies matrices, and passes on `width` values per sample without working on them."""

    def __init__(self, *, width: int, products: int, side: int) -> None:
        super().__init__()
        self.shift = nn.Parameter(torch.zeros(()))
        self._width = width
        self._products = products
        self._side = side

    @override
    def forward(self, inputs: Tensor) -> Tensor:
        _forward_times.append(perf_counter())
        matrix = inputs.new_ones(self._side, self._side)
        for _ in range(self._products):
            matrix @ matrix
        return (inputs[:, :1] + self.shift).expand(-1, self._width)


class Overlap(PipeDream):
    """PipeDream with as many batches in flight as it can have, against its recurrence; then the measurement."""

    flags = "--pipeline pipedream --extra-in-flight 1024"
    staleness_per_stage = 2

    @override
    def measure(self) -> str:
        on_gpu = self.device.type == "cuda"
        width = (GPU_MESSAGE_BYTES if on_gpu else CPU_MESSAGE_BYTES) // (4 * BATCH_SIZE)
        side = GPU_SIDE if on_gpu else CPU_SIDE
        transfers_s = self._step_s(width=width, products=0, side=side)
        product_s = 2 * side**3 / benchmark(self.device, torch.float32)
        products = ceil(transfers_s / product_s)
        computation_s = self._step_s(width=CLASSES, products=products, side=side)
        both_s = self._step_s(width=width, products=products, side=side)
        return describe_overlap(transfers_s, computation_s, both_s)

    def _step_s(self, *, width: int, products: int, side: int) -> float:
        """Return this stage's seconds from one forward to the next, once the pipeline is full."""
        widths = [width] * (self.num_stages - 1) + [CLASSES]
        model = nn.Sequential(*(BusyLayer(width=outputs, products=products, side=side) for outputs in widths))
        steps = 2 * self.num_stages + 2 + TIMED_STEPS
        rows = [(torch.zeros(1), 0)] * (steps * self.global_batch_size)
        fit_with_sgd(model, rows, partition=[1] * self.num_stages, check=False)
        return (_forward_times[-1] - _forward_times[0]) / TIMED_STEPS


def describe_overlap(transfers_s: float, computation_s: float, both_s: float) -> str:
    """Describe the seconds per step of the three runs.

    >>> describe_overlap(0.004, 0.005, 0.006)
    'computation hides 75% of the transfers (4.0 and 5.0 ms alone, 6.0 together); simulate assumes 100%'
    """
    hidden = (transfers_s + computation_s - both_s) / min(transfers_s, computation_s)
    times = f"{1e3 * transfers_s:.1f} and {1e3 * computation_s:.1f} ms alone, {1e3 * both_s:.1f} together"
    return f"computation hides {min(1.0, max(0.0, hidden)):.0%} of the transfers ({times}); simulate assumes 100%"
