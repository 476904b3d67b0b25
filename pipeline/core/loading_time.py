"""How long a replica takes to load its samples, and what that adds to its compute time. Does not import torch."""

from collections.abc import Iterable
from typing import Any, NamedTuple

from pipeline.core.limits import MAX_TIMEOUT_S


class Loading(NamedTuple):
    """A replica's time to read a sample. This is not its wait for data, which would vanish under a smaller share.

    Attributes:
        sample_s: seconds per sample; with loader processes, their reading time divided by their number.
        in_processes: whether loader processes do the reading, in parallel with the computation.
    """

    sample_s: float = 0.0
    in_processes: bool = False

    def with_compute(self, compute_s: float, samples: float) -> float:
        """Return the seconds to load and compute `samples`, whose computation alone takes `compute_s`.

        >>> Loading(0.5, in_processes=True).with_compute(3.0, 8), Loading(0.5).with_compute(3.0, 8)
        (4.0, 7.0)
        """
        loading_s = self.sample_s * samples
        if self.in_processes:
            return max(compute_s, loading_s)
        return compute_s + loading_s

    @staticmethod
    def from_values(values: Any) -> Loading:
        """Rebuild a `Loading` from its JSON list; raises `ValueError` or `TypeError` for other values."""
        sample_s, in_processes = values
        if not 0 <= sample_s <= MAX_TIMEOUT_S:
            raise ValueError(f"the loading time per sample is {sample_s} s; expected 0 to {MAX_TIMEOUT_S:g}")
        return Loading(float(sample_s), in_processes is True)


def slowest_loading(reported: Iterable[Any]) -> Loading | None:
    """Return a pipeline's loading time, given the "loading" of its stages' statuses; None if no stage has any."""
    return max((Loading(*values) for values in reported if values), default=None)
