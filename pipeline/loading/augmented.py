"""Augment whole micro-batches: their inputs on the first stage, and their targets on the last stage."""

from collections.abc import Sequence
from typing import Any, Protocol

from pipeline.loading.loader import Batch, MicrobatchSampler
from pipeline.stage.protocols import Hooks


class MicrobatchAugmentation(Protocol):
    """Changes training micro-batches in the training process; `keys` are the keys of a micro-batch's samples."""

    def inputs(self, batch: Batch, keys: Sequence[tuple[int, int]]) -> Batch: ...

    def targets(self, batch: Batch, keys: Sequence[tuple[int, int]]) -> Batch: ...


def attach_augmentation(hooks: Hooks, augmentation: MicrobatchAugmentation, sampler: MicrobatchSampler) -> None:
    """Make `hooks` augment the micro-batches of `sampler` that they supply; an empty micro-batch stays empty."""
    read_inputs = hooks.inputs
    read_targets = hooks.targets

    def augmented_inputs(microbatch: int) -> Batch:
        assert read_inputs is not None
        batch = read_inputs(microbatch)
        return augmentation.inputs(batch, sampler.keys(microbatch)) if batch else batch

    def augmented_targets(microbatch: int) -> tuple[Batch, Any]:
        assert read_targets is not None
        batch, counts = read_targets(microbatch)
        if batch:
            batch = augmentation.targets(batch, sampler.keys(microbatch))
        return batch, counts

    if read_inputs is not None:
        hooks.inputs = augmented_inputs
    if read_targets is not None:
        hooks.targets = augmented_targets
