"""Random access to the records of .rec files, and a writer."""

import os
import re
import struct
import weakref
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple, TypeVar, override

import numpy as np
from numpy.typing import NDArray

from pipeline.datasets.recordio.index_files import index_line, read_offsets
from pipeline.datasets.recordio.record import HEADER, ImageRecord, unpack
from pipeline.errors import UserError

MAGIC = 0xCED7230A
MAGIC_BYTES = MAGIC.to_bytes(4, "little")
HEAD = struct.Struct("<II")
LONGEST = 2**29 - 1  # longest record in bytes
WHOLE, FIRST, MIDDLE, LAST = range(4)


T = TypeVar("T")
READERS = 16  # threads that read labels; disks and network file systems serve many requests at once
# The head of a chunk, the header of an image, and the label after that header if it was packed as a list.
START = np.dtype("<u4, <u4, <u4, <f4, <u8, <u8, <f4")


# RecordIO's container format: a sequence of byte records.
#
#     0a 23 d7 ce | flag (3 bits), length (29 bits) | data | zeros up to a multiple of 4
#
#     flag 0          a whole record
#     flags 1 2 2 3   first, middle and last chunk of a record
#
# At offsets that are multiples of 4, the magic bytes occur only at the start of a chunk. A record that contains them
# at such an offset is split there and they are dropped; the reader puts them back. Integers are little-endian.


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
        raise UserError(f"a record has {len(record)} bytes, but RecordIO allows at most {LONGEST}")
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
        ValueError: `chunks` fails, or there is not exactly one record.
    """
    record_chunks = list(chunks(lambda at, length: data[at : at + length], len(data)))
    if sum(chunk.begins_a_record for chunk in record_chunks) != 1:
        raise ValueError(f"expected exactly one record in the {len(data)} bytes at this offset")
    return MAGIC_BYTES.join([data[chunk.start : chunk.stop] for chunk in record_chunks])


def chunks(read: Callable[[int, int], bytes], size: int) -> Iterator[Chunk]:
    """Yield the chunks of a file of `size` bytes, which is accessed through `read(at, length)`.

    Raises:
        ValueError: a chunk header is invalid, or the file is truncated.
    """
    at = 0
    inside = False
    while at < size:
        head = read(at, HEAD.size)
        if len(head) < HEAD.size:
            raise ValueError(f"truncated: the file ends at byte {size}, inside a record header")
        magic, word = HEAD.unpack(head)
        flag = word >> 29
        length = word & LONGEST
        if magic != MAGIC or flag not in ((MIDDLE, LAST) if inside else (WHOLE, FIRST)):
            raise ValueError(f"not RecordIO: found {head.hex()} at byte {at}, expected a record header")
        chunk = Chunk(flag, at, at + HEAD.size, at + HEAD.size + length)
        at = chunk.stop + -length % 4
        inside = flag in (FIRST, MIDDLE)
        if at > size:
            raise ValueError(f"truncated: the record at byte {chunk.at} ends at byte {at}, but the file ends at {size}")
        yield chunk
    if inside:
        raise ValueError(f"truncated: the file ends at byte {size}, between two parts of a record")


class RecordFile:
    """An open .rec; processes and threads may read it at the same time, also after a fork."""

    def __init__(self, path: Path) -> None:
        self.path = path
        try:
            self._descriptor = os.open(path, os.O_RDONLY)
        except OSError as error:
            raise UserError(f"{path}: cannot be read ({os.strerror(error.errno or 0)})") from error
        weakref.finalize(self, os.close, self._descriptor)
        self.size = os.fstat(self._descriptor).st_size

    @override
    def __reduce__(self) -> tuple[Any, ...]:
        return RecordFile, (self.path,)

    def read(self, at: int, length: int) -> bytes:
        return os.pread(self._descriptor, length, at)

    def offsets(self) -> NDArray[np.int64]:
        """Return the record offsets, (records,): from the .idx if it matches the file, else by scanning.

        Raises:
            UserError: the file is truncated or not RecordIO.
        """
        indexed = self._indexed()
        if indexed is not None and self._fits(indexed):
            return indexed
        try:
            starts = [chunk.at for chunk in chunks(self.read, self.size) if chunk.begins_a_record]
        except ValueError as error:
            raise UserError(f"{self.path}: {error}; copy it again, or create it with im2rec.py") from error
        if indexed is not None and len(indexed) > len(starts):
            raise UserError(
                f"{self.path}: truncated: {len(starts)} records, but its .idx file lists {len(indexed)}; "
                "copy it again, or delete the .idx if it belongs to another file"
            )
        return np.array(starts, dtype=np.int64)

    def _indexed(self) -> NDArray[np.int64] | None:
        try:
            return read_offsets(self.path.with_suffix(".idx"))
        except OSError, ValueError:
            return None

    def _fits(self, offsets: NDArray[np.int64]) -> bool:
        """Whether the first record begins the file and the last one ends it."""
        if not len(offsets) or offsets[0] or offsets[-1] >= self.size:
            return False
        last = int(offsets[-1])
        try:
            unframe(self.read(last, self.size - last))
        except ValueError:
            return False
        return True


@dataclass(frozen=True, eq=False)
class Records:
    """The concatenated records of several files; `records[n]` returns the bytes of record n.

    Raises, when a record is read:
        UserError: the record is damaged, or has another layout; the message names file and record.
    """

    files: tuple[RecordFile, ...]
    spans: NDArray[np.int64]  # (records, 3): number of the file, first byte, end

    def __len__(self) -> int:
        return len(self.spans)

    def __getitem__(self, index: int) -> bytes:
        return self._read(index, bytes)

    def image_record(self, index: int) -> ImageRecord:
        return self._read(index, unpack)

    def _read(self, index: int, parse: Callable[[bytes], T]) -> T:
        file, start, stop = self.spans[index].tolist()
        try:
            record = unframe(self.files[file].read(start, stop - start))
        except ValueError as error:
            raise UserError(f"{self.place(index)}: {error}; regenerate the file and its .idx") from error
        except OSError as error:
            raise UserError(f"{self.place(index)}: cannot be read ({os.strerror(error.errno or 0)})") from error
        try:
            return parse(record)
        except ValueError as error:
            raise UserError(
                f"{self.place(index)}: {error}; the file is valid RecordIO, but may contain detection, multi-label or "
                "non-image data; each record must have one image and one class, so create the file with im2rec.py, "
                "without --pack-label"
            ) from error

    def place(self, index: int) -> str:
        """Return the file and offset of a record, for error messages."""
        file, start, _ = self.spans[index].tolist()
        return f"{self.files[file].path}, record at byte {start}"

    @property
    def size(self) -> int:
        """The total size of the files in bytes."""
        return sum(file.size for file in self.files)

    @property
    def offsets(self) -> NDArray[np.int64]:
        """The record offsets in the concatenation of the files, (records,)."""
        before = np.cumsum([0, *(file.size for file in self.files)])
        offsets: NDArray[np.int64] = before[self.spans[:, 0]] + self.spans[:, 1]
        return offsets

    def labels(self) -> NDArray[np.float32]:
        """Return each record's label, (records,), without reading the images.

        Raises:
            UserError: a record is not an image, or has several labels.
        """
        return self.labelled_images(faces=False)[1]

    def labelled_images(self, *, faces: bool = True) -> tuple[Records, NDArray[np.float32]]:
        """Return the records that hold an image, and the label of each, (images,); the images are not read.

        Args:
            faces: accept InsightFace's layout. Records with two numbers and no image, which say where each person's
                images are, are left out, and in a file that has them an image's first label is its class.

        Raises:
            UserError: a record is damaged, or has another layout.
        """
        with ThreadPoolExecutor(READERS) as pool:
            starts = np.frombuffer(b"".join(pool.map(self._starts, np.array_split(self.spans, READERS))), START)
        magic, word, count, label, _, _, listed = (starts[name] for name in START.names or ())
        whole = (magic == MAGIC) & (word >> 29 == WHOLE) & (np.diff(self.spans)[:, 1] == 8 + word + -word % 4)
        ranges = whole & (count == 2) & (word == HEADER.size + 8)
        if not faces or ranges.all():
            ranges[:] = False
        of_faces = np.isin(self.spans[:, 0], self.spans[ranges, 0])
        usual = whole & (word >= HEADER.size + 4 * count.astype(np.int64)) & ((count <= 1) | of_faces)
        labels = np.where(count >= 1, listed, label)
        for index in np.flatnonzero(~usual).tolist():  # a record split within its header, or a damaged one (raises)
            labels[index] = self._read(index, _first_label if of_faces[index] else _only_label)
        return replace(self, spans=self.spans[~ranges]), labels[~ranges]

    def _starts(self, spans: NDArray[np.int64]) -> bytes:
        size = START.itemsize
        return b"".join([self.files[file].read(at, size).ljust(size, b"\0") for file, at, _ in spans.tolist()])


def _only_label(record: bytes) -> float:
    return unpack(record).only_label()


def _first_label(record: bytes) -> float:
    label = unpack(record).label
    return label[0] if isinstance(label, tuple) else label


def open_records(paths: Sequence[Path]) -> Records:
    """Open the records of these files.

    Raises:
        UserError: a file is missing, truncated, empty or not RecordIO.
    """
    files = tuple(map(RecordFile, paths))
    return Records(files, np.concatenate([_spans(number, file) for number, file in enumerate(files)]))


def _spans(number: int, file: RecordFile) -> NDArray[np.int64]:
    starts = file.offsets()
    if not len(starts):
        raise UserError(f"{file.path}: contains no records; create it with im2rec.py")
    return np.stack([np.full_like(starts, number), starts, np.append(starts[1:], file.size)], axis=1)


def find_files(given: str) -> list[Path]:
    """Resolve ImageRecordIter's `path_imgrec` to files.

    The value is a `;`-separated list of files, directories (all .rec in them) or paths whose last part is a regular
    expression.

    Raises:
        UserError: an entry matches nothing.
    """
    return [path for part in given.split(";") if part for path in _find(Path(part).expanduser())]


def _find(path: Path) -> list[Path]:
    if path.is_file():
        return [path]
    directory, pattern = (path, r".*\.rec") if path.is_dir() else (path.parent, path.name)
    try:
        matching = re.compile(pattern).fullmatch
        files = sorted(file for file in directory.iterdir() if file.is_file() and matching(file.name))
    except OSError, re.error:
        files = []
    if not files:
        raise UserError(f"{path}: no such file; pass a .rec file, which im2rec.py creates from a directory of images")
    return files


class RecordWriter:
    """Writes STEM.rec and STEM.idx, under temporary names until they are complete.

    with RecordWriter(Path("pets")) as writer:
        writer.write(17, pack(ImageRecord(3.0, 17, jpeg)))
    """

    def __init__(self, stem: Path) -> None:
        self._paths = [stem.with_name(f"{stem.name}.{kind}") for kind in ("rec", "idx")]
        self._parts = [path.with_name(f"{path.name}.part") for path in self._paths]
        self._records, self._index = (part.open("wb") for part in self._parts)

    def __enter__(self) -> RecordWriter:
        return self

    def write(self, number: int, record: bytes) -> None:
        """Append a record, with `number` as its key in the index."""
        self._index.write(index_line(number, self._records.tell()).encode())
        self._records.write(frame(record))

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._records.close()
        self._index.close()
        for part, path in zip(self._parts, self._paths, strict=True):
            if kind is None:
                part.replace(path)
            else:
                part.unlink()
