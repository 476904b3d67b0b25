"""An image in a record: 24 bytes of header, its labels where there are several, the bytes of a JPEG or PNG.

flag (4)   label (4)   number (8)   0 (8)   | image             flag 0: the label is stored in the header
flag k     0           number       0       | k labels | image  each label is a float32
"""

import struct
from typing import NamedTuple

HEADER = struct.Struct("<IfQQ")


class ImageRecord(NamedTuple):
    """An encoded image with its ID and label. `label` is a tuple if it was packed as a list, even of length 1."""

    label: float | tuple[float, ...]
    number: int
    image: bytes

    def only_label(self) -> float:
        """Return the single label.

        Raises:
            ValueError: the record has several labels, or none.
        """
        if not isinstance(self.label, tuple):
            return self.label
        if len(self.label) != 1:
            raise ValueError(f"has {len(self.label)} labels, expected 1")
        return self.label[0]


def pack(record: ImageRecord) -> bytes:
    """Serialise an image record."""
    if not isinstance(record.label, tuple):
        return HEADER.pack(0, record.label, record.number, 0) + record.image
    labels = struct.pack(f"<{len(record.label)}f", *record.label)
    return HEADER.pack(len(record.label), 0.0, record.number, 0) + labels + record.image


def unpack(data: bytes) -> ImageRecord:
    """Parse an image record.

    Raises:
        ValueError: `data` is too short.
    """
    if len(data) < HEADER.size:
        raise ValueError(f"the record has {len(data)} bytes, but an image record needs {HEADER.size} for its header")
    count, label, number, _ = HEADER.unpack_from(data)
    start = HEADER.size + 4 * count
    if len(data) < start:
        raise ValueError(f"the record has {len(data)} bytes, too few for the {count} labels that its header declares")
    labels = struct.unpack_from(f"<{count}f", data, HEADER.size)
    return ImageRecord(labels if count else label, number, data[start:])
