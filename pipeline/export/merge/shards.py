"""Write a model's safetensors files from a stream of tensors, whose shapes are not known in advance."""

import json
import math
import tempfile
from collections.abc import Iterator
from itertools import chain
from pathlib import Path

from torch import Tensor

from pipeline.checkpointing.export_metadata import METADATA
from pipeline.checkpointing.safetensors_writer import Entry, stream_file
from pipeline.core.io.atomic_write import atomic_replace
from pipeline.models.checksums import SLICE
from pipeline.models.tensor_access import as_bytes

NamedTensors = Iterator[tuple[str, Tensor]]
SHARD_BYTES = 4 << 30  # a shard ends once it reaches this size; it is on the disk twice while it is written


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
    """Write tensors to one file atomically, until it has `max_bytes`; return name -> bytes of each tensor written."""
    path.parent.mkdir(parents=True, exist_ok=True)
    # The header comes first and lists all tensors, so their data are spooled to a temporary file.
    with tempfile.TemporaryFile(dir=path.parent) as spool:
        entries = []
        starts = {}
        for name, tensor in tensors:
            entries.append(Entry(name, tensor.dtype, tensor.shape))
            starts[name] = spool.tell()
            spool.write(as_bytes(tensor).numpy().data)
            if spool.tell() >= max_bytes:
                break

        def read(entry: Entry) -> Iterator[bytes]:
            spool.seek(starts[entry.name])
            for copied in range(0, entry.nbytes, SLICE):
                yield spool.read(min(SLICE, entry.nbytes - copied))

        with atomic_replace(f"export to {path}", path) as unfinished, unfinished.open("wb") as file:
            file.writelines(stream_file(entries, read, METADATA))
    return {entry.name: entry.nbytes for entry in entries}
