"""Checksums of tensors: an exact one, whose values files store, and a fast one for all the weights of a model.

The fast checksum is summed on the tensor's device, and serves code that must read all weights often.
"""

import zlib
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from pipeline.models.tensor_access import flat_bytes

SLICE = 1 << 24  # bytes that are copied from a device at a time
_WORD_BYTES = 8
_ROW_WORDS = 1024


def checksum(entries: Mapping[str, Tensor]) -> int:
    """Return the CRC-32 of the tensors' dtypes, shapes and bits."""
    crc = 0
    for _, tensor in sorted(entries.items()):
        crc = zlib.crc32(f"{tensor.dtype}{tuple(tensor.shape)}".encode(), crc)
        for part in torch.split(flat_bytes(tensor), SLICE):
            crc = zlib.crc32(part.to("cpu", copy=True).numpy().data, crc)  # after `numpy`, memory cannot be resized
    return crc


def fast_checksum(tensor: Tensor) -> int:
    """Return a checksum of a tensor's dtype, shape and bits, which is the same on any device.

    The bits are summed on their device, as the rows and columns of a table of integers. Only the sums reach the CRC.
    """
    data = flat_bytes(tensor.detach().to_dense())
    table_bytes = len(data) - len(data) % (_ROW_WORDS * _WORD_BYTES)
    parts = {"rest": data[table_bytes:], "form": tensor.new_empty((0, *tensor.shape), layout=torch.strided)}
    if table_bytes:
        if data.storage_offset() % _WORD_BYTES or data.data_ptr() % _WORD_BYTES:
            data = data.clone()
        table = data[:table_bytes].view(torch.int64).view(-1, _ROW_WORDS)
        parts["rows"] = table.sum(dim=1)
        parts["columns"] = table.sum(dim=0)
    return checksum(parts)


def checksum_of_inputs(tensors: Sequence[Tensor], *, limit: int | None = None) -> int:
    """Return the `checksum` of a call's tensors; with a `limit`, floating or larger tensors count only by shape."""
    compared = {
        str(position): tensor
        for position, tensor in enumerate(tensors)
        if limit is None or not (tensor.is_floating_point() or tensor.numel() > limit)
    }
    shapes = [tuple(tensor.shape) for tensor in tensors]
    return zlib.crc32(repr(shapes).encode(), checksum(compared))
