"""Decode an image file of any Pillow mode to 8-bit RGB.

Pillow's convert("RGB") clips values above 255, which turns images of more than 8 bits white. Here the values are scaled
by their range:

    I;16, I;16B ...           0..65535      16-bit grey, as PNG, TIFF and PGM hold it
    I  (32-bit integers)      0..65535 from a PNG or PGM; else the smallest of 255, 65535, 2^31 - 1 that holds them
    F  (floats)               the smallest of 1, 255, 65535 that holds them
"""

import os
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from io import BytesIO
from pathlib import Path
from typing import IO

import numpy as np
from numpy.typing import NDArray
from PIL import ExifTags, ImageCms, ImageOps, UnidentifiedImageError
from PIL import Image as Pillow

from pipeline.errors import DamagedSample, UserError

SUFFIXES = (".jpg", ".jpeg", ".png", ".ppm", ".bmp", ".pgm", ".tif", ".tiff", ".webp")
_PREMULTIPLIED = {"La": "LA", "RGBa": "RGBA"}  # Pillow can convert each key only to its value
_RANGES = {"I": (255, 65535, 2**31 - 1), "F": (1, 255, 65535)}
_NETPBM = ("PNG", "PPM")  # formats whose mode I means 16 bits
MEGAPIXEL = 1e6


class EncodedImages(ABC):
    """Image files by index, wherever they are stored; calling the object with an index decodes that image."""

    @abstractmethod
    def encoded(self, index: int) -> Path | IO[bytes]:
        """Return the image's file, or its bytes as a file object."""

    @abstractmethod
    def place(self, index: int) -> str:
        """Return where the image is, for messages."""

    def size(self, index: int) -> tuple[int, int] | None:
        """Return (width, height) from the image's header, or None."""
        return size_of(self.encoded(index))

    def __call__(self, index: int) -> Pillow.Image:
        return decode(self.encoded(index), place=self.place(index), convert=to_rgb)


def is_image_name(file_name: str) -> bool:
    return file_name.lower().endswith(SUFFIXES) and not file_name.startswith(".")


def decode(
    source: Path | IO[bytes], *, place: Path | str, convert: Callable[[Pillow.Image], Pillow.Image]
) -> Pillow.Image:
    """Open an image and return `convert(image)`; `place` names it in error messages.

    Raises:
        DamagedSample: the file is damaged, not an image, or above Pillow's size limit.
        UserError: the file system cannot read it.
    """
    try:
        with Pillow.open(source) as image:
            return convert(image)
    except Pillow.DecompressionBombError as error:
        most = 2 * (Pillow.MAX_IMAGE_PIXELS or 0) / MEGAPIXEL
        raise DamagedSample(str(place), f"has more than {most:.0f} million pixels", "downscale it") from error
    except (OSError, SyntaxError, ValueError) as error:  # UnidentifiedImageError is an OSError
        if isinstance(error, OSError) and error.errno is not None:  # a file system error, not Pillow's
            raise unreadable(place, error) from error
        reason = "unknown format" if isinstance(error, UnidentifiedImageError) else str(error).split("\n")[0]
        raise DamagedSample(str(place), f"not a readable image ({reason})", "replace it") from error


def unreadable(place: Path | str, error: OSError) -> UserError:
    """Return the error for a file that the file system does not deliver."""
    return UserError(f"{place}: cannot be read ({os.strerror(error.errno or 0)})")


def size_of(source: Path | IO[bytes]) -> tuple[int, int] | None:
    """Return (width, height) from the image's header, or None if that fails; `decode` reports the reason later."""
    try:
        with Pillow.open(source) as image:
            return image.size
    except OSError, SyntaxError, ValueError, Pillow.DecompressionBombError:
        return None


def upright(data: bytes) -> IO[bytes]:
    """Return an image's file; if an EXIF tag says to turn the image, a lossless file of the turned pixels."""
    with suppress(OSError, SyntaxError, ValueError, Pillow.DecompressionBombError), Pillow.open(BytesIO(data)) as image:
        has_tags = image.info.keys() & {"exif", "xmp"}  # `getexif` would decode a PNG to look for them
        if has_tags and image.getexif().get(ExifTags.Base.Orientation, 1) != 1:
            turned = BytesIO()
            to_rgb(ImageOps.exif_transpose(image)).save(turned, "PPM")
            data = turned.getvalue()
    return BytesIO(data)  # `decode` reports a damaged file


def to_rgb(image: Pillow.Image) -> Pillow.Image:
    """Convert an image to 8-bit RGB, discarding transparency."""
    if image.mode.startswith("I;16"):
        return _grey(image, 65535)
    if image.mode in _RANGES:
        return _grey(image, _range(image))
    if image.mode == "LAB":
        return _from_lab(image)
    if image.mode in _PREMULTIPLIED:
        image = image.convert(_PREMULTIPLIED[image.mode])
    return image.convert("RGB")


def _range(image: Pillow.Image) -> int:
    if image.mode == "I" and image.format in _NETPBM:
        return 65535
    ranges = _RANGES[image.mode]
    largest = float(_pixels(image).max(initial=0))
    return next((end for end in ranges if largest <= end), ranges[-1])


def _grey(image: Pillow.Image, white: int) -> Pillow.Image:
    scaled = np.clip(_pixels(image) * (255 / white), 0, 255)
    return Pillow.fromarray(scaled.round().astype(np.uint8)).convert("RGB")


def _pixels(image: Pillow.Image) -> NDArray[np.float64]:
    """Return the values as (height, width); raises ValueError if any is not finite."""
    pixels = np.asarray(image, dtype=np.float64)
    if not np.isfinite(pixels).all():
        raise ValueError("it has non-finite pixel values")
    return pixels


def _from_lab(image: Pillow.Image) -> Pillow.Image:
    profiles = ImageCms.createProfile("LAB"), ImageCms.createProfile("sRGB")
    converted = ImageCms.profileToProfile(image, *profiles, outputMode="RGB")
    assert converted is not None  # None only for an in-place conversion
    return converted
