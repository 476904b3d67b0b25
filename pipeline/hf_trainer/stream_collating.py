"""What the loaders of a Trainer's streams share, in training and in evaluations: seeds, and raw samples that are kept.

A stream cannot be read again. So each batch brings its raw samples along, in case other rows of it must be collated.
"""

from __future__ import annotations

import pickle
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import get_worker_info

from pipeline.hf_trainer.batches import copies_of
from pipeline.hf_trainer.row_reading import Request, RowCollator
from pipeline.loading.startup_process import pickled

PIPED_BYTES = 1 << 16  # more raw samples go through shared memory, which the training process need not read


class StreamCollator:
    """The base of a `collate_fn` that counts its batches, and collates what a `Request` asks for."""

    def __init__(self, loader: Any, collator: Any) -> None:
        self._rows = RowCollator(loader, collator)
        self._has_processes = loader.num_workers > 0
        self._counted_pass = 0
        self._count = 0  # of this process's batches in that pass

    def _shared(self, values: int | Sequence[int]) -> Tensor:
        """Return a tensor whose changes reach the loader's processes, which may outlive a pass over the stream."""
        tensor = torch.tensor(values, dtype=torch.int64, device="cpu")
        if self._has_processes:
            tensor.share_memory_()  # type: ignore[no-untyped-call]
        return tensor

    def _count_batch(self, present_pass: int) -> tuple[int, int]:
        """Return the number of this loader process, and how many batches of the pass it has had before."""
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


def packed_samples(samples: list[Any]) -> bytes | Tensor | None:
    """Return samples in a form that costs the training process nothing to receive; None if they cannot be pickled."""
    try:
        data = pickled(samples)
    except Exception:  # a sample's own class may raise anything
        return None
    if len(data) <= PIPED_BYTES:
        return data
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def unpacked_samples(kept: list[Any] | bytes | Tensor) -> list[Any]:
    """Return samples that a collator may change."""
    if isinstance(kept, list):
        return copies_of(kept)
    samples: list[Any] = pickle.loads(kept if isinstance(kept, bytes) else kept.numpy().data)
    return samples
