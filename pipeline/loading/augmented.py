"""Augment whole micro-batches: their inputs on the first stage, and their targets on the last stage."""

from collections.abc import Sequence
from typing import Protocol

from pipeline.loading.loader import Batch


class MicrobatchAugmentation(Protocol):
    """Changes training micro-batches in the training process; `keys` are the keys of a micro-batch's samples."""

    def inputs(self, batch: Batch, keys: Sequence[tuple[int, int]]) -> Batch: ...

    def targets(self, batch: Batch, keys: Sequence[tuple[int, int]]) -> Batch: ...
