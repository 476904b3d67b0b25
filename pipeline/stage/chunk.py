"""A model chunk: one of the stages that a worker holds, with its micro-batches in flight."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor, nn

from pipeline.models.boundary import Call
from pipeline.models.criterion import Criterion
from pipeline.models.replay.blocks import Segment
from pipeline.models.replay.intercept import UnitSeeds
from pipeline.stage.blocks import BlockModule
from pipeline.stage.recompute import ForwardState
from pipeline.stage.split_backward import WeightGradients
from pipeline.stage.weights import Version
from pipeline.transport.protocol import Tensors


@dataclass(slots=True)
class InFlight:
    """A micro-batch between forward and backward."""

    inputs: Tensors
    outputs: Tensors  # with their graph; empty while they wait to be recomputed
    version: Version
    loans: Sequence[Tensor]  # the versions of borrowed parameters that its forward used
    targets: Tensors = ()
    counts: Any = None
    postponed: WeightGradients | None = None  # between the halves of a split backward
    seeds: UnitSeeds | None = None  # of a cut model's forward
    rewind: Callable[[], None] | None = None  # restores the state that its forward saw, to recompute it


@dataclass
class Chunk:
    """The blocks of one stage, and its micro-batches between forward and backward.

    Attributes:
        blocks: in order, already on their device.
        first: whether it is the model's first stage, whose inputs need no gradient.
        criterion: the loss on the last stage, None elsewhere.
        window: the peak number of micro-batches in flight; with 1, nothing is recomputed.
    """

    blocks: Sequence[BlockModule]
    first: bool = True
    criterion: Criterion | None = None
    window: int = 1
    in_flight: dict[int, InFlight] = field(default_factory=dict, init=False)
    steps: list[tuple[int, Call]] = field(default_factory=list, init=False)  # (block index, callable)
    segment: Segment | None = field(default=None, init=False)  # replaces `steps` for the blocks of a cut model
    state: ForwardState | None = field(default=None, init=False)  # set if forwards are recomputed

    @property
    def modules(self) -> list[tuple[str, nn.Module]]:
        return [(block.prefix, block.module) for block in self.blocks]
