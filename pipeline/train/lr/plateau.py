"""Reduce the learning rate when the validation loss stops improving: torch's ReduceLROnPlateau as an immutable value.

loss     2.0  1.5  1.6  1.5  1.7  1.4        with a patience of 2
waited   0    0    1    2    0    0
scale    1    1    1    1    0.1  0.1
"""

from math import isfinite
from typing import NamedTuple

PATIENCE = 10  # validations without improvement that are tolerated
THRESHOLD = 1e-4  # the relative improvement that counts as better


class Plateau(NamedTuple):
    """The state after the validations so far.

    Attributes:
        seen: the number of validations.
        scale: the learning rate's multiplier.
        waited: the validations since the `best` loss, or since the last reduction.
    """

    seen: int = 0
    scale: float = 1.0
    waited: int = 0
    best: float | None = None

    def after(self, loss: float, *, patience: int, factor: float) -> Plateau:
        """Return the state after one more validation."""
        next_state = self._replace(seen=self.seen + 1, waited=0)
        is_better = self.best is None or loss < self.best - THRESHOLD * abs(self.best)
        if isfinite(loss) and is_better:
            return next_state._replace(best=loss)
        if self.waited < patience:
            return next_state._replace(waited=self.waited + 1)
        return next_state._replace(scale=self.scale * factor)
