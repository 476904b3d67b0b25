"""Measure how much of the transfer time between stages is hidden by computation; `heturun simulate` assumes all of it.

transfers      ==    ==    ==                  three short runs with enough batches in flight for a full overlap;
computation    ####  ####  ####                that needs a computation twice as long as the transfers
both           ####  ####  ####    100 %
               ==####==####==####    0 %
"""

from itertools import pairwise
from math import ceil
from statistics import median
from typing import Any, override

import torch
from torch import Tensor, nn

from pipeline.schedules.config import MAX_IN_FLIGHT
from pipeline.selfcheck.asynchronous import PipeDream
from pipeline.selfcheck.experiment import BATCH_SIZE, fit_with_sgd
from pipeline.selfcheck.timing import TIMED_STEPS, note_forward, now, seconds_between, seconds_per_forward

GPU_MESSAGE_BYTES = 128 << 20  # 10 ms over PCIe, several times what the host needs for a step
CPU_MESSAGE_BYTES = 2 << 20
GPU_SIDE = 1024  # side length of the matrices whose products are the computation
CPU_SIDE = 128
TIMED_PRODUCTS = 20
MIN_OVER_HOST = 1.5  # least ratio of a step with transfers to an empty step; below it, kernel launches set the pace
CLASSES = 2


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
        note_forward(inputs.device)
        matrix = inputs.new_ones(self._side, self._side)
        for _ in range(self._products):
            matrix @ matrix
        return (inputs[:, :1] + self.shift).expand(-1, self._width)


def _loss(model: nn.Module, batch: Any) -> Any:
    """Return a loss without class labels, since checking such labels would make the host wait for its GPU."""
    inputs, targets = batch
    return (model(inputs) - targets).mean()


class Overlap(PipeDream):
    """PipeDream with as many batches in flight as it can have, against its recurrence; then the measurement."""

    flags = "--pipeline pipedream --no-predict-weights --extra-in-flight 1024"
    staleness_per_stage = 2

    @override
    def measure(self) -> str:
        on_gpu = self.device.type == "cuda"
        width = (GPU_MESSAGE_BYTES if on_gpu else CPU_MESSAGE_BYTES) // (4 * BATCH_SIZE)
        side = GPU_SIDE if on_gpu else CPU_SIDE
        host_s = self._step_s(width=CLASSES, products=0, side=side) if on_gpu else 0.0
        transfers_s = self._step_s(width=width, products=0, side=side)
        products = ceil(2 * transfers_s / self._product_s(side))  # an activation travels forward, and its gradient back
        computation_s = self._step_s(width=CLASSES, products=products, side=side)
        both_s = self._step_s(width=width, products=products, side=side)
        if transfers_s < MIN_OVER_HOST * host_s:  # checked only now, since all ranks must make the same runs
            return f"transfers are too fast to measure their overlap (at most {1e3 * transfers_s:.1f} ms)"
        return describe_overlap(transfers_s, computation_s, both_s)

    def _product_s(self, side: int) -> float:
        matrix = torch.ones(side, side, device=self.device)
        moments = []
        for _ in range(1 + TIMED_PRODUCTS):
            matrix @ matrix
            moments.append(now(self.device))
        return median(seconds_between(start, end) for start, end in pairwise(moments))

    def _step_s(self, *, width: int, products: int, side: int) -> float:
        """Return this stage's seconds from one forward to the next, once the pipeline is full."""
        widths = [width] * (self.num_stages - 1) + [CLASSES]
        model = nn.Sequential(*(BusyLayer(width=outputs, products=products, side=side) for outputs in widths))
        in_flight = min(3 * self.num_stages - 2, MAX_IN_FLIGHT)  # both directions then overlap with a forward
        steps = in_flight + 4 + TIMED_STEPS
        rows = [(torch.zeros(1), torch.zeros(1))] * (steps * self.global_batch_size)
        argv = ["--in-flight", str(in_flight)]  # unlike a keyword, this overrides --extra-in-flight in `flags`
        fit_with_sgd(model, rows, argv=argv, loss=_loss, partition=[1] * self.num_stages, check=False)
        return seconds_per_forward()


def describe_overlap(transfers_s: float, computation_s: float, both_s: float) -> str:
    """Describe the seconds per step of the three runs.

    >>> describe_overlap(0.004, 0.005, 0.006)
    'computation hides 75% of the transfers (4.0 and 5.0 ms alone, 6.0 together); simulate assumes 100%'
    """
    hidden = (transfers_s + computation_s - both_s) / min(transfers_s, computation_s)
    times = f"{1e3 * transfers_s:.1f} and {1e3 * computation_s:.1f} ms alone, {1e3 * both_s:.1f} together"
    return f"computation hides {min(1.0, max(0.0, hidden)):.0%} of the transfers ({times}); simulate assumes 100%"
