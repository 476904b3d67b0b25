"""RecordIO's container format: a sequence of byte records.

    0a 23 d7 ce | flag (3 bits), length (29 bits) | data | zeros up to a multiple of 4

    flag 0          a whole record
    flags 1 2 2 3   first, middle and last chunk of a record

At offsets that are multiples of 4, the magic bytes occur only at the start of a chunk. A record that contains them at
such an offset is split there and they are dropped; the reader puts them back. Integers are little-endian.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from typing import NamedTuple

from pipeline.errors import UserError

MAGIC = 0xCED7230A
MAGIC_BYTES = MAGIC.to_bytes(4, "little")
HEAD = struct.Struct("<II")
LONGEST = 2**29 - 1  # bytes
WHOLE, FIRST, MIDDLE, LAST = range(4)


class Chunk(NamedTuple):
    """A chunk's offset in the file (`at`), and the range of its data."""

    flag: int
    at: int
    start: int
    stop: int

    @property
    def begins_a_record(self) -> bool:
        return self.flag in (WHOLE, FIRST)


def frame(record: bytes) -> bytes:
    """Encode a record as it is stored in the file.

    >>> frame(b"hello").hex(" ", 4)
    '0a23d7ce 05000000 68656c6c 6f000000'
    """
    if len(record) > LONGEST:
        raise UserError(f"a record of {len(record)} bytes; RecordIO holds {LONGEST} at most")
    pieces = list(_cut_at_magic(record))
    flags = [WHOLE] if len(pieces) == 1 else [FIRST, *[MIDDLE] * (len(pieces) - 2), LAST]
    chunks = [HEAD.pack(MAGIC, flag << 29 | len(piece)) + piece for flag, piece in zip(flags, pieces, strict=True)]
    return b"".join((*chunks, bytes(-len(record) % 4)))


def _cut_at_magic(record: bytes) -> Iterator[bytes]:
    start = at = 0
    while (at := record.find(MAGIC_BYTES, at)) >= 0:
        if at % 4:
            at += 1
            continue
        yield record[start:at]
        start = at = at + 4
    yield record[start:]


def unframe(data: bytes) -> bytes:
    """Decode the single record in `data`.

    Raises:
        ValueError: as `chunks`, or there is not exactly one record.
    """
    found = list(chunks(lambda at, length: data[at : at + length], len(data)))
    if sum(chunk.begins_a_record for chunk in found) != 1:
        raise ValueError(f"{len(data)} bytes hold several records, or none")
    return MAGIC_BYTES.join([data[chunk.start : chunk.stop] for chunk in found])


def chunks(read: Callable[[int, int], bytes], size: int) -> Iterator[Chunk]:
    """Yield the chunks of a file of `size` bytes, which is accessed through `read(at, length)`.

    Raises:
        ValueError: a chunk header is invalid, or the file is truncated.
    """
    at, inside = 0, False
    while at < size:
        head = read(at, HEAD.size)
        if len(head) < HEAD.size:
            raise ValueError(f"truncated: the file ends at byte {size}, in the head of a record")
        magic, word = HEAD.unpack(head)
        flag, length = word >> 29, word & LONGEST
        if magic != MAGIC or flag not in ((MIDDLE, LAST) if inside else (WHOLE, FIRST)):
            raise ValueError(f"not RecordIO: found {head.hex()} at byte {at}, expected a record header")
        chunk = Chunk(flag, at, at + HEAD.size, at + HEAD.size + length)
        at, inside = chunk.stop + -length % 4, flag in (FIRST, MIDDLE)
        if at > size:
            raise ValueError(f"truncated: the record at byte {chunk.at} ends at byte {at}, the file at {size}")
        yield chunk
    if inside:
        raise ValueError(f"truncated: the file ends at byte {size}, between two parts of a record")
