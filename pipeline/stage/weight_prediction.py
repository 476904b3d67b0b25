"""Linear weight prediction for a delay of one update (Kosson et al., "Pipelined Backpropagation at Scale", MLSys 2021).

A batch that starts before the previous update has been made computes with an estimate of that update's result:

    predicted = w(t) + (w(t) - w(t - 1))

The difference is the optimiser's last step alone, without what a synchroniser has added since.
Weights that two workers share are not predicted.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from pipeline.stage.weights import Weights


class WeightPredictor:
    """Records the optimiser's last step, by which `Weights.keep` moves the weights on.

    Args:
        lent: the names of tied parameters. They are not predicted, so that they equal their copies on other workers.

    Attributes:
        last_step: a flat buffer per dtype, or None if there is no step to go by.
    """

    def __init__(self, weights: Weights, *, lent: Collection[str]) -> None:
        self._weights = weights
        self._lent = [weights.slots[weights.slot_of[name]] for name in lent]
        self.last_step: dict[torch.dtype, Tensor] | None = None

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Context of an optimiser's step."""
        step = {dtype: flat.neg() for dtype, flat in self._weights.newest.flats.items()}
        yield
        for dtype, flat in self._weights.newest.flats.items():
            step[dtype].add_(flat)
        for slot in self._lent:
            slot.view(step).zero_()
        self.last_step = step
