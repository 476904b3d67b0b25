"""Split a batch that is collated already into micro-batches."""

from __future__ import annotations

from typing import Any

from pipeline.errors import UserError
from pipeline.models.replay.batch import BatchFormat


def split_batch(batch: Any, microbatches: int, *, least: int = 1) -> list[tuple[Any, int]]:
    """Return each micro-batch with its number of samples, splitting all tensors along their first dimension.

    A short batch has fewer micro-batches, so that each has `least` samples or more.

    >>> import torch
    >>> split_batch({"x": torch.arange(3)}, 2)
    [({'x': tensor([0, 1])}, 2), ({'x': tensor([2])}, 1)]

    Raises:
        UserError: the batch is empty, or its tensors differ in their first dimension.
    """
    layout = BatchFormat(batch)
    sizes = sorted({len(tensor) for tensor in layout.example if tensor.dim()}) or [1]
    if microbatches == 1 and sizes[-1]:
        return [(batch, max(1, sizes[0]))]
    if len(sizes) > 1:
        raise UserError(
            f"the tensors of a batch have {' and '.join(map(str, sizes))} rows, so it cannot be split into "
            "micro-batches; give each tensor one row per sample, or microbatches=1"
        )
    if not sizes[0]:
        raise UserError("a batch has no samples; leave it out")
    parts = max(1, min(microbatches, sizes[0] // least))
    columns = [tensor.tensor_split(parts) if tensor.dim() else [tensor] * parts for tensor in layout.example]
    shortest, longer = divmod(sizes[0], parts)
    return [
        (layout.unflatten(tensors), shortest + (part < longer))
        for part, tensors in enumerate(zip(*columns, strict=True))
    ]
