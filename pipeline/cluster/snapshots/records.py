"""The names of the files in a snapshot's part, and the record that lists their checksums.

A host fetches only the files that a valid record names, so these names decide what another host can put on its disk.
The files of format 1 hold pickles. None of them has a name that format 2 allows, so none can come from the network.
"""

import json
import re
import zlib
from collections.abc import Mapping
from typing import Any

from pipeline.cluster.snapshots.plan import SnapshotId
from pipeline.core.io.atomic_write import FileChecksum
from pipeline.core.io.safe_parse import parse_json

FORMAT = 2
PICKLED_FORMAT = 1
MANIFEST = "part-0.manifest"  # like a checkpoint's manifest, but its list of files is ignored
TENSOR_INDEX_SUFFIX = ".index"
_TENSOR_FILE = r"__\d{1,4}_\d{1,6}\.safetensors"
_FILE_NAMES = {
    FORMAT: rf"part-\d{{1,4}}\.(manifest|index|frozen)|{_TENSOR_FILE}",
    PICKLED_FORMAT: r"part-\d{1,4}\.(values|metadata|frozen)|__\d{1,4}_\d{1,6}\.distcp",
}


def record_name(part: int) -> str:
    """Return the file name of a part's record."""
    return f"part-{part}.json"


def tensor_index_name(part: int) -> str:
    """Return the name of the file that lists a part's tensors."""
    return f"part-{part}{TENSOR_INDEX_SUFFIX}"


def is_tensor_file(name: str) -> bool:
    """Return whether `name` is the name of a part's tensor file."""
    return re.fullmatch(_TENSOR_FILE, name, re.ASCII) is not None


def record_text(snapshot: SnapshotId, part: int, files: Mapping[str, FileChecksum]) -> bytes:
    """Return the contents of a part's record."""
    fields = {"format": FORMAT, "snapshot": str(snapshot), "part": part, "files": dict(files)}
    return json.dumps(fields | {"sum": _sum(fields)}).encode()


def parse_record(text: bytes, snapshot: SnapshotId, part: int, *, version: int = FORMAT) -> dict[str, FileChecksum]:
    """Return the files of a record; raises `ValueError` unless it is this part's, in the format `version`."""
    fields = parse_json(text)
    if not isinstance(fields, dict) or fields.pop("sum", None) != _sum(fields):
        raise ValueError("its record is damaged")
    if version == FORMAT and fields.get("format") == PICKLED_FORMAT:
        raise ValueError(
            "it is in heturun 0.2.0's pickle format, which is not accepted from another host; "
            "run this version of heturun on that host to convert its snapshots"
        )
    files = fields.pop("files", None)
    if fields != {"format": version, "snapshot": str(snapshot), "part": part} or not isinstance(files, dict):
        raise ValueError("its record describes a different snapshot or part, or is in an unsupported format")
    for name, pair in files.items():
        is_checksum = isinstance(pair, list) and list(map(type, pair)) == [int, int]
        if not is_checksum or not re.fullmatch(_FILE_NAMES[version], name, re.ASCII):
            raise ValueError(f"its record lists {name!r:.80}, which is not a snapshot file")
    return {name: FileChecksum(*pair) for name, pair in files.items()}


def _sum(fields: Mapping[str, Any]) -> int:
    return zlib.crc32(json.dumps(fields, separators=(",", ":"), sort_keys=True).encode())
