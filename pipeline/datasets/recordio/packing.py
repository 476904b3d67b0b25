"""Build .lst files from a directory of images, and records from a list, as MXNet's im2rec.py does."""

import math
import os
import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from io import BytesIO
from multiprocessing import Pool
from pathlib import Path

from PIL import Image as Pillow

from pipeline.datasets.image_io import decode, to_rgb
from pipeline.datasets.recordio.index_files import ListEntry
from pipeline.datasets.recordio.record import ImageRecord, pack
from pipeline.errors import UserError

ORDER = 100  # the seed that im2rec.py shuffles with: the same folder gives the same list


def list_images(root: Path, suffixes: Sequence[str], *, recursive: bool) -> tuple[list[ListEntry], list[str]]:
    """Return the images under `root` sorted by name, and their directories, whose positions are the labels.

    Without `recursive`, only `root` itself is listed, with label 0.
    """
    entries: list[ListEntry] = []
    directories: list[str] = []
    for place, below, files in os.walk(root, followlinks=True):
        below.sort()
        names = [file for file in sorted(files) if os.path.splitext(file)[1].lower() in suffixes]
        directory = os.path.relpath(place, root)
        for file in names:
            entries.append(
                ListEntry(len(entries), (float(len(directories)),), os.path.normpath(os.path.join(directory, file)))
            )
        directories += [directory] if names else []
        if not recursive:
            break
    return entries, directories


def shuffled(images: Sequence[ListEntry]) -> list[ListEntry]:
    """Shuffle with im2rec.py's fixed seed; every image keeps its number."""
    order = list(images)
    random.Random(ORDER).shuffle(order)
    return order


def split_lists(
    images: Sequence[ListEntry], *, chunks: int, train: float, test: float
) -> Iterator[tuple[str, list[ListEntry]]]:
    """Yield (file name suffix, images) for every list; `train` and `test` are fractions of a chunk.

    >>> images = [ListEntry(number, (0.0,), "x.jpg") for number in range(10)]
    >>> [(name, len(listed)) for name, listed in split_lists(images, chunks=1, train=0.75, test=0.1)]
    [('_test', 1), ('_val', 2), ('_train', 7)]
    """
    size = math.ceil(len(images) / chunks)
    for chunk in range(chunks):
        name = f"_{chunk}" if chunks > 1 else ""
        listed = list(images[chunk * size : (chunk + 1) * size])
        if train == 1:
            yield name, listed
            continue
        tested = int(size * test)
        trained = int(size * train)
        if test:
            yield f"{name}_test", listed[:tested]
        if train + test < 1:
            yield f"{name}_val", listed[tested + trained :]
        yield f"{name}_train", listed[tested : tested + trained]


@dataclass(frozen=True, kw_only=True)
class Encoding:
    """How an image is stored; `resize` is the length of its shorter side in pixels, and 0 keeps the size.

    `color`: 1 colour, 0 grey, -1 unchanged. `quality`: 1 to 100 for a JPEG; for a PNG, the compression level 1 to 9.
    """

    pass_through: bool = False
    center_crop: bool = False
    resize: int = 0
    color: int = 1
    quality: int = 95
    suffix: str = ".jpg"

    def __call__(self, path: Path) -> bytes:
        """Return the encoded bytes of the image in `path`.

        Raises:
            UserError: the file is unreadable or not an image.
        """
        if self.pass_through:
            try:
                return path.read_bytes()
            except OSError as error:
                raise UserError(f"{path}: cannot be read ({os.strerror(error.errno or 0)})") from error
        image = decode(path, place=path, convert=_as_stored if self.color == -1 else to_rgb)
        if self.center_crop:
            image = _center_square(image)
        if self.resize:
            image = _resized(image, self.resize)
        return self._encoded(image.convert("L") if self.color == 0 else image)

    def _encoded(self, image: Pillow.Image) -> bytes:
        file = BytesIO()
        if self.suffix == ".png":
            image.save(file, "PNG", compress_level=min(self.quality, 9))
        else:
            image.save(file, "JPEG", quality=self.quality)
        return file.getvalue()


def _as_stored(image: Pillow.Image) -> Pillow.Image:
    return image.copy() if image.mode == "L" else to_rgb(image)


def _center_square(image: Pillow.Image) -> Pillow.Image:
    side = min(image.size)
    left = (image.width - side) // 2
    top = (image.height - side) // 2
    return image.crop((left, top, left + side, top + side))


def _resized(image: Pillow.Image, short: int) -> Pillow.Image:
    width, height = (side * short // min(image.size) for side in image.size)
    return image.resize((width, height), Pillow.Resampling.BILINEAR)


def encode_records(
    images: Iterable[ListEntry],
    root: Path,
    encoding: Encoding,
    *,
    all_labels: bool,
    processes: int,
    say: Callable[[str], None],
) -> Iterator[tuple[int, bytes]]:
    """Yield (number, record) for every image, in order; unreadable ones are reported and skipped."""
    make = partial(_record, root=root, encoding=encoding, all_labels=all_labels)
    if processes > 1:
        with Pool(processes) as pool:
            yield from _readable(pool.imap(make, images, chunksize=16), say)
    else:
        yield from _readable(map(make, images), say)


def _readable(made: Iterable[tuple[int, bytes] | str], log: Callable[[str], None]) -> Iterator[tuple[int, bytes]]:
    for record in made:
        if isinstance(record, str):
            log(f"skipped: {record}")
        else:
            yield record


def _record(listed: ListEntry, *, root: Path, encoding: Encoding, all_labels: bool) -> tuple[int, bytes] | str:
    """Return (number, record), or an error message."""
    label = listed.labels if all_labels and len(listed.labels) > 1 else listed.labels[0]
    path = root / listed.path
    if "\\" in listed.path and not os.path.exists(path):  # a list that was made on Windows
        path = root / listed.path.replace("\\", "/")
    try:
        return listed.number, pack(ImageRecord(label, listed.number, encoding(path)))
    except UserError as error:
        return str(error)
