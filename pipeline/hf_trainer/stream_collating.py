"""What the loaders of a Trainer's streams share, in training and in evaluations: the count of batches, and seeds."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import get_worker_info

from pipeline.hf_trainer.kept_samples import copies_of, sealed
from pipeline.hf_trainer.row_reading import Request, RowCollator


class StreamCollator:
    """The base of a `collate_fn` that counts its batches, and collates what a `Request` asks for."""

    def __init__(self, loader: Any, collator: Any) -> None:
        self._rows = RowCollator(loader, collator)
        self._has_processes = loader.num_workers > 0
        self._counted_pass = 0
        self._count = 0  # number of this process's batches in `_counted_pass`

    def _shared(self, values: int | Sequence[int]) -> Tensor:
        """Return a tensor whose changes reach the loader's processes, which may outlive a pass over the stream."""
        tensor = torch.tensor(values, dtype=torch.int64, device="cpu")
        if self._has_processes:
            tensor.share_memory_()  # type: ignore[no-untyped-call]
        return tensor

    def _count_batch(self, present_pass: int) -> tuple[int, int]:
        """Return this loader process's number, and how many earlier batches it has had in the current pass."""
        if present_pass != self._counted_pass:
            self._counted_pass = present_pass
            self._count = 0
        earlier_batches = self._count
        self._count += 1
        process = get_worker_info()
        return 0 if process is None else process.id, earlier_batches

    def _collate(self, samples: Sequence[Any], request: Request) -> Any:
        with self._rows.drawing(request):
            return self._rows.collate([samples[index] for index in request.own_indices])

    def collate_copies(self, kept: Sequence[Any], request: Request) -> Any:
        """Collate copies of samples that are sealed or that no collator has seen; the originals stay unchanged."""
        samples = [kept[index] for index in request.own_indices]
        with self._rows.drawing(request):
            return self._rows.collate(copies_of(sealed(samples) or samples))
