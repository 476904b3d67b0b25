"""Checksums of weights that are cheap enough for every call of a model."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef

from pipeline.core.startup import report_progress
from pipeline.models.mapped.memory import equals_its_file, is_mapped, is_plain_on_host, private_bytes
from pipeline.models.origins import checksum

_WORD_BYTES = 8
_ROW_WORDS = 1024


def fast_checksum(tensor: Tensor) -> int:
    """Return a checksum of a tensor's dtype, shape and bits, which is the same on any device.

    The bits are summed where they lie, as the rows and the columns of a table of integers. Only the sums reach the CRC.
    """
    data = tensor.detach().to_dense().contiguous().reshape(-1).view(torch.uint8)
    table_bytes = len(data) - len(data) % (_ROW_WORDS * _WORD_BYTES)
    parts = {"rest": data[table_bytes:], "form": tensor.new_empty((0, *tensor.shape), layout=torch.strided)}
    if table_bytes:
        if data.storage_offset() % _WORD_BYTES or data.data_ptr() % _WORD_BYTES:
            data = data.clone()
        table = data[:table_bytes].view(torch.int64).view(-1, _ROW_WORDS)
        parts["rows"] = table.sum(dim=1)
        parts["columns"] = table.sum(dim=0)
    return checksum(parts)


class Checksums:
    """Computes `fast_checksum`, but reads a mapped tensor again only if it has been written to."""

    def __init__(self) -> None:
        self._of_mapped: dict[str, tuple[object, int]] = {}  # name -> (its memory, its checksum)

    def of(self, tensors: Mapping[str, Tensor]) -> dict[str, int]:
        return {name: self._of_one(name, tensor.data) for name, tensor in tensors.items()}

    def _of_one(self, name: str, tensor: Tensor) -> int:
        report_progress()
        if not _is_unwritten(tensor):
            return fast_checksum(tensor)
        # The address alone would not do: another file may be mapped where an earlier one was.
        storage = StorageWeakRef(tensor.untyped_storage())  # type: ignore[no-untyped-call]
        memory = (storage, tensor.data_ptr(), tensor.dtype, tensor.shape)
        known_memory, value = self._of_mapped.get(name, (None, 0))
        if known_memory != memory:
            value = fast_checksum(tensor)
            self._of_mapped[name] = (memory, value)
        return value


def _is_unwritten(tensor: Tensor) -> bool:
    """Whether a tensor is as its file has it: one that heturun has mapped, or that safetensors has."""
    if is_mapped(tensor):
        return equals_its_file(tensor)
    return is_plain_on_host(tensor) and tensor.is_contiguous() and tensor.numel() > 0 and not private_bytes(tensor)
