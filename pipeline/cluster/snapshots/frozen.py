"""How snapshots refer to frozen weights, which a host stores once, next to the snapshots.

    DIR/frozen/4176-9f01c2d4-5be1a0c37d42e9f8.safetensors     one tensor; named by size, CRC-32 and a hash of its start
    DIR/attempt-3.step-00000120.parts-2.9f01/part-1.frozen    JSON: the name of a tensor -> its `FrozenTensor`
    DIR/built.json                                            the file names of the weights that this host's script has

Equal tensors have equal file names on all hosts and in all layouts, so comparing names compares weights.

A host fetches a frozen weight only if its own script builds other values, such as unseeded random ones, or if it is not
known what its script builds.
"""

import json
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from pipeline.core.io.atomic_write import FileChecksum
from pipeline.core.io.safe_parse import parse_json

FROZEN_FOLDER = "frozen"
BUILT_FILE = "built.json"
INDEX_SUFFIX = ".frozen"
_FILE_NAME = re.compile(r"(\d{1,15})-([0-9a-f]{8})-[0-9a-f]{16}\.safetensors", re.ASCII)


class FrozenTensor(NamedTuple):
    """A tensor that a snapshot leaves out.

    Attributes:
        is_built: whether the script of the writer's host has built this value. If another host's script has built it
            too, the value is not random, and that host needs no copy.
    """

    file: str
    dtype: str
    shape: tuple[int, ...]
    is_built: bool


def file_name(checksum: FileChecksum, digest: str) -> str:
    """Return the name of a tensor's file; the `digest` keeps apart unrelated tensors that have the same CRC."""
    size, crc = checksum
    return f"{size}-{crc:08x}-{digest[:16]}.safetensors"


def is_frozen_file(name: str) -> bool:
    """Return whether `name` is a result of `file_name`."""
    return _FILE_NAME.fullmatch(name) is not None


def checksum_in(name: str) -> FileChecksum:
    """Return the checksum in a result of `file_name`; raises `ValueError` for any other name."""
    match = _FILE_NAME.fullmatch(name)
    if match is None:
        raise ValueError(f"{name!r:.80} is not a valid name for a frozen-weight file")
    return FileChecksum(int(match[1]), int(match[2], 16))


def total_bytes(names: Iterable[str]) -> int:
    """Return the size of these files together."""
    return sum(checksum_in(name).size for name in names)


def index_name(part: int) -> str:
    """Return the name of the file that lists what a part leaves out."""
    return f"part-{part}{INDEX_SUFFIX}"


def index_text(index: Mapping[str, FrozenTensor]) -> str:
    """Return the contents of the file that lists what a part leaves out."""
    return json.dumps({name: tensor._asdict() for name, tensor in index.items()})


def read_index(path: Path) -> dict[str, FrozenTensor]:
    """Read a file of `index_text`, which may come from another host; raises `OSError` or `ValueError`."""
    index = {}
    try:
        for name, fields in parse_json(path.read_bytes()).items():
            checksum_in(fields["file"])
            shape = tuple(int(size) for size in fields["shape"])
            index[name] = FrozenTensor(fields["file"], str(fields["dtype"]), shape, fields["is_built"] is True)
    except AttributeError, KeyError, TypeError:
        raise ValueError(f"{path.name} is damaged") from None
    return index


def left_out_of(folder: Path) -> dict[str, FrozenTensor] | None:
    """Return the tensors that the parts in a snapshot's folder leave out; None if no part has such a list."""
    paths = sorted(folder.glob(f"part-*{INDEX_SUFFIX}"))
    if not paths:
        return None
    left_out: dict[str, FrozenTensor] = {}
    for path in paths:
        left_out = read_index(path) | left_out  # as in a checkpoint, the first stage's tensor counts
    return left_out
