"""The memory of a synchroniser, in vectors as large as the weights of its stage, at three moments of a run.

activations     ▂▅█▅▂   ▂▅█▅▂             they are never largest together, so that their sum would say too much
synchroniser    ▃▃▃▃▃ ▆ ▃▃▃▃▃ ▆ █
                kept  exchange  stop
"""

from __future__ import annotations

from typing import NamedTuple


class Footprint(NamedTuple):
    """Copies of a stage's weights.

    kept: during forwards and backwards: what it remembers, and its buffers. exchange: at an update, beside the
    gradients. stop: when nothing is in flight, and all replicas agree on their mean.
    """

    kept: float = 0.0
    exchange: float = 0.0
    stop: float = 0.0

    def plus(self, other: Footprint, times: float) -> Footprint:
        return Footprint(*(mine + times * more for mine, more in zip(self, other, strict=True)))


NO_FOOTPRINT = Footprint()  # of a pipeline without replicas
