"""The manifest of a checkpoint, checkpoint.json.

    {"format": 3, "run": "5f0c91", "job": "77a0b2", "number": 7, "step": 200, "values": {...},
     "files": {"__0_0.distcp": [size, CRC-32], ...},
     "sum": CRC-32 of all the above, serialised with sorted keys and without spaces}

A run spans a fresh start and all the jobs that resume it; its checkpoints are numbered in the order of writing. Format
1 had no run, job, number or sum. Format 2 could not leave frozen weights out (`base_weights.py`).
"""

import json
import re
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from pipeline.core.io.atomic_write import FileChecksum
from pipeline.core.io.safe_parse import parse_json

FORMAT = 3
HEAD_BYTES = 512
_HEAD = re.compile(
    rb'^\{\s*"format": [23],\s*"run": "([^"\\]*)",\s*"job": "([^"\\]*)",\s*"number": (\d+),\s*"step": (\d+),'
)


class NewerFormat(ValueError):
    """A manifest was written by a later release."""


@dataclass(frozen=True)
class Manifest:
    """A checkpoint's step and values, the checksums of its files, its run and job, and its sequence number."""

    step: int
    values: dict[str, Any]
    files: dict[str, FileChecksum]
    run: str = ""
    job: str = ""
    number: int = 0

    @property
    def resumed_from(self) -> str:
        """The path that the writing job gave to --resume, or an empty string."""
        return str(self.values.get("settings", {}).get("resume") or "")


class ManifestHeader(NamedTuple):
    """The fields at the start of a manifest, which can be read without the possibly long values."""

    run: str
    job: str
    number: int
    step: int

    def follows(self, snapshot: ManifestHeader) -> bool:
        """Return whether this checkpoint was written after a snapshot, which has the number of the next checkpoint."""
        return self.run == snapshot.run and self.number >= snapshot.number and self.step >= snapshot.step


def head(text: bytes) -> ManifestHeader:
    """Parse the header from the first `HEAD_BYTES` of a manifest; format 1 has none, and gives empty fields."""
    match = _HEAD.search(text)
    if match is None:
        return ManifestHeader("", "", 0, 0)
    run, job, number, step = match.groups()
    return ManifestHeader(run.decode(), job.decode(), int(number), int(step))


def to_text(manifest: Manifest) -> str:
    """Serialise a manifest.

    Raises:
        TypeError, ValueError: a value cannot be represented in JSON.
    """
    fields = {
        "format": FORMAT,
        "run": manifest.run,
        "job": manifest.job,
        "number": manifest.number,
        "step": manifest.step,
        "values": manifest.values,
        "files": manifest.files,
    }
    written = json.loads(json.dumps(fields))  # as a reader will see it
    return json.dumps({**written, "sum": _sum(written)}, indent=1)


def from_text(text: str | bytes) -> Manifest:
    """Parse and verify a manifest.

    Raises:
        ValueError: the manifest is damaged, or of a newer format.
    """
    try:
        fields = parse_json(text)
    except ValueError:
        raise ValueError("is damaged") from None
    if not isinstance(fields, dict) or not isinstance(fields.get("format"), int):
        raise ValueError("is damaged")
    if fields["format"] > FORMAT:
        raise NewerFormat(f"has format {fields['format']}, but this version of heturun reads formats up to {FORMAT}")
    if fields["format"] > 1:
        stored_sum = fields.pop("sum", None)  # the sum covers all other fields
        if stored_sum != _sum(fields):
            raise ValueError("is damaged")
    step = fields.get("step")
    values = fields.get("values")
    files = fields.get("files")
    run = fields.get("run", "")
    job = fields.get("job", "")
    number = fields.get("number", 0)
    if not (isinstance(step, int) and isinstance(values, dict) and isinstance(files, dict)):
        raise ValueError("is damaged")
    if not (isinstance(run, str) and isinstance(job, str) and isinstance(number, int)):
        raise ValueError("is damaged")
    sums = {name: _file_sum(pair) for name, pair in files.items()}
    return Manifest(step, values, sums, run, job, number)


def _file_sum(pair: Any) -> FileChecksum:
    if not isinstance(pair, list) or len(pair) != 2 or not all(isinstance(number, int) for number in pair):
        raise ValueError("is damaged")
    return FileChecksum(*pair)


def _sum(fields: Mapping[str, Any]) -> int:
    return zlib.crc32(json.dumps(fields, separators=(",", ":"), sort_keys=True).encode())
