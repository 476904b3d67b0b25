"""What the executor calls besides its stage and transport: the feed, the reducer and the mixer."""

from typing import Any, Protocol

from pipeline.transport.protocol import Tensors


class StageFeed:
    """Supplies what a program needs from the training loop. This base class has no data, and a learning rate of 0."""

    def inputs(self, microbatch: int) -> Tensors:
        """Return the inputs of the first stage."""
        return ()

    def targets(self, microbatch: int) -> tuple[Tensors, Any]:
        """Return the targets of the last stage, and the loss normalisers of their update."""
        return (), None

    def name(self, microbatch: int) -> int:
        """Return the number that seeds a micro-batch's forward."""
        return microbatch

    def is_empty(self, microbatch: int) -> bool:
        """Return whether a micro-batch has no samples. The stages then send empty messages in place of results."""
        return False

    def learning_rate(self, microbatch: int) -> float:
        """Return the learning rate of the update that a micro-batch belongs to."""
        return 0.0

    def computed_loss(self, microbatch: int) -> None:
        """On the last stage, note that a micro-batch's forward in training has been run or queued."""

    def answered(self, microbatch: int) -> None:
        """Note that a micro-batch's gradient has arrived, which shows that the last stage has processed it."""


class HandBack(Protocol):
    """Decides which work a job that must stop at once leaves undone. `stage` is as in `Action`."""

    def skips_inputs(self, microbatch: int) -> bool:
        """Return whether the first stage should not load this micro-batch."""

    def inputs_are_missing(self, microbatch: int, stage: int | None) -> None:
        """Note that a stage has got no inputs for a micro-batch that has samples."""

    def skips_pass(self, microbatch: int, stage: int | None) -> bool:
        """Return whether a forward or backward is left out."""

    def skips_update(self, microbatch: int) -> bool:
        """Return whether the update that ends with this micro-batch is left out; the same on all workers."""


class Reducer(Protocol):
    """Combines a stage's gradients with those of its replicas."""

    bytes_sent: int

    def share(self, counts: Tensors) -> Tensors:
        """Return the mean of the last stage's loss normalisers (scalars) over the replicas of the next update."""

    def open(self) -> None:
        """Announce that the next backward is the last one before the update."""

    def finish(self) -> None:
        """Complete the reduction, and leave the combined gradients in the stage."""


class NoReducer:
    """The reducer of a stage that does not share gradients."""

    bytes_sent = 0

    def share(self, counts: Tensors) -> Tensors:
        return counts

    def open(self) -> None:
        return None

    def finish(self) -> None:
        return None


class WeightMixer(Protocol):
    """Mixes a stage's weights with those of its replicas.

    Attributes:
        step: the number of updates so far.
        overlaps: whether `mix` only starts a blocking round, which `wait_for_staleness` completes.
    """

    step: int
    overlaps: bool

    def wait_for_staleness(self, microbatch: int) -> None:
        """Before the newest weights are used: block until they are fresh enough."""

    def request(self, rate: float) -> None:
        """Before an update at this learning rate: request a group, without blocking."""

    def before_update(self) -> None:
        """Right before the optimiser's step: make the changes that its hooks must see."""

    def updated(self) -> None:
        """Count an update."""

    def wait(self) -> None:
        """After the update: block until the group is known."""

    def mix(self) -> None:
        """Mix the stage's newest weights."""


class NoMixer:
    """The mixer of a stage that has no replicas, or shares only gradients with them."""

    overlaps = False

    def __init__(self) -> None:
        self.step = 0

    def wait_for_staleness(self, microbatch: int) -> None:
        return None

    def request(self, rate: float) -> None:
        return None

    def before_update(self) -> None:
        return None

    def updated(self) -> None:
        self.step += 1

    def wait(self) -> None:
        return None

    def mix(self) -> None:
        return None
