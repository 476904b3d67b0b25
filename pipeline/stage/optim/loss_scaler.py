"""Dynamic loss scaling, which keeps small float16 gradients from underflowing.

Pipelines can have different scales, so no synchroniser may see scaled values. Weights are mixed after the update,
whether it was skipped or not. Before a compressor gets gradients, they are unscaled and the group votes on overflow
(`replicas/synchroniser_reducer.py`).
"""

from dataclasses import dataclass, field


@dataclass
class LossScaler:
    """The loss scale (Micikevicius et al., 2018, section 3.2); the stages of a pipeline keep identical copies.

    Attributes:
        overflows: the updates that any stage has skipped since this process started.
    """

    scale: float = 1.0
    growth_interval: int = 2000
    good_steps: int = 0
    overflows: int = field(default=0, compare=False)

    def update(self, finite: bool, *, used: float | None = None) -> None:
        """Halve the scale after an overflow, and double it after `growth_interval` updates without one.

        Args:
            used: the scale that the update used, if it may be outdated. All overflows at one scale halve it only once.
        """
        if not finite:
            self.overflows += 1
            self.scale = max(min(self.scale, (used or self.scale) / 2), 1.0)
            self.good_steps = 0
            return
        self.good_steps += 1
        if self.good_steps == self.growth_interval:
            self.scale = self.scale * 2
            self.good_steps = 0
