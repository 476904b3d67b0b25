"""One stage of the model on a worker, which may hold several, and its micro-batches in flight."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from torch import nn

from pipeline.models.boundary import Call
from pipeline.models.criterion import Criterion
from pipeline.stage.blocks import BlockModule
from pipeline.stage.state_dict import BufferBackup
from pipeline.stage.weights import Version
from pipeline.transport.protocol import Tensors


@dataclass(slots=True)
class InFlight:
    """A micro-batch between forward and backward."""

    inputs: Tensors
    outputs: Tensors  # with their graph; empty while they wait to be recomputed
    version: Version
    loans: Sequence[nn.Parameter]  # the versions of borrowed parameters that it ran with
    targets: Tensors = ()
    counts: Any = None


@dataclass
class Chunk:
    """The blocks of one of the stages held here, and its micro-batches between forward and backward.

    blocks: in order, already on their device. first: the first stage needs no gradient of its inputs. criterion: of the
    last stage, None elsewhere. window: most micro-batches in flight; one is not worth a recomputation.
    """

    blocks: Sequence[BlockModule]
    first: bool = True
    criterion: Criterion | None = None
    window: int = 1
    in_flight: dict[int, InFlight] = field(default_factory=dict, init=False)
    steps: list[tuple[int, Call]] = field(default_factory=list, init=False)  # blocks as they are called
    statistics: BufferBackup | None = field(default=None, init=False)  # where forwards are run again

    @property
    def modules(self) -> list[tuple[str, nn.Module]]:
        return [(block.prefix, block.module) for block in self.blocks]
