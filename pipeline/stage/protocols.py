"""What the executor calls besides its stage and transport: the loop's hooks, the reducer and the mixer."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

from pipeline.core.actions import Action
from pipeline.transport.protocol import Tensors

Inputs = Callable[[int], Tensors]
Targets = Callable[[int], tuple[Tensors, Any]]
Record = Callable[[Action, float, float], object]


@dataclass(kw_only=True)
class Hooks:
    """The training loop's callbacks.

    Attributes:
        inputs: micro-batch -> inputs of the first stage.
        targets: micro-batch -> (targets, loss normalisers of its batch), for the last stage.
        is_empty: micro-batch -> whether it has no samples. The stages then send empty messages in place of results.
        learning_rate: update number, from 0 -> learning rate.
        rate_at: micro-batch -> learning rate; takes precedence over `learning_rate`.
        answered: called when a micro-batch's gradient has arrived, which shows that the last stage has processed it.
        computed_loss: called on the last stage after each micro-batch's forward in training.
        updated: called after each update with its last micro-batch.
        record: called with (action, start, end) for every action.
    """

    inputs: Inputs | None = None
    targets: Targets | None = None
    is_empty: Callable[[int], bool] | None = None
    learning_rate: Callable[[int], float] = lambda update: 0.0
    rate_at: Callable[[int], float] | None = None
    answered: Callable[[int], object] | None = None
    computed_loss: Callable[[int], object] | None = None
    updated: Callable[[int], object] | None = None
    record: Record | None = None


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
