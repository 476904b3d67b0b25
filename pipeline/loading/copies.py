"""Notice a data set that gives all pipelines the same samples, whatever their indices.

Such a data set draws from a generator of its own, which starts in the same state on all ranks. Masks and unequal shares
would hide that in batches, so the ranks compare samples that have not been collated.
"""

import io
import os
import zlib
from collections import UserDict
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import fields, is_dataclass
from enum import Enum
from numbers import Number
from typing import Any, override

import numpy as np
import torch
from PIL.Image import Image
from PIL.ImageFile import ImageFile
from torch import Tensor

from pipeline.core.log import get_logger
from pipeline.loading.loader_options import LoaderOptions
from pipeline.loading.sample_reader import SampleReader
from pipeline.loading.startup_process import StartupProcess
from pipeline.loading.user_data import is_only_stored
from pipeline.models.checksums import fast_checksum
from pipeline.models.sample_walker import SampleWalker

logger = get_logger(__name__)

REPEATED_READS = 3  # how often one index is read
_MAX_OBJECTS = 64  # most objects per sample whose attributes are searched
_DIGESTED_BYTES = 1 << 16  # leading bytes of an image's file that identify the image


def sample_digest(sample: Any) -> int | None:
    """Return a checksum of a sample in any format, the same in every process; None unless all of it can be read.

    Never raises, decodes an image, seeks in a file or runs a lazy mapping's `__getitem__`. The result is never stored.

    >>> sample_digest({"a": [1, 2], "b": "text"}) == sample_digest({"b": "text", "a": [1, 2]})
    True
    >>> sample_digest([1, 2]) == sample_digest([2, 1]), sample_digest([1, object()])
    (False, None)
    >>> from pathlib import Path
    >>> sample_digest((Path("a.jpg"), 0)) == sample_digest((Path("b.jpg"), 0))
    False
    """
    walker = _Digest()
    try:
        walker.add(sample)
    except Exception as error:  # a sample's own class may raise anything
        logger.debug("cannot compute a sample's checksum: %r", error)
        return None
    return walker.crc if walker.is_whole else None


def is_undecoded_image(value: Any) -> bool:
    """Return whether this is a result of `Image.open` whose pixels have yet to be read from its file."""
    if not issubclass(type(value), ImageFile) or getattr(value, "fp", None) is None:
        return False
    return bool(value.tile) or vars(value).get("_im") is None  # WebP has no tiles before it is decoded


def encoded_bytes(image: Any, limit: int = -1) -> bytes:
    """Return the content of an undecoded image's file, up to `limit` bytes, and keep the file's position."""
    position = image.fp.tell()
    image.fp.seek(0)
    try:
        return bytes(image.fp.read(limit))
    finally:
        image.fp.seek(position)


class _Digest(SampleWalker):
    crc: int | None = None
    is_whole = True
    _objects = 0

    def _add_bytes(self, data: bytes) -> None:
        self.crc = zlib.crc32(data, zlib.crc32(b"%d:" % len(data), self.crc or 0))

    @override
    def add_mapping(self, values: Mapping[Any, Any]) -> None:
        if isinstance(values, UserDict):
            self.add(values.data)
        elif isinstance(values, dict):
            super().add_mapping(dict(dict.items(values)))
        else:
            self._add_object(values)

    @override
    def add_sequence(self, values: Sequence[Any], column: str) -> None:
        if values and set(map(type, values)) <= {int, float}:
            self._add_bytes(repr(values).encode())
        else:
            super().add_sequence(values, column)

    @override
    def add_tensor(self, tensor: Tensor, column: str) -> None:
        if tensor.layout is torch.strided and not tensor.is_nested and not tensor.is_meta:
            self._add_bytes(b"%d" % fast_checksum(tensor))
        else:
            self.is_whole = False

    @override
    def add_other(self, value: Any, column: str) -> None:
        if isinstance(value, np.ndarray) and value.dtype.hasobject:
            self.add(value.tolist())
        elif is_undecoded_image(value):
            self._add_bytes(encoded_bytes(value, _DIGESTED_BYTES))
        elif isinstance(value, io.BytesIO):
            self._add_bytes(value.getvalue())
        elif isinstance(value, Image | np.ndarray | np.generic):
            self._add_bytes(value.tobytes())
        elif isinstance(value, bytes | bytearray | memoryview):
            self._add_bytes(bytes(value))
        elif isinstance(value, os.PathLike):
            self.add(os.fspath(value))
        elif value is None or isinstance(value, str | Number | Enum | torch.dtype):
            self._add_bytes(repr(value).encode(errors="replace"))
        elif hasattr(type(value), "iloc"):  # a row or a frame of pandas
            self.add_other(np.asarray(value), column)
        else:
            self._add_object(value)

    def _add_object(self, value: Any) -> None:
        self._objects += 1
        attributes = getattr(value, "__dict__", None)
        if is_dataclass(value):  # a dataclass may have slots
            attributes = {field.name: getattr(value, field.name, None) for field in fields(value)}
        if isinstance(attributes, Mapping) and attributes and self._objects <= _MAX_OBJECTS:
            self.add(attributes)
        else:
            self.is_whole = False


def digest_of_draws(samples: SampleReader, options: LoaderOptions) -> int | None:
    """Return a checksum of what this pipeline draws first from the data set's own state; None if it draws nothing.

    Each pipeline reads a different index, so equal checksums mean copies. An index that always gives the same sample
    has no checksum, since a data set may well repeat its rows. Call this before any other read, since ranks make
    unequal numbers of other reads.
    """
    if options.pipelines == 1 or is_only_stored(samples.data):
        return None
    try:
        size = len(samples)
        if size < options.pipelines:
            return None
        key = (0, size * options.pipeline // options.pipelines)
        # A separate process gets this pipeline's seed, as the training's loader processes will.
        with closing(StartupProcess(options, [samples], seed=options.worker_seed(key))) as process:
            digests = process.call(_digests, samples, key)
    except Exception as error:  # later reads report the error
        logger.debug("the pipelines' first samples cannot be compared: %r", error)
        return None
    return sample_digest(digests) if len(set(digests)) > 1 else None


def _digests(samples: SampleReader, key: tuple[int, int]) -> list[int | None]:
    read = samples.whole if samples.gives_whole_batches else lambda keys: samples.one(key)
    return [sample_digest(read([key])) for _ in range(REPEATED_READS)]
