"""ImageNet as tensorpack packs it and ChocoSGD reads it: train.lmdb and val.lmdb, in DIR or in DIR/lmdb.

    key         value, in MessagePack
    00000000    [encoded image, class]      either may be a NumPy value, as msgpack-numpy writes it
    __keys__    [00000000, ...]             optional

The transforms are imagefolder's, so the same images give the same samples. Nothing is unpickled or written.
"""

import os
import threading
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from io import BytesIO
from operator import index as whole_number
from pathlib import Path
from typing import Any, override

import lmdb
import msgpack
import numpy as np
import torch
from numpy.typing import NDArray

from pipeline.datasets.base import Options, Split, Splits, epoch_and_index, required_data_dir
from pipeline.datasets.image_io import EncodedImages
from pipeline.datasets.images import Images
from pipeline.datasets.transforms import Step
from pipeline.datasets.vision.imagefolder import treatments
from pipeline.errors import UserError
from pipeline.loading.loader import Key

NUM_CLASSES = 1000  # counting the classes would read the whole file
# Keys of the entries that are not samples.
KEYS = b"__keys__"
LENGTH = b"__len__"
_REMEDY = "pass --data DIR with train.lmdb and val.lmdb in it"
_NOT_MESSAGEPACK = (ValueError, TypeError, KeyError, msgpack.UnpackException)

# LMDB lets a process open a file only once, and workers may be threads of one process.
_OPEN: dict[tuple[int, int], lmdb.Environment] = {}  # (device, inode) -> open database
_OPENING = threading.Lock()


@dataclass(frozen=True, eq=False)
class LmdbImages(EncodedImages):
    """The images in an LMDB; calling this object with an index decodes that image."""

    path: Path
    keys: NDArray[np.bytes_]  # (size,)

    @override
    def encoded(self, index: int) -> BytesIO:
        return BytesIO(self.entry(index)[0])

    @override
    def place(self, index: int) -> str:
        return f"{self.path}, key {self.keys[index].decode(errors='replace')}"

    def entry(self, index: int) -> tuple[bytes, int]:
        """Return the encoded image and its class.

        Raises:
            UserError: the entry has another format.
        """
        try:
            with _opened(self.path).begin() as reading:
                image, label = msgpack.unpackb(reading.get(bytes(self.keys[index])), raw=True, object_hook=_array)
            image = memoryview(image).tobytes()
            label = whole_number(np.asarray(label).item())
        except (*_NOT_MESSAGEPACK, lmdb.Error):
            raise UserError(
                f"{self.place(index)}: expected an image and its class in MessagePack; "
                "pack it again with TENSORPACK_SERIALIZE=msgpack, or use --dataset imagenet with image directories"
            ) from None
        if not 0 <= label < NUM_CLASSES:
            raise UserError(f"{self.place(index)}: label {label} is outside the class range 0 to {NUM_CLASSES - 1}")
        return image, label


@dataclass(frozen=True, eq=False)
class LmdbLabels:
    """The classes of `images` as targets, read on demand."""

    images: LmdbImages

    def __len__(self) -> int:
        return len(self.images.keys)

    def __getitem__(self, key: Key) -> tuple[torch.Tensor, ...]:
        _, index = epoch_and_index(key)
        return (torch.tensor(self.images.entry(index)[1]),)


def load(options: Options) -> Splits:
    """Load ImageNet, by default at 224 pixels; warn if there is no val.lmdb.

    Raises:
        UserError: train.lmdb is missing, or a database is empty, truncated or of another format.
    """
    data_dir = required_data_dir(options.data_dir, what="imagenet-lmdb", remedy=_REMEDY)
    names = ("train.lmdb",) if options.training else ("train.lmdb", "val.lmdb")  # val.lmdb may replace train.lmdb
    candidates = [directory / name for name in names for directory in (data_dir, data_dir / "lmdb")]
    train_path = next((path for path in candidates if path.exists()), None)
    if train_path is None:
        raise UserError(f"imagenet-lmdb: no {names[-1]} in {data_dir} or {data_dir / 'lmdb'}; {_REMEDY}")
    directory = train_path.parent
    training, validation = treatments(options.image_size or 224)
    train = _split(train_path, training, options.seed)
    val = directory / "val.lmdb"
    if options.validation and not val.exists():
        options.warn(f"imagenet-lmdb: no {val}; training continues without validation")
    return Splits(train, _split(val, validation, options.seed) if options.validation and val.exists() else None)


def _split(path: Path, transform: Step, seed: int) -> Split:
    try:
        keys = _keys(path)
    except (lmdb.Error, OSError) as error:
        reason = str(error).removeprefix(f"{path}: ")
        raise UserError(f"{path}: cannot be read as an LMDB ({reason}); {_REMEDY}") from None
    if not keys:
        raise UserError(f"{path}: contains no images; {_REMEDY}")
    images = LmdbImages(path, np.array(keys))
    images.entry(0)  # detect another format before training
    inputs = Images(images, len(keys), transform, seed)
    return Split(inputs=inputs, targets=LmdbLabels(images), size=len(keys), num_classes=NUM_CLASSES)


def _keys(path: Path) -> list[bytes]:
    """Return the stored key list, which avoids a full scan, or else all keys in order."""
    with _opened(path).begin() as reading:
        with suppress(*_NOT_MESSAGEPACK):
            return [memoryview(key).tobytes() for key in msgpack.unpackb(reading.get(KEYS), raw=True)]
        return [key for key in reading.cursor().iternext(values=False) if key not in (KEYS, LENGTH)]


def _opened(path: Path) -> lmdb.Environment:
    """Return the open database at `path`, a file or a directory with data.mdb."""
    file = os.stat(path / "data.mdb" if path.is_dir() else path)
    identity = file.st_dev, file.st_ino
    if identity in _OPEN:
        return _OPEN[identity]
    with _OPENING:
        if identity not in _OPEN:
            environment = lmdb.open(str(path), subdir=path.is_dir(), readonly=True, lock=False, readahead=False)
            needed = (environment.info()["last_pgno"] + 1) * environment.stat()["psize"]
            if file.st_size < needed:  # reading past the end would kill the process with SIGBUS
                environment.close()
                raise UserError(f"{path}: truncated after {file.st_size} of {needed} bytes; copy it again")
            _OPEN[identity] = environment
        return _OPEN[identity]


def _array(written: Mapping[bytes, Any]) -> NDArray[Any]:
    """Decode an array written by msgpack-numpy, whose own reader would unpickle object arrays."""
    return np.frombuffer(written[b"data"], dtype=np.dtype(written[b"type"]))
