"""Memory use of a synchroniser at three moments of a step, in multiples of the size of its stage's weights.

activations     ▂▅█▅▂   ▂▅█▅▂             the two never peak together, so adding their peaks
synchroniser    ▃▃▃▃▃ ▆ ▃▃▃▃▃ ▆ █         would overestimate
                kept  exchange  stop
"""

from typing import NamedTuple

STAGED_SHARE = 0.08  # share of a GPU's peak memory that corrections may take while they wait for an update


class Footprint(NamedTuple):
    """Memory in copies of a stage's weights.

    Attributes:
        kept: state and buffers held during forwards and backwards.
        exchange: memory held at an update, in addition to the gradients.
        stop: memory held at a sync point, when the pipeline is drained and all replicas average their weights.
        staged: corrections that a GPU holds at any time, but only up to `STAGED_SHARE` of its peak.
    """

    kept: float = 0.0
    exchange: float = 0.0
    stop: float = 0.0
    staged: float = 0.0

    def plus(self, other: Footprint, times: float) -> Footprint:
        return Footprint(*(mine + times * more for mine, more in zip(self, other, strict=True)))


NO_FOOTPRINT = Footprint()  # footprint of a pipeline without replicas
BUCKETS = Footprint(0, 0, 1)  # all-reduce's footprint: its buckets hold the gradients and are never freed
BF16_BUCKETS = Footprint(0.5, 0.5, 1.5)  # buckets plus their bf16 casts; int8's buffers do not grow with the model
