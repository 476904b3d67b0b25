"""The weights that a stage's graphs read and the gradients that they add to, at addresses that never change.

Under weight stashing, each pass needs another version of the weights. The graphs therefore read one copy, which is
refilled whenever a pass needs other values than the last. A stage that has only one version needs no copy.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from pipeline.models.replay.released import parameter_like
from pipeline.stage.chunk import InFlight
from pipeline.stage.tied_weights import TiedWeights
from pipeline.stage.weights import Version, Weights


class FixedWeights:
    """The trained weights of a stage, and its copies of other workers' tied weights.

    Args:
        modules: all modules that may hold one of these parameters.
    """

    def __init__(self, weights: Weights, tied: TiedWeights, modules: Iterable[nn.Module]) -> None:
        self._weights = weights
        self._tied = tied
        self._is_copy = weights.versions > 1
        self._version = weights.blank_version() if self._is_copy else weights.newest
        self._loaded: tuple[Version, int] | None = None  # the version in the copy, and its `generation`
        self._loans = [
            torch.empty_like(loan.value) if loan.leaf.requires_grad else loan.value for loan in tied.borrowed
        ]
        self._loaded_loans: list[Tensor | None] = [None] * len(self._loans)
        self.parameters = [*weights.parameters, *(loan.leaf for loan in tied.borrowed)]
        numbers = {id(parameter): number for number, parameter in enumerate(self.parameters)}
        self._homes = [
            (module._parameters, name, numbers[id(parameter)])
            for module in modules
            for name, parameter in module._parameters.items()
            if id(parameter) in numbers
        ]

    @property
    def is_outdated(self) -> bool:
        """Whether the graphs read the only version itself, and the stage has made another since."""
        return not self._is_copy and self._weights.versions > 1

    @property
    def tensors(self) -> list[Tensor]:
        """The memory of the trained weights."""
        pairs = zip(self._tied.borrowed, self._loans, strict=True)
        trained_loans = (value for loan, value in pairs if loan.leaf.requires_grad)
        return [*self._version.flats.values(), *trained_loans]

    def load(self, entry: InFlight) -> None:
        """Take the values that a micro-batch in flight holds."""
        version = entry.version
        if self._is_copy and self._loaded != (version, version.generation):
            self._loaded = version, version.generation
            for dtype, flat in self._version.flats.items():
                flat.copy_(version.flats[dtype])
        for number, value in enumerate(entry.loans):
            if value is not self._loaded_loans[number] and self._tied.borrowed[number].leaf.requires_grad:
                self._loaded_loans[number] = value
                self._loans[number].copy_(value)

    def forget_loans(self) -> None:
        """Copy the tied weights again at the next pass, since loading a checkpoint writes to them in place."""
        self._loaded_loans = [None] * len(self._loans)

    @contextmanager
    def installed(self) -> Iterator[list[Tensor]]:
        """Give the modules new leaves over the fixed memory, and yield them in the order of `parameters`.

        Autograd ties the modules' own parameters to the stream of the eager passes in flight, which would break a
        capture.
        """
        with self._tied.installed(self._loans), self._weights.installed(self._version):
            leaves: list[Tensor] = [parameter_like(parameter, parameter.data) for parameter in self.parameters]
            for table, name, number in self._homes:
                table[name] = leaves[number]  # type: ignore[assignment]
            try:
                yield leaves
            finally:
                for table, name, number in self._homes:
                    table[name] = self.parameters[number]


class FixedGradients:
    """The buffers to which the backward graphs add each slot's gradient; under all-reduce, its place in a bucket."""

    def __init__(self, weights: Weights, tied: TiedWeights, chunks: int) -> None:
        self._weights = weights
        shared = weights.gradient_buffers
        if shared is None:
            flats = {dtype: torch.zeros_like(flat) for dtype, flat in weights.newest.flats.items()}
            shared = [slot.view(flats) for slot in weights.slots]
        self._buffers = [list(shared) for _ in range(chunks)]
        for chunk, buffers in enumerate(self._buffers):
            for slot in tied.separate_slots(chunk):
                buffers[slot] = torch.zeros_like(shared[slot])

    def of(self, chunk: int, slots: Sequence[int]) -> list[Tensor]:
        """Return a chunk's buffers for these slots."""
        return [self._buffers[chunk][slot] for slot in slots]

    def take_over(self, chunk: int, slots: Sequence[int]) -> None:
        """Before a replay that adds to these slots, make the buffers their accumulated gradients."""
        gradients = self._weights.gradients
        buffers = self._buffers[chunk]
        unused = []
        for slot in slots:
            gradient = gradients[slot]
            if gradient is buffers[slot]:
                continue
            if gradient is None:
                unused.append(buffers[slot])
            else:  # of an eager pass, or of another worker's copy of a tied weight
                buffers[slot].copy_(gradient)
            self._weights.set_gradient(slot, buffers[slot])
        if unused:
            torch._foreach_zero_(unused)
