"""The length of HetPipe's waves and their staleness bounds, in the symbols of `sync/parameter_server/hetpipe.py`."""

from dataclasses import dataclass
from math import ceil


def default_wave_length(stages: int, accumulate: int) -> int:
    """Return the updates per wave: as in the paper, the most updates that a pipeline's stages work on at one time.

    >>> [default_wave_length(4, accumulate) for accumulate in (1, 2, 8)]
    [4, 3, 2]
    """
    return ceil((stages - 1) / accumulate) + 1


@dataclass(frozen=True, kw_only=True)
class Waves:
    """The staleness bounds of one pipeline.

    >>> waves = Waves(stages=4, length=4, staleness=1)
    >>> waves.local, waves.bound
    (3, 10)
    >>> waves = Waves(stages=4, length=2, staleness=1, accumulate=8)
    >>> waves.local, waves.bound
    (1, 4)

    Attributes:
        length: N, the updates per wave.
        staleness: D, the waves by which a pipeline may be ahead of the slowest; possibly infinite.
        accumulate: A, the batches per update.
        extra_in_flight: by how much `in_flight` exceeds the number of stages.
    """

    stages: int
    length: int
    staleness: float = 1
    accumulate: int = 1
    extra_in_flight: int = 0

    @property
    def in_flight(self) -> int:
        """F: the batches between forward and backward on the first stage."""
        return self.stages + self.extra_in_flight

    @property
    def batches(self) -> int:
        """The batches of a wave."""
        return self.length * self.accumulate

    @property
    def local(self) -> int:
        """s_local: how many of its own pipeline's updates a forward may lack."""
        return ceil((self.in_flight - 1) / self.accumulate)

    @property
    def bound(self) -> float:
        """s_global: how many updates of any other pipeline a forward may lack."""
        return (self.staleness + 1) * self.length + self.local - 1

    def needed(self, batch: int) -> float:
        """Return the clock that this batch (from 1) waits for: the number of waves that its weights must contain.

        >>> [Waves(stages=2, length=2, staleness=0).needed(p) for p in range(1, 8)]
        [-1, 0, 0, 1, 1, 2, 2]
        """
        finished_batches = batch - self.in_flight
        own_waves = finished_batches // self.batches
        return own_waves - self.staleness
