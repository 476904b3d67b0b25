"""An image data set: read an image, then apply seeded augmentation and normalisation."""

from collections.abc import Callable
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from pipeline.datasets.base import epoch_and_index, generator_for
from pipeline.datasets.transforms import BatchNormaliser, Chain, Image, Step, to_tensor
from pipeline.errors import UserError
from pipeline.loading.damaged import readable_samples
from pipeline.loading.loader import Key, Locatable


@dataclass(frozen=True, eq=False)
class Images:
    """`size` images. `read(index)` returns a PIL image or a tensor, and `transform` (3, height, width) float32."""

    read: Callable[[int], Image]
    size: int
    transform: Step
    seed: int

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, key: Key) -> tuple[Tensor, ...]:
        epoch, index = epoch_and_index(key)
        return (self.transform(self.read(index), generator_for(self.seed, epoch, index)),)

    def place(self, index: int) -> str:
        """Return the location of an image, for error messages."""
        return self.read.place(index) if isinstance(self.read, Locatable) else f"image {index}"

    def split_normalisation(self, device: torch.device) -> tuple[Images, BatchNormaliser] | None:
        """Return these images as uint8, and their last transform as a function of batches on `device`.

        None if the last transform has no `for_batches`, or if its input is not uint8.
        """
        *steps, last = self.transform.steps if isinstance(self.transform, Chain) else (self.transform,)
        if type(self) is not Images or not hasattr(last, "for_batches") or not self.size:
            return None
        raw = replace(self, transform=Chain((*steps, to_tensor)))
        try:
            is_uint8 = readable_samples(raw, 1)[0][0].dtype == torch.uint8
        except UserError:  # the loader reports a damaged file when training reaches it
            return None
        return (raw, last.for_batches(device)) if is_uint8 else None


@dataclass(frozen=True, eq=False)
class TensorImages:
    """Reads images from one tensor, (size, channels, height, width)."""

    pixels: Tensor

    def __call__(self, index: int) -> Tensor:
        return self.pixels[index]
