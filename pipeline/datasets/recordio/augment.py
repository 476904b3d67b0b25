"""The augmentation of MXNet's ImageRecordIter, in the same order, with an explicit generator.

    8-bit RGB    ShortSide   Warp   Border   one of Crop, SizedCrop, ResizedCrop   Jitter
    tensors      ShiftHls   Lighting   RandomFlip   Standardise

Only the requested steps run. Resampling is bilinear without antialiasing, as in OpenCV.
"""

import math
from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray
from PIL import Image as Pillow
from PIL import ImageEnhance, ImageOps
from torch import Tensor
from torchvision.transforms.v2 import functional as F

from pipeline.datasets.transforms import BatchNormaliser, Chain, RandomFlip, Step, to_tensor
from pipeline.errors import UserError

Generator = torch.Generator
Box = tuple[int, int, int, int]  # left, top, right, bottom
MEAN = (123.68, 116.779, 103.939)  # ImageNet's mean red, green and blue, from 0 to 255
HUES = 180.0  # 8-bit images store hue in steps of two degrees
# Principal components of ImageNet's colours (Krizhevsky et al., ImageNet Classification with Deep Convolutional Neural
# Networks, 2012): a column each, and their standard deviations.
COMPONENTS = ((-0.5675, 0.7192, 0.4009), (-0.5808, -0.0045, -0.8140), (-0.5836, -0.6948, 0.4203))
DEVIATIONS = (55.46, 4.794, 1.148)


@dataclass(frozen=True, kw_only=True)
class Augmentation:
    """Augmentation options under MXNet's names; the default is a centre crop.

    `data_shape` is (3, height, width), lengths are in pixels and angles in degrees. The aspect ratio is drawn from 1 -
    a to 1 + a for `max_aspect_ratio` a, or from `min_aspect_ratio` to a.

    Raises:
        UserError: `random_resized_crop` is combined with another crop or scale, or there are not 3 channels.
    """

    data_shape: tuple[int, int, int] = (3, 224, 224)
    resize: int = -1
    max_rotate_angle: int = 0
    max_shear_ratio: float = 0.0
    min_random_scale: float = 1.0
    max_random_scale: float = 1.0
    min_aspect_ratio: float | None = None
    max_aspect_ratio: float = 0.0
    pad: int = 0
    fill_value: int = 127
    rand_crop: bool = False
    min_crop_size: int = -1
    max_crop_size: int = -1
    random_resized_crop: bool = False
    min_random_area: float = 1.0
    max_random_area: float = 1.0
    brightness: float = 0.0
    contrast: float = 0.0
    saturation: float = 0.0
    random_h: int = 0
    random_s: int = 0
    random_l: int = 0
    pca_noise: float = 0.0
    rand_mirror: bool = False
    mean: tuple[float, float, float] = MEAN
    std: tuple[float, float, float] = (1.0, 1.0, 1.0)

    def __post_init__(self) -> None:
        if self.data_shape[0] != 3:
            raise UserError(f"the images have {self.data_shape[0]} channels; expected 3")
        sized = self.rand_crop or self.max_crop_size > 0 or self.min_crop_size > 0
        if self.random_resized_crop and (sized or (self.min_random_scale, self.max_random_scale) != (1, 1)):
            raise UserError(
                "a random resized crop chooses its own size and position; remove the other crop, size and scale options"
            )

    def chain(self) -> Chain:
        """Return the transform from an RGB PIL image to (3, height, width) float32."""
        hls = (self.random_h, self.random_l, self.random_s)
        jitter = (self.brightness, self.contrast, self.saturation)
        steps: tuple[tuple[bool, Step], ...] = (
            (self.resize > 0, ShortSide(self.resize)),
            (self._warps(), self._warp()),
            (self.pad > 0, Border(self.pad, self.fill_value)),
            (True, self._crop()),
            (any(jitter), Jitter(*jitter)),
            (True, to_floats if any(hls) or self.pca_noise > 0 else to_tensor),  # uint8 can be normalised on a GPU
            (any(hls), ShiftHls(*hls)),
            (self.pca_noise > 0, Lighting(self.pca_noise)),
            (self.rand_mirror, RandomFlip()),
            (True, Standardise(self.mean, self.std)),
        )
        return Chain(tuple(step for wanted, step in steps if wanted))

    def _ratios(self) -> tuple[float, float]:
        if self.min_aspect_ratio is not None:
            return self.min_aspect_ratio, self.max_aspect_ratio
        return 1 - self.max_aspect_ratio, 1 + self.max_aspect_ratio

    def _warp(self) -> Warp:
        return Warp(
            angle=self.max_rotate_angle,
            shear=self.max_shear_ratio,
            scales=(self.min_random_scale, self.max_random_scale),
            ratios=(1.0, 1.0) if self.random_resized_crop else self._ratios(),  # ResizedCrop draws its own ratio
            fill=self.fill_value,
        )

    def _warps(self) -> bool:
        return self._warp() != Warp(angle=0, shear=0.0, scales=(1.0, 1.0), ratios=(1.0, 1.0), fill=self.fill_value)

    def _crop(self) -> Step:
        _, height, width = self.data_shape
        plain = Crop(height, width, at_random=self.rand_crop)
        if self.random_resized_crop:
            return ResizedCrop(plain, (self.min_random_area, self.max_random_area), self._ratios())
        if self.max_crop_size > 0 or self.min_crop_size > 0:
            sizes = sorted(size if size > 0 else height for size in (self.min_crop_size, self.max_crop_size))
            return SizedCrop(plain, sizes[0], sizes[1])
        return plain


@dataclass(frozen=True)
class ShortSide:
    """Resizes the shorter side to `size`, and the longer one in proportion, rounded down."""

    size: int

    def __call__(self, image: Pillow.Image, generator: Generator) -> Pillow.Image:
        short = min(image.size)
        return cut(image, (0, 0, *image.size), (image.width * self.size // short, image.height * self.size // short))


@dataclass(frozen=True, kw_only=True)
class Warp:
    """A random affine transform about the centre: rotation, shear, scale and aspect ratio, padded with `fill`."""

    angle: int
    shear: float
    scales: tuple[float, float]
    ratios: tuple[float, float]
    fill: int

    def __call__(self, image: Pillow.Image, generator: Generator) -> Pillow.Image:
        shear = uniform(-self.shear, self.shear, generator)
        angle = integer(-self.angle, self.angle, generator)
        scale = uniform(*self.scales, generator)
        ratio = uniform(*self.ratios, generator)
        matrix = warp_matrix(angle=angle, shear=shear, scale=scale, ratio=ratio)
        return warped(image, matrix, scale=scale, fill=self.fill)


def warp_matrix(*, angle: float, shear: float, scale: float, ratio: float) -> NDArray[np.float64]:
    """Return the (2, 2) matrix that maps a point (x, y) relative to the centre; y points down; `angle` in degrees."""
    cos = math.cos(math.radians(angle))
    sin = math.sin(math.radians(angle))
    high = 2 * scale / (1 + ratio)
    wide = ratio * high
    return np.array(
        [[high * cos - shear * sin * wide, high * sin + shear * cos * wide], [-sin * wide, cos * wide]],
    )


def warped(image: Pillow.Image, matrix: NDArray[np.float64], *, scale: float, fill: int) -> Pillow.Image:
    """Apply `matrix` to the image, on a canvas `scale` times as large."""
    old = np.array(image.size)
    new = np.maximum((scale * old).astype(int), 1)
    back = np.linalg.inv(matrix)  # Pillow asks where each new pixel comes from
    x, y = old / 2 - back @ (new / 2)
    coefficients = (*back[0].tolist(), float(x), *back[1].tolist(), float(y))
    size = (int(new[0]), int(new[1]))
    return image.transform(
        size, Pillow.Transform.AFFINE, coefficients, Pillow.Resampling.BILINEAR, fillcolor=(fill, fill, fill)
    )


@dataclass(frozen=True)
class Border:
    """Pads every side by `pixels`."""

    pixels: int
    fill: int

    def __call__(self, image: Pillow.Image, generator: Generator) -> Pillow.Image:
        return ImageOps.expand(image, self.pixels, (self.fill,) * 3)


@dataclass(frozen=True)
class Crop:
    """A centre or random crop; an image that is too small is enlarged first."""

    height: int
    width: int
    at_random: bool

    def __call__(self, image: Pillow.Image, generator: Generator) -> Pillow.Image:
        factor = max(self.width / image.width, self.height / image.height)
        if factor > 1:
            size = max(self.width, round(image.width * factor)), max(self.height, round(image.height * factor))
            image = cut(image, (0, 0, *image.size), size)
        size = (self.width, self.height)
        return image.crop(anywhere(image, size, generator) if self.at_random else middle(image, size))


@dataclass(frozen=True)
class SizedCrop:
    """A square crop of random side, at most the image's, resized to the size of `plain`."""

    plain: Crop
    smallest: int
    largest: int

    def __call__(self, image: Pillow.Image, generator: Generator) -> Pillow.Image:
        side = min(integer(self.smallest, self.largest, generator), *image.size)
        at_random = self.plain.at_random
        size = (side, side)
        box = anywhere(image, size, generator) if at_random else middle(image, size)
        return cut(image, box, (self.plain.width, self.plain.height))


@dataclass(frozen=True)
class ResizedCrop:
    """A crop of random position, relative area and aspect ratio, resized to the size of `plain`.

    After ten failed tries it falls back to `plain`.
    """

    plain: Crop
    areas: tuple[float, float]
    ratios: tuple[float, float]

    def __call__(self, image: Pillow.Image, generator: Generator) -> Pillow.Image:
        for _ in range(10):
            area = image.width * image.height * uniform(*self.areas, generator)
            ratio = uniform(*self.ratios, generator)
            size = round(math.sqrt(area * ratio)), round(math.sqrt(area / ratio))
            if integer(0, 1, generator):
                size = size[1], size[0]
            if 0 < size[0] <= image.width and 0 < size[1] <= image.height:
                return cut(image, anywhere(image, size, generator), (self.plain.width, self.plain.height))
        return self.plain(image, generator)


@dataclass(frozen=True)
class Jitter:
    """Brightness, contrast and saturation times a factor of 1 - v to 1 + v each, in random order."""

    brightness: float
    contrast: float
    saturation: float

    def __call__(self, image: Pillow.Image, generator: Generator) -> Pillow.Image:
        kinds = (
            (ImageEnhance.Brightness, self.brightness),
            (ImageEnhance.Contrast, self.contrast),
            (ImageEnhance.Color, self.saturation),
        )
        for place in torch.randperm(3, generator=generator).tolist():
            kind, most = kinds[place]
            if most:
                image = kind(image).enhance(1 + uniform(-most, most, generator))
        return image


def to_floats(image: Pillow.Image, generator: Generator) -> Tensor:
    """(3, height, width) float32 from 0 to 255."""
    pixels: Tensor = F.pil_to_tensor(image)
    return pixels.float()


@dataclass(frozen=True)
class ShiftHls:
    """Shifts hue, lightness and saturation randomly by at most the given amounts, in 8-bit units.

    Small shifts are likelier than large ones: v (2 t - 1) with t = (u1 + 4 u2) / 5 for two uniform u.
    """

    hue: float
    lightness: float
    saturation: float

    def __call__(self, pixels: Tensor, generator: Generator) -> Tensor:
        shifts = []
        for most in (self.hue, self.lightness, self.saturation):
            u1 = uniform(0, 1, generator)
            u2 = uniform(0, 1, generator)
            shifts.append(most * (2 * (u1 + 4 * u2) / 5 - 1))
        limits = torch.tensor([HUES, 255.0, 255.0])[:, None, None]
        moved = to_hls(pixels) + torch.tensor(shifts)[:, None, None]
        return from_hls(torch.minimum(moved.clamp_(min=0), limits))


def to_hls(pixels: Tensor) -> Tensor:
    """Red, green and blue from 0 to 255 -> hue from 0 to 180, lightness and saturation from 0 to 255."""
    red, green, blue = scaled = pixels / 255
    largest, place = scaled.max(0)
    smallest = scaled.amin(0)
    spread = largest - smallest
    divisor = spread.clamp(min=1e-12)
    hues = torch.stack([(green - blue) / divisor % 6, (blue - red) / divisor + 2, (red - green) / divisor + 4])
    lightness = (largest + smallest) / 2
    saturation = spread / (1 - (2 * lightness - 1).abs()).clamp(min=1e-12)
    return torch.stack([hues.gather(0, place[None])[0] * (HUES / 6), lightness * 255, saturation * 255])


def from_hls(hls: Tensor) -> Tensor:
    """The inverse of `to_hls`."""
    hue = hls[0] * (12 / HUES)
    lightness = hls[1] / 255
    saturation = hls[2] / 255
    reach = saturation * torch.minimum(lightness, 1 - lightness)
    k = (hue + torch.tensor([0.0, 8.0, 4.0])[:, None, None]) % 12  # red, green, blue: a third of a circle apart
    return (lightness - reach * torch.minimum(k - 3, 9 - k).clamp(-1, 1)) * 255


@dataclass(frozen=True)
class Lighting:
    """Noise along the principal components of ImageNet's colours, the same for all pixels of an image."""

    deviation: float

    def __call__(self, pixels: Tensor, generator: Generator) -> Tensor:
        amounts = torch.randn(3, generator=generator) * self.deviation * torch.tensor(DEVIATIONS)
        return (pixels + (torch.tensor(COMPONENTS) @ amounts)[:, None, None]).clamp_(0, 255)


@dataclass(frozen=True)
class Standardise:
    """(x - mean) / std per channel, x from 0 to 255."""

    mean: tuple[float, float, float]
    std: tuple[float, float, float]

    def __call__(self, pixels: Tensor, generator: Generator) -> Tensor:
        return (pixels - torch.tensor(self.mean)[:, None, None]) / torch.tensor(self.std)[:, None, None]

    def for_batches(self, device: torch.device) -> BatchNormaliser:
        """Return the same normalisation for uint8 batches on `device`."""
        return BatchNormaliser(self.mean, self.std, scale=1.0, device=device)


def middle(image: Pillow.Image, size: tuple[int, int]) -> Box:
    """Return the centred box of `size` (width, height)."""
    left = (image.width - size[0]) // 2
    top = (image.height - size[1]) // 2
    return left, top, left + size[0], top + size[1]


def anywhere(image: Pillow.Image, size: tuple[int, int], generator: Generator) -> Box:
    """Return a box of `size` (width, height) at a uniformly random position."""
    left = integer(0, image.width - size[0], generator)
    top = integer(0, image.height - size[1], generator)
    return left, top, left + size[0], top + size[1]


def cut(image: Pillow.Image, box: Box, size: tuple[int, int]) -> Pillow.Image:
    """Crop `box` and resize it to `size` (width, height)."""
    if (box[2] - box[0], box[3] - box[1]) == size:
        return image.crop(box)
    return image.transform(size, Pillow.Transform.EXTENT, box, Pillow.Resampling.BILINEAR)


def uniform(low: float, high: float, generator: Generator) -> float:
    return low + (high - low) * torch.rand((), generator=generator).item()


def integer(low: int, high: int, generator: Generator) -> int:
    """Draw an integer from `low` to `high`, inclusive."""
    return int(torch.randint(low, high + 1, (), generator=generator))
