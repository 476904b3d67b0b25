"""The two CUDA graphs that serve one micro-batch in flight, and the tensors that they read and write.

    inputs ─copy─► given ─► forward graph ─► outputs ─► to the next stage
                               │ activations, in the lane's memory pool
    to the previous stage ◄─clone─ input_gradients ◄─ backward graph ◄─ upstream ◄─copy─ gradients

A send or a sum keeps its tensor, which a later replay would overwrite, so results are cloned. Outputs need not be:
their lane's next forward follows their gradient, which shows that the next stage has received them.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import torch
from torch import Tensor

from pipeline.models.criterion import TensorSums
from pipeline.models.labels import LabelCheck
from pipeline.stage.graphs.constant_inputs import Constants
from pipeline.stage.graphs.seeds import GraphSeeds
from pipeline.transport.protocol import Tensors

Layout = tuple[object, ...]  # all that a graph fixes of its inputs


class Given(NamedTuple):
    """What a forward is given: a stage's inputs, and the last stage's targets and loss normalisers.

    Attributes:
        constants: the inputs whose values follow from their shapes.
    """

    inputs: Tensors
    targets: Tensors
    counts: Tensors
    constants: Constants = ()

    @property
    def tensors(self) -> Tensors:
        return *self.inputs, *self.targets, *self.counts

    @property
    def layout(self) -> Layout:
        """The tensors' shapes, strides and dtypes; for constants and those in host memory, their values too."""
        return self.constants + tuple(
            (tensor.shape, tensor.stride(), tensor.dtype, None if tensor.is_cuda else tuple(tensor.flatten().tolist()))
            for tensor in self.tensors
        )

    def cloned(self) -> Given:
        inputs, targets, counts = (tuple(tensor.clone() for tensor in tensors) for tensors in self[:3])
        return Given(inputs, targets, counts, self.constants)


class Gradients(NamedTuple):
    """The results of a backward, each None if the backward has not reached it."""

    of_inputs: Sequence[Tensor | None] = ()  # one for each input that requires a gradient
    of_slots: Sequence[Tensor | None] = ()
    of_loans: Sequence[Tensor | None] = ()


@dataclass(kw_only=True)
class GraphPair:
    """A forward graph and its backward graph.

    Attributes:
        overwrites_inputs: whether the forward changes `given` in place.
        requires_grad: whether each floating-point output requires a gradient.
        upstream: the buffer for each one's gradient; None if it gets none.
        backward: None if no output gets a gradient.
        gradients: what the backward leaves in its pool; it adds those of the slots to the `FixedGradients` instead.
        slots: the slots that the backward reaches.
    """

    given: Given
    seeds: GraphSeeds
    forward: torch.cuda.CUDAGraph
    outputs: Tensors
    sums: TensorSums
    label_checks: Sequence[LabelCheck]
    overwrites_inputs: bool
    requires_grad: Sequence[bool]
    upstream: Sequence[Tensor | None]
    backward: torch.cuda.CUDAGraph | None = None
    gradients: Gradients = field(default_factory=Gradients)
    slots: Sequence[int] = ()

    def replay_forward(self, given: Given, seed_of: Callable[[int], int]) -> tuple[Tensors, TensorSums]:
        """Return a micro-batch's outputs, or its loss, and the sums for the metrics."""
        for fixed, tensor in zip(self.given.tensors, given.tensors, strict=True):
            if fixed.is_cuda:
                fixed.copy_(tensor)
        self.seeds.before_replay(seed_of)
        self.forward.replay()
        sums = {name: value.clone() for name, value in self.sums.items()}
        if self.backward is None:  # the GPU will wait for no gradient
            return tuple(output.clone() for output in self.outputs), sums
        return tuple(output.detach() for output in self.outputs), sums

    def starts_from(self, gradients: Tensors) -> bool:
        """Return whether the backward graph starts from just the outputs that have a gradient among these."""
        is_root = [needs and given.numel() > 0 for needs, given in zip(self.requires_grad, gradients, strict=True)]
        return is_root == [fixed is not None for fixed in self.upstream]

    def replay_backward(self, gradients: Tensors) -> None:
        """Run the backward from the gradients of the floating-point outputs."""
        for fixed, gradient in zip(self.upstream, gradients, strict=True):
            if fixed is not None:
                fixed.copy_(gradient)
        if self.backward is not None:
            self.backward.replay()
