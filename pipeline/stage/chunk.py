"""A model chunk: one of the stages that a worker holds, with its micro-batches in flight."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from pipeline.models.boundary import Call
from pipeline.models.criterion import Criterion, LossCall
from pipeline.models.replay.blocks import Segment
from pipeline.models.replay.intercept import Unit, UnitSeeds
from pipeline.stage.auto_compile import Choices, training_forward
from pipeline.stage.blocks import BlockModule
from pipeline.stage.recompute import ForwardState, Layer, LayerRecomputation
from pipeline.stage.split_backward import WeightGradients
from pipeline.stage.weights import Version
from pipeline.transport.protocol import Tensors


@dataclass(slots=True)
class InFlight:
    """A micro-batch between forward and backward."""

    name: int  # the number that seeds its forward
    inputs: Tensors
    outputs: Tensors  # outputs with their graph; empty while they wait to be recomputed
    version: Version
    loans: Sequence[Tensor]  # the copies of other workers' tied parameters that its forward used
    targets: Tensors = ()
    counts: Any = None
    postponed: WeightGradients | None = None  # work left for the second half of a split backward
    seeds: UnitSeeds | None = None  # the seeds that a cut model's forward used
    rewind: Callable[[], None] | None = None  # restores the state that its forward saw, to recompute it
    recomputation: LayerRecomputation | None = None  # recomputes the layers of its forward
    compiled: Choices = field(default_factory=dict)  # the blocks that its forward ran compiled, under --auto-compile


@dataclass
class Chunk:
    """The blocks of one stage, and its micro-batches between forward and backward.

    Attributes:
        blocks: in order, already on their device.
        first: whether it is the model's first stage, whose inputs need no gradient.
        criterion: the loss on the last stage, None elsewhere.
        window: the peak number of micro-batches in flight.
    """

    blocks: Sequence[BlockModule]
    first: bool = True
    criterion: Criterion | None = None
    window: int = 1
    in_flight: dict[int, InFlight] = field(default_factory=dict, init=False)
    steps: list[tuple[int, Call]] = field(default_factory=list, init=False)  # (block index, callable)
    loss: LossCall | None = field(default=None, init=False)  # the compiled form of `criterion`
    segment: Segment | None = field(default=None, init=False)  # replaces `steps` for the blocks of a cut model
    state: ForwardState | None = field(default=None, init=False)  # set if whole forwards are recomputed
    layers: dict[Any, Layer] = field(default_factory=dict, init=False)  # recomputed layers, by unit or block index
    recomputation: LayerRecomputation | None = field(default=None, init=False)  # set during a forward

    @property
    def modules(self) -> list[tuple[str, nn.Module]]:
        return [(block.prefix, block.module) for block in self.blocks]

    @contextmanager
    def recomputing(self, entry: InFlight, device: torch.device) -> Iterator[None]:
        """Context of a micro-batch's forward, whose `layers` its backward is to recompute."""
        if entry.recomputation is not None:  # the whole forward is being repeated
            entry.recomputation.close()
        self.recomputation = entry.recomputation = LayerRecomputation(device) if self.layers else None
        try:
            with training_forward(entry.compiled):
                yield
        finally:
            self.recomputation = None
            if entry.recomputation is not None:
                entry.recomputation.end_forward()

    def call_layer(self, key: Any, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a unit or a block, so that the backward recomputes it if it is one of `layers`."""
        if self.recomputation is None:
            return function(*args, **kwargs)
        return self.recomputation.call(self.layers.get(key), function, *args, **kwargs)

    def call_unit(self, unit: Unit, call: Any) -> Any:
        """The `Compute` of the segment; `call` is a `functools.partial`."""
        return self.call_layer(unit, call.func, *call.args, **call.keywords)
