"""--fast-decode: draw the random crop first, and then decode no more of a JPEG than the crop needs.

    +------------+
    |   +----+   |      the rows below the crop are not decoded
    |   |crop|   |      a crop of twice the output's side or more is decoded at a reduced scale
    |   +----+   |      libjpeg-turbo takes its faster approximations
    +- - - - - - +      torch resizes with SIMD, and with antialiasing as Pillow does

The crops are the same as `RandomResizedCrop`'s. Pillow decodes whatever is not a plain and complete JPEG.
"""

import struct
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor
from torchvision.transforms.v2 import functional as F

from pipeline.datasets.image_io import EncodedImages, decode, to_rgb, unreadable
from pipeline.datasets.transforms import Image, RandomResizedCrop

_START_OF_IMAGE = b"\xff\xd8"
_END_OF_IMAGE = b"\xff\xd9"
_BASELINE_FRAME = 0xFFC0
_SEGMENT = struct.Struct(">HH")  # marker, length
_FRAME = struct.Struct(">BHHB")  # bits, height, width, channels
_SCALES = (8, 4, 2, 1)
MAX_PIXELS = 50_000_000  # larger images go to Pillow, which has a limit


class EncodedImage(NamedTuple):
    data: bytes
    place: str


@dataclass(frozen=True, eq=False)
class Undecoded:
    """Reads the bytes of `images`, for `DecodedCrop`."""

    images: EncodedImages

    def place(self, index: int) -> str:
        return self.images.place(index)

    def __call__(self, index: int) -> EncodedImage:
        source = self.images.encoded(index)
        place = self.place(index)
        try:
            return EncodedImage(source.read_bytes() if isinstance(source, Path) else source.read(), place)
        except OSError as error:
            raise unreadable(place, error) from error


class _Frame(NamedTuple):
    """A JPEG's size, and the position of the two bytes that give its height."""

    height: int
    width: int
    height_at: int


@dataclass(frozen=True)
class DecodedCrop:
    """Decodes and crops an `EncodedImage` to (3, size, size) uint8, or to a PIL image."""

    crop: RandomResizedCrop
    as_pil: bool = False  # the policies of --auto-augment are faster on PIL images

    def __call__(self, image: EncodedImage, generator: torch.Generator) -> Image:
        frame = _baseline_frame(image.data)
        if frame is None:
            return self.crop(self._decoded_by_pillow(image), generator)
        box = self.crop.box(frame.height, frame.width, generator)
        size = [self.crop.size, self.crop.size]
        try:
            pixels = _decoded_box(image.data, frame, box, self.crop.size)
        except ValueError:  # Pillow reads more kinds of file, and explains why it cannot read the others
            return F.resized_crop(self._decoded_by_pillow(image), *box, size, antialias=True)
        resized = torch.nn.functional.interpolate(pixels[None], size, mode="bilinear", antialias=True)[0]
        return F.to_pil_image(resized) if self.as_pil else resized

    def _decoded_by_pillow(self, image: EncodedImage) -> Image:
        return decode(BytesIO(image.data), place=image.place, convert=to_rgb)


def _baseline_frame(data: bytes) -> _Frame | None:
    """Return the frame of a complete baseline JPEG in grey or colour; None for any other file."""
    if not (data.startswith(_START_OF_IMAGE) and data.endswith(_END_OF_IMAGE)):
        return None
    position = len(_START_OF_IMAGE)
    while position + _SEGMENT.size + _FRAME.size < len(data):
        marker, length = _SEGMENT.unpack_from(data, position)
        if marker == _BASELINE_FRAME:
            _, height, width, channels = _FRAME.unpack_from(data, position + _SEGMENT.size)
            is_plain = channels in (1, 3) and 0 < height * width <= MAX_PIXELS
            return _Frame(height, width, position + _SEGMENT.size + 1) if is_plain else None
        if not (0xFFE0 <= marker <= 0xFFFE or marker in (0xFFC4, 0xFFDB, 0xFFDD)):  # metadata, or tables
            return None
        position += 2 + length
    return None


def _decoded_box(data: bytes, frame: _Frame, box: tuple[int, int, int, int], size: int) -> Tensor:
    """Return the pixels of (top, left, height, width), (3, ...) uint8, scaled down to no less than `size`."""
    import simplejpeg  # only --fast-decode needs it

    top, left, height, width = box
    bottom = top + height
    shortened = bytearray(data)  # a decoder that is told a smaller height stops there
    struct.pack_into(">H", shortened, frame.height_at, bottom)
    scale = next(scale for scale in _SCALES if scale == 1 or min(height, width) >= scale * size)
    pixels = simplejpeg.decode_jpeg(
        shortened,
        fastdct=True,
        fastupsample=True,
        min_height=bottom // scale,
        min_width=frame.width // scale,
        strict=False,  # ignore the warning about rows that are left over
    )
    zoom = pixels.shape[1] / frame.width
    columns = slice(round(left * zoom), round((left + width) * zoom))
    return torch.from_numpy(pixels[round(top * zoom) :, columns].copy()).permute(2, 0, 1)
