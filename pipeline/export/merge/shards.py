"""Write safetensors files from a stream of tensors. The library's writer needs all of a file's tensors in memory."""

from __future__ import annotations

import json
import math
import tempfile
from collections.abc import Iterator
from functools import cache
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import torch
from safetensors.torch import save
from torch import Tensor

from pipeline.checkpointing.export_metadata import METADATA
from pipeline.core.io.atomic_write import atomic_replace
from pipeline.models.checksums import SLICE
from pipeline.models.tensor_access import as_bytes

NamedTensors = Iterator[tuple[str, Tensor]]
SHARD_BYTES = 4 << 30  # a shard ends once it has so many; it is on the disk twice while it is written


class _Spooled(NamedTuple):
    """A tensor in a temporary file."""

    name: str
    dtype: torch.dtype
    shape: torch.Size
    start: int
    nbytes: int


def write_shards(tensors: NamedTensors, path: Path) -> None:
    """Write the file `path`, or for a large model its shards and their index, as `from_pretrained` expects them."""
    shards: dict[Path, dict[str, int]] = {}
    for first in tensors:
        shard = path.with_name(f"shard-{len(shards)}")
        shards[shard] = write_stream(chain([first], tensors), shard, max_bytes=SHARD_BYTES)
    if len(shards) == 1:
        shard.rename(path)
        return

    weight_map: dict[str, str] = {}
    total_size = 0
    for number, (shard, sizes) in enumerate(shards.items(), start=1):
        final_path = shard.rename(path.with_stem(f"{path.stem}-{number:05d}-of-{len(shards):05d}"))
        weight_map |= dict.fromkeys(sizes, final_path.name)
        total_size += sum(sizes.values())
    index = {"metadata": {"total_size": total_size}, "weight_map": weight_map}
    path.with_name(f"{path.name}.index.json").write_text(json.dumps(index, indent=2) + "\n")


def write_stream(tensors: NamedTensors, path: Path, *, max_bytes: float = math.inf) -> dict[str, int]:
    """Write tensors to one file atomically, until it has `max_bytes`; return the bytes of each that it has taken."""
    path.parent.mkdir(parents=True, exist_ok=True)
    # The header comes first and lists all tensors, so their data wait in another file.
    with tempfile.TemporaryFile(dir=path.parent) as spool:
        entries = []
        for name, tensor in tensors:
            entries.append(_Spooled(name, tensor.dtype, tensor.shape, spool.tell(), tensor.nbytes))
            spool.write(as_bytes(tensor).numpy().data)
            if spool.tell() >= max_bytes:
                break

        entries.sort(key=lambda entry: -entry.dtype.itemsize)  # aligns each tensor for its dtype
        with atomic_replace(f"export to {path}", path) as unfinished, unfinished.open("wb") as file:
            file.write(_header(entries))
            for entry in entries:
                spool.seek(entry.start)
                for copied in range(0, entry.nbytes, SLICE):
                    file.write(spool.read(min(SLICE, entry.nbytes - copied)))
    return {entry.name: entry.nbytes for entry in entries}


def _header(entries: list[_Spooled]) -> bytes:
    fields: dict[str, Any] = {"__metadata__": METADATA}
    start = 0
    for entry in entries:
        end = start + entry.nbytes
        fields[entry.name] = {"dtype": _dtype_code(entry.dtype), "shape": entry.shape, "data_offsets": [start, end]}
        start = end
    header = json.dumps(fields).encode()
    header += b" " * (-len(header) % 8)
    return len(header).to_bytes(8, "little") + header


@cache
def _dtype_code(dtype: torch.dtype) -> str:
    """Return safetensors' name of a dtype, from a file that the library writes."""
    file = save({"sample": torch.empty(1, dtype=dtype, device="cpu")})
    header = json.loads(file[8 : -dtype.itemsize])
    return str(header["sample"]["dtype"])
