"""The files in which tensors travel between hosts. Unlike torch.distributed.checkpoint's files, they hold no pickle.

    __1_0.safetensors    the bytes of each tensor, under its name
    part-1.index         JSON: the name of a tensor -> its file, dtype and shape

Tensors are stored as bytes because safetensors lacks some of torch's dtypes. The index is separate so that a host can
find out which of the large files it needs.
"""

import json
import math
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor

from pipeline.checkpointing.safetensors_writer import Entry, stream_file
from pipeline.cluster.snapshots.records import is_tensor_file
from pipeline.core.io.safe_parse import parse_json
from pipeline.models.checksums import SLICE
from pipeline.models.dtypes import dtype_name, dtype_named


class StoredTensor(NamedTuple):
    """An entry of an index."""

    file: str
    dtype: torch.dtype
    shape: torch.Size

    @property
    def nbytes(self) -> int:
        return math.prod(self.shape) * self.dtype.itemsize

    def empty(self) -> Tensor:
        return torch.empty(self.shape, dtype=self.dtype, device="cpu")


def chunks(sizes: Mapping[str, int], tensor_of: Callable[[str], Tensor]) -> Iterator[bytes | memoryview]:
    """Yield a safetensors file of tensors with these sizes in bytes, asking for one tensor at a time."""

    def pieces(entry: Entry) -> Iterator[memoryview]:
        flat = tensor_of(entry.name).detach().reshape(-1)
        slice_length = SLICE // flat.element_size()
        for start in range(0, len(flat), slice_length):
            piece = flat[start : start + slice_length]
            # Copy on a CPU too: after `numpy`, a tensor's memory cannot be resized.
            on_host = torch.empty(len(piece), dtype=piece.dtype, device="cpu").copy_(piece)
            yield on_host.view(torch.uint8).numpy().data

    return stream_file([Entry(name, torch.uint8, [size]) for name, size in sizes.items()], pieces)


def read(folder: Path, index: Mapping[str, StoredTensor]) -> Iterator[tuple[str, Tensor]]:
    """Yield the tensors of `index` with their names, file by file; raises `OSError` or `ValueError`."""
    for file, entries in by_file(index).items():
        try:
            with safe_open(folder / file, framework="pt") as opened:
                for name, stored in entries.items():
                    if not stored.nbytes:
                        yield name, stored.empty()
                        continue
                    data = opened.get_tensor(name)
                    if data.dtype != torch.uint8 or data.shape != (stored.nbytes,):
                        raise ValueError(f"{file} does not contain the {stored.nbytes} bytes of {name}")
                    yield name, data.clone().view(stored.dtype).view(stored.shape)  # the clone is aligned
        except SafetensorError as error:
            raise ValueError(f"{file} was rejected: {error}") from None


def by_file(index: Mapping[str, StoredTensor]) -> dict[str, dict[str, StoredTensor]]:
    """Divide an index by the files that hold its tensors."""
    files: dict[str, dict[str, StoredTensor]] = {}
    for name, stored in index.items():
        files.setdefault(stored.file, {})[name] = stored
    return files


def index_text(index: Mapping[str, StoredTensor]) -> str:
    """Return the contents of an index file."""
    entries = {}
    for name, stored in index.items():
        entries[name] = {"file": stored.file, "dtype": dtype_name(stored.dtype), "shape": list(stored.shape)}
    return json.dumps(entries)


def read_index(*paths: Path) -> dict[str, StoredTensor]:
    """Merge index files, which may come from another host; a tensor that several files list is taken from the first.

    Raises:
        OSError, ValueError: a file cannot be read, or is invalid.
    """
    index: dict[str, StoredTensor] = {}
    for path in paths:
        try:
            for name, fields in parse_json(path.read_bytes()).items():
                stored = StoredTensor(fields["file"], dtype_named(fields["dtype"]), torch.Size(fields["shape"]))
                if not is_tensor_file(stored.file) or any(size < 0 for size in stored.shape):
                    raise ValueError
                index.setdefault(name, stored)
        except AttributeError, KeyError, TypeError, ValueError:
            raise ValueError(f"{path.name} is not valid tensor metadata") from None
    return index
