"""The text files next to a .rec: .idx has its record offsets, .lst the images that it was made from.

.idx    number <tab> offset                                     17  0
.lst    number <tab> label [<tab> label ...] <tab> path         17  3.000000  ape/17.jpg
"""

import math
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from pipeline.core.limits import quoted

LARGEST_LABEL = float(np.finfo(np.float32).max)


class ListEntry(NamedTuple):
    """A line of a .lst; `path` is relative to the image root."""

    number: int
    labels: tuple[float, ...]
    path: str


def index_line(number: int, offset: int) -> str:
    return f"{number}\t{offset}\n"


def read_offsets(index: Path) -> NDArray[np.int64]:
    """Return the sorted offsets of an .idx, (records,); the keys are ignored.

    Raises:
        ValueError: the file is not an index.
    """
    try:
        offsets = np.array(index.read_bytes().split()[1::2], dtype=np.int64)
    except OverflowError as error:
        raise ValueError(f"{index} contains a number that is not a valid offset") from error
    offsets.sort()
    return offsets


def list_line(listed: ListEntry) -> str:
    return "\t".join((str(listed.number), *(f"{label:f}" for label in listed.labels), listed.path)) + "\n"


def read_list(lines: Iterable[str], say: Callable[[str], None]) -> Iterator[ListEntry]:
    """Yield the images of a .lst, and report each malformed line through `say`.

    As in MXNet, only tabs separate fields, and white space around a line or a field is dropped.
    """
    for place, line in enumerate(lines, start=1):
        if not line.strip():
            continue
        try:
            yield _listed([field.strip() for field in line.strip().split("\t")])
        except ValueError as error:
            say(f"line {place} skipped: {error}")


def _listed(fields: list[str]) -> ListEntry:
    if len(fields) < 3:
        raise ValueError("expected an index, a label and a path separated by tabs")
    try:
        number = int(fields[0])
        labels = tuple(map(float, fields[1:-1]))
    except ValueError:
        raise ValueError(
            f"expected an integer index and labels such as 3 or 3.0, without quotes; found {quoted(fields[:-1])}"
        ) from None
    if "\0" in fields[-1]:
        raise ValueError(f"the path {quoted(fields[-1])} contains a NUL character")
    if not 0 <= number < 2**64:
        raise ValueError("expected a number from 0 to 2**64 - 1 in the first field")
    if any(LARGEST_LABEL < abs(label) < math.inf for label in labels):
        raise ValueError("expected labels that fit into float32")
    return ListEntry(number, labels, fields[-1])
