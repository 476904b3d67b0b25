"""What each block adds to the memory of its stage.

The estimate of one partition (`stage/memory_estimate.py`) and the planner's bound for all partitions
(`planning/cost_tables.py`) both add up these terms.
"""

from collections.abc import Sequence
from typing import NamedTuple

from pipeline.models.profile_file import BlockCost


class BlockMemory(NamedTuple):
    """A block's memory in bytes. A tied parameter counts in every block that uses it.

    Attributes:
        weights: all its parameters, as they are stored.
        trained: the parameters that have gradients, optimiser state, older versions and synchroniser buffers.
        largest: the largest trained parameter.
        kept: what one micro-batch holds from its forward to its backward.
        workspace: what the block's backward needs in addition, without the weights' gradients.
    """

    weights: int
    trained: int
    largest: int
    kept: int
    workspace: int


class StepScratch(NamedTuple):
    """The temporary memory of an optimiser step, in copies of all trained weights and of the largest one."""

    of_all: float = 0.0
    of_largest: float = 0.0


NO_SCRATCH = StepScratch()


def block_memory(costs: Sequence[BlockCost], *, recompute: bool) -> list[BlockMemory]:
    """Return the terms of a model's blocks; a block without `activation_bytes` is counted without activations.

    With `recompute` a block keeps only its output, and recomputes the rest in its backward. The last block holds the
    loss, whose backward follows at once.
    """
    memories = []
    for index, cost in enumerate(costs):
        trained = cost.trained_bytes
        activations = cost.activation_bytes or 0
        saved_bytes = min(activations, cost.output_bytes) if recompute and index < len(costs) - 1 else activations
        workspace = max(0, (cost.workspace_bytes or 0) - trained) + activations - saved_bytes
        memories.append(
            BlockMemory(cost.parameter_bytes, trained, min(trained, cost.largest_bytes), saved_bytes, workspace)
        )
    return memories
