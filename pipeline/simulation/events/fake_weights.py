"""Stand-in weights of a few elements for simulated jobs."""

from collections.abc import Mapping, Sequence
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor

from pipeline.core.stateless_rng import draw
from pipeline.stage.optim.loss_scaler import LossScaler
from pipeline.sync.compression.per_parameter import part_view
from pipeline.sync.protocol import Part
from pipeline.transport.protocol import Tensors


class FakeWeights:
    """A worker's weights: a small vector that each update moves by a pseudo-random step.

    It stands in for a `Stage` and its `StageVector`; the step stands in for the gradient.

    Attributes:
        vectors: how many weight-sized vectors are concatenated in `x`.
        initial: the first value of `x`.
        moved: the sum of all steps.
        squares: the sum of the steps' squares, which stands in for the optimiser's state.
        corrected: the sum of all corrections of parts.
        trained: stands in for the stage's `Weights`.
    """

    pairs = 1
    size = 2
    vectors = 1
    squares = 0.0
    scaler = LossScaler()
    parts: tuple[Part, ...] = ()

    def __init__(self, seed: int, stage: int, pipeline: int) -> None:
        self.x = torch.tensor([1.0, float(stage)] * self.pairs, dtype=torch.float64)
        self.initial = self.x.clone()
        self._seed = seed
        self._place = (stage, pipeline)
        self._slot = SimpleNamespace(name="x", dtype=self.x.dtype)
        self.trained = SimpleNamespace(slots=(self._slot,), gradients=[None], device=self.x.device)
        self.in_flight: list[int] = []
        self.updates = 0
        self.moved = torch.zeros_like(self.x)
        self.corrected = torch.zeros_like(self.x)

    @property
    def passes(self) -> FakeWeights:
        """This object stands in for the stage's parts too."""
        return self

    updater = passes
    tied = passes

    @property
    def dtype(self) -> torch.dtype:
        return self.x.dtype

    @property
    def device(self) -> torch.device:
        return self.x.device

    @property
    def nbytes(self) -> int:
        return self.x.nbytes

    def read(self) -> Tensor:
        return self.x.clone()

    def read_into(self, x: Tensor) -> None:
        x.copy_(self.x)

    def write(self, x: Tensor) -> None:
        self.x = x.clone()

    def add(self, delta: Tensor, group_size: int | None = None) -> None:
        self.x = self.x + delta

    def views(self, span: slice) -> list[Tensor]:
        return [self.x[span]]

    def add_span(self, span: slice, delta: Tensor, group_size: int | None = None) -> None:
        self._writable_weights()[span] += delta
        self.corrected[span] += delta.nan_to_num()

    def copy_statistics(self) -> None:
        return None

    def read_parts(self, parts: Sequence[Part]) -> Tensor:
        return torch.cat([self.x[:0], *(part_view(self.x, part) for part in parts)])

    def add_parts(self, parts: Sequence[Part], delta: Tensor) -> None:
        if parts:  # the parts are adjacent
            self._writable_weights()[parts[0].start : parts[0].start + len(delta)] += delta

    @property
    def weights(self) -> int:
        """The number of elements of the weights alone."""
        return self.x.numel() // self.vectors

    @property
    def slot_numbers(self) -> range:
        return range(len(self.trained.slots))

    @property
    def is_one_buffer(self) -> bool:
        return self.vectors == 1

    def flat_weights(self) -> Tensor:
        return self.x[: self.weights]

    def _writable_weights(self) -> Tensor:
        self.x = self.x.clone()  # micro-batches in flight may hold the old tensor
        return self.x

    def unused(self) -> list[Part]:
        return []

    def forward(self, microbatch: int, inputs: Tensors, *more: Any, **rest: Any) -> Tensors:
        self.in_flight.append(microbatch)
        return ()

    def backward(self, microbatch: int, gradients: Tensors, **rest: Any) -> Tensors:
        self.in_flight.remove(microbatch)
        return ()

    def backward_inputs(self, microbatch: int, gradients: Tensors, chunk: int) -> Tensors:
        return ()

    def backward_weights(self, microbatch: int, chunk: int) -> None:
        self.in_flight.remove(microbatch)

    def keep_weights(self) -> None:
        return None

    def predict_weights(self, learning_rate: object, *, delay: int) -> None:
        return None

    def drop_weights(self) -> None:
        return None

    def expect_changes(self) -> None:
        return None

    def forget_steps(self) -> None:
        return None

    def complete_gradients(self) -> None:
        return None

    def gradient_squares(self) -> Tensor:
        return torch.ones(1, dtype=torch.float64)

    def apply_norm(self, squared: float) -> bool:
        return True

    def unscale_and_clip(self, squared: float) -> bool:
        return True

    def clip_on_device(self, squared: Tensor) -> None:
        return None

    def adapt_loss_scale(self, finite: bool, *, used: float) -> None:
        return None

    def joined(self, parts: Mapping[str, Tensor]) -> Tensor:
        """Return the gradient, shape (2 * pairs,): the next step."""
        rng = draw(self._seed, *self._place, self.updates)
        first = rng % 1000 / 1000 - 0.5
        second = rng // 1000 % 1000 / 1000 - 0.5
        step = []
        for factor in range(1, self.pairs + 1):
            step += [factor * first, factor * second]
        return torch.tensor(step, dtype=torch.float64)

    def parameters(self, flat: Tensor) -> dict[str, Tensor]:
        return {self._slot.name: flat}

    def update(self, rate: float) -> None:
        (combined,) = self.trained.gradients
        step = self.joined({}) if combined is None else combined
        self.trained.gradients = [None]
        self.updates += 1
        self.x = self.x + step
        self.moved = self.moved + step
        self.squares += float(step.dot(step))
