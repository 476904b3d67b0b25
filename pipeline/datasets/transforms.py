"""Image transforms that draw from an explicit generator.

torchvision's functional transforms do the work. Its random classes use the global generator, which would make an image
depend on what its worker read before. A transform here is called as `step(image, generator)`. Images are PIL images or
tensors (channels, height, width) until `Normalise` converts them to float32.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torchvision.transforms.v2 import functional as F

Image = Any  # a PIL image or a tensor
Step = Callable[[Image, torch.Generator], Image]


@dataclass(frozen=True)
class Chain:
    """Applies transforms in sequence."""

    steps: tuple[Step, ...]

    def __call__(self, image: Image, generator: torch.Generator) -> Image:
        for step in self.steps:
            image = step(image, generator)
        return image


@dataclass(frozen=True)
class RandomResizedCrop:
    """A random part of the image, of 8 to 100 % of its area and 3:4 to 4:3 in shape, resized to a square.

    (Szegedy et al., Going Deeper with Convolutions, 2014.) Draws random numbers in the same order as torchvision.
    """

    size: int
    scale: tuple[float, float] = (0.08, 1.0)
    ratio: tuple[float, float] = (3 / 4, 4 / 3)

    def __call__(self, image: Image, generator: torch.Generator) -> Image:
        height, width = F.get_size(image)
        box = self.box(height, width, generator)
        return F.resized_crop(image, *box, [self.size, self.size], antialias=True)

    def box(self, height: int, width: int, generator: torch.Generator) -> tuple[int, int, int, int]:
        """Draw (top, left, height, width); after ten failed tries, take the largest allowed centre crop."""
        low, high = (math.log(bound) for bound in self.ratio)
        for _ in range(10):
            area = height * width * _uniform(*self.scale, generator)
            shape = math.exp(_uniform(low, high, generator))
            w = round(math.sqrt(area * shape))
            h = round(math.sqrt(area / shape))
            if 0 < w <= width and 0 < h <= height:
                top = _integer(height - h + 1, generator)
                return top, _integer(width - w + 1, generator), h, w
        shape = min(max(width / height, self.ratio[0]), self.ratio[1])
        w = min(width, round(height * shape))
        h = min(height, round(width / shape))
        return (height - h) // 2, (width - w) // 2, h, w


@dataclass(frozen=True)
class PadAndCrop:
    """Shifts the image randomly by up to `padding` pixels in each direction, filling with zeros."""

    padding: int

    def __call__(self, image: Image, generator: torch.Generator) -> Image:
        height, width = F.get_size(image)
        padded = F.pad(image, [self.padding] * 4)
        top, left = (_integer(2 * self.padding + 1, generator) for _ in range(2))
        return F.crop(padded, top, left, height, width)


@dataclass(frozen=True)
class RandomFlip:
    """Flips the image horizontally with probability 1/2."""

    def __call__(self, image: Image, generator: torch.Generator) -> Image:
        return F.horizontal_flip(image) if _uniform(0.0, 1.0, generator) < 0.5 else image


@dataclass(frozen=True)
class RandomRotation:
    """Rotates the image randomly by up to `degrees` in either direction."""

    degrees: float

    def __call__(self, image: Image, generator: torch.Generator) -> Image:
        angle = _uniform(-self.degrees, self.degrees, generator)
        return F.rotate(image, angle, interpolation=F.InterpolationMode.BILINEAR)


@dataclass(frozen=True)
class ResizeAndCrop:
    """Resizes the shorter side to `resize`, then takes a square centre crop of `size`."""

    resize: int
    size: int

    def __call__(self, image: Image, generator: torch.Generator) -> Image:
        if F.get_size(image) != [self.resize, self.resize]:
            image = F.resize(image, [self.resize], antialias=True)
        return F.center_crop(image, [self.size, self.size])


@dataclass(frozen=True)
class Normalise:
    """Scales to [0, 1] and returns (x - mean) / std as (3, height, width) float32; a single channel is repeated."""

    mean: tuple[float, float, float]
    std: tuple[float, float, float]

    def __call__(self, image: Image, generator: torch.Generator) -> Tensor:
        pixels = image if isinstance(image, Tensor) else F.pil_to_tensor(image)
        scaled = F.to_dtype(pixels, torch.float32, scale=True).expand(3, -1, -1)
        normal: Tensor = F.normalize(scaled, list(self.mean), list(self.std))
        return normal

    def for_batches(self, device: torch.device) -> BatchNormaliser:
        """Return the same normalisation for uint8 batches on `device`."""
        return BatchNormaliser(self.mean, self.std, scale=1 / 255, device=device)


class BatchNormaliser:
    """Moves a uint8 batch (samples, 3, height, width) to a device and returns (x * scale - mean) / std in float32."""

    def __init__(self, mean: Sequence[float], std: Sequence[float], *, scale: float, device: torch.device) -> None:
        self._mean, self._std = (
            torch.tensor(per_channel, dtype=torch.float32).view(3, 1, 1).to(device) for per_channel in (mean, std)
        )
        self._scale = scale
        self._device = device

    def __call__(self, pixels: Tensor) -> Tensor:
        return pixels.to(self._device, non_blocking=True).float().mul_(self._scale).sub_(self._mean).div_(self._std)


def to_tensor(image: Image, generator: torch.Generator) -> Tensor:
    """Return the pixels unscaled as (3, height, width); a single channel is repeated."""
    pixels: Tensor = image if isinstance(image, Tensor) else F.pil_to_tensor(image)
    return pixels.expand(3, -1, -1)


def imagenet_train_transforms(size: int) -> tuple[Step, ...]:
    return RandomResizedCrop(size), RandomFlip()


def imagenet_eval_transforms(size: int) -> tuple[Step, ...]:
    """Return a resize and a centre crop in ImageNet's ratio of 256 to 224."""
    return (ResizeAndCrop(round(size * 256 / 224), size),)


def cifar_train_transforms(size: int, rotation_degrees: float = 0.0) -> tuple[Step, ...]:
    """Return CIFAR's augmentation: a padded crop (4 pixels for a side of 32), a flip and an optional rotation."""
    turn: tuple[Step, ...] = (RandomRotation(rotation_degrees),) if rotation_degrees else ()
    return ResizeAndCrop(size, size), PadAndCrop(max(1, size // 8)), RandomFlip(), *turn


def cifar_eval_transforms(size: int) -> tuple[Step, ...]:
    return (ResizeAndCrop(size, size),)


def _uniform(low: float, high: float, generator: torch.Generator) -> float:
    return torch.empty(1).uniform_(low, high, generator=generator).item()


def _integer(stop: int, generator: torch.Generator) -> int:
    return int(torch.randint(0, stop, (1,), generator=generator).item())
