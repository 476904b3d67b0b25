"""Detect divergence from consecutive non-finite losses.

update   11    12    13    14    15    16
loss     2.1   nan   2.0   inf   nan   nan      three in a row: --nan stop ends the run, --nan warn warns once
"""

import math
from collections.abc import Callable

from pipeline.errors import TrainingDiverged

MAX_NON_FINITE = 3  # consecutive non-finite losses that count as divergence


class DivergenceCheck:
    """Checks a run's losses in order; `policy` is "stop", "warn" or "off".

    `recover` is called before a run is stopped, and returns whether this pipeline will copy a healthy replica instead.
    """

    def __init__(self, policy: str, recover: Callable[[], bool] = lambda: False) -> None:
        self._policy = policy
        self._recover = recover
        self._first = 0.0  # update at which the current run of non-finite losses began
        self._bad = 0  # consecutive non-finite losses

    def reset(self) -> None:
        """Forget the losses so far."""
        self._bad = 0

    def see(self, update: float, loss: float) -> str | None:
        """Check an update's loss, and return a warning or None.

        Raises:
            TrainingDiverged: --nan stop, and too many losses in a row are not finite.
        """
        if math.isfinite(loss):
            self._bad = 0
            return None
        self._first = self._first if self._bad else update
        self._bad += 1
        if self._bad != MAX_NON_FINITE or self._policy == "off":
            return None
        text = f"the loss is not finite any more since update {self._first:.0f} ({self._bad} in a row)"
        if self._policy == "stop":
            if self._recover():
                self.reset()
                return None
            raise TrainingDiverged(
                f"{text}: the training has diverged; use a lower --learning-rate, a longer warm-up or "
                "--clip-grad-norm, or continue with --nan warn"
            )
        return f"warning: {text}; the run continues (--nan warn)"
