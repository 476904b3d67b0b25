"""Convert messages (NamedTuples) to JSON objects and back. msgspec checks the field types.

    class NextBatch(NamedTuple):       fields_of(NextBatch(0, 7))  ──►  {"segment": 0, "k": 7}
        segment: int                   read(NextBatch, ...)        ◄──  {"segment": 0, "k": 7}
        k: int                                     Malformed       ◄──  {"segment": 0, "k": "7"}

The text itself goes through `json`, because reported metrics may be NaN or infinite.
"""

import json
import re
from collections.abc import Mapping
from dataclasses import asdict
from functools import cache
from reprlib import repr as shortened
from typing import Any

import msgspec

from pipeline.core.io.safe_parse import parse_json

Message = tuple[Any, ...]  # a NamedTuple

SHORT_KEYS = {"name": "type", "number": "n", "generation": "g", "acked": "a"}  # field -> its key on the wire
_MISSING = object()

_encode = json.JSONEncoder(separators=(",", ":"), default=asdict).encode


class Malformed(ValueError):
    """An invalid message. The receiver drops it."""


def write(message: Message, **around: Any) -> bytes:
    """Encode a message, with the extra keys of `around`, as compact JSON."""
    fields = fields_of(message)
    return encode({**around, **fields} if around else fields)


def encode(fields: Mapping[str, Any]) -> bytes:
    """Encode a mapping as a compact JSON object."""
    return _encode(fields).encode()


def joined(one: bytes, other: bytes) -> bytes:
    """Merge two encoded JSON objects, so that a body shared by many messages is encoded once.

    >>> joined(b'{"n":7}', b'{"waves":41}'), joined(b'{"n":7}', b"{}")
    (b'{"n":7,"waves":41}', b'{"n":7}')
    """
    return one if other == b"{}" else one[:-1] + b"," + other[1:]


def parse(payload: bytes) -> dict[str, Any]:
    """Decode a received payload to a JSON object, or raise `Malformed`."""
    try:
        raw = parse_json(payload.decode())
    except ValueError:
        raise Malformed("not JSON") from None
    if not isinstance(raw, dict):
        raise Malformed("not a JSON object")
    return raw


def fields_of(message: Message) -> dict[str, Any]:
    """Return a message's fields by their keys on the wire."""
    return dict(zip(_wire_fields(type(message)), message, strict=True))


def read[T](cls: type[T], raw: Mapping[str, Any], what: str) -> T:
    """Build a message of class `cls` from a JSON object, ignoring unknown keys; `what` names it in errors.

    Raises:
        Malformed: a field is missing, has the wrong type, or fails its class's own checks.
    """
    fields = _wire_fields(cls)  # type: ignore[arg-type]
    values = [raw.get(key, default) for key, default in fields.items()]
    if _MISSING in values:
        raise Malformed(f"{what}: {list(fields)[values.index(_MISSING)]} is missing")
    try:
        return msgspec.convert(values, cls)
    except msgspec.ValidationError as error:
        reason, _, path = str(error).rpartition(" - at `$")
        index = re.match(r"\[(\d+)", path)
        if index is None:
            raise Malformed(f"{what}: {error}") from None
        key = list(fields)[int(index[1])]
        raise Malformed(f"{what}: {key} = {shortened(raw[key])}: {reason}") from None


@cache
def _wire_fields(cls: Any) -> dict[str, Any]:
    """Return the wire key and the default of each field of a message class, in order."""
    return {SHORT_KEYS.get(name, name): cls._field_defaults.get(name, _MISSING) for name in cls._fields}
