"""scikit-learn's bundled handwritten digits: 1797 images of 8x8, enlarged; needs no download.

A fixed fifth of each class is held out for validation. Training images are shifted by up to two of 32 pixels, half an
original pixel.
(E. Alpaydin, C. Kaynak, Optical Recognition of Handwritten Digits, UCI, 1998.)
"""

from importlib.util import find_spec
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional
from numpy.typing import NDArray
from torch import Tensor

from pipeline.datasets.base import Labels, Options, Split, Splits, generator_for
from pipeline.datasets.images import Images, TensorImages
from pipeline.datasets.transforms import Chain, Normalise, PadAndCrop

# Pixel statistics of the enlarged training images, on a scale from 0 to 1.
MEAN = 0.3057
STD = 0.3236
_SPLIT_SEED = 1797
_DATA_FILE = "datasets/data/digits.csv.gz"  # path inside the scikit-learn package


def load(options: Options) -> Splits:
    """Return the digits as (3, image_size, image_size), by default 32, in 10 classes."""
    pixels, labels = read_images(options.image_size or 32)
    train, val = held_out(labels)
    normalise = Normalise((MEAN,) * 3, (STD,) * 3)
    shift = Chain((PadAndCrop(max(1, pixels.shape[-1] // 16)), normalise))
    return Splits(
        _split(pixels[train], labels[train], shift, options.seed),
        _split(pixels[val], labels[val], normalise, options.seed) if options.validation else None,
    )


def _split(pixels: Tensor, labels: Tensor, transform: Chain | Normalise, seed: int) -> Split:
    images = Images(TensorImages(pixels), len(labels), transform, seed)
    return Split(inputs=images, targets=Labels(labels), size=len(labels), num_classes=10)


def read_images(image_size: int) -> tuple[Tensor, Tensor]:
    """Return the images, (1797, 1, image_size, image_size) in [0, 1], and the labels, (1797,) int64."""
    table = torch.from_numpy(_read_table())
    small = table[:, :-1].reshape(-1, 1, 8, 8).float() / 16
    pixels = torch.nn.functional.interpolate(small, size=image_size, mode="bilinear", align_corners=False)
    return pixels, table[:, -1].long()


def _read_table() -> NDArray[np.float64]:
    """Return a row of 64 pixels (0 to 16) and the label for each image.

    Reads scikit-learn's data file directly where possible, because importing the package takes every worker over a
    second.
    """
    package = find_spec("sklearn")
    if package and package.origin and (path := Path(package.origin).parent / _DATA_FILE).is_file():
        return np.loadtxt(path, delimiter=",")
    from sklearn.datasets import load_digits

    return np.column_stack(load_digits(return_X_y=True))


def held_out(labels: Tensor) -> tuple[Tensor, Tensor]:
    """Return training and validation indices; a fifth of each class is held out."""
    train = []
    val = []
    for label in range(10):
        of_class = torch.nonzero(labels == label)[:, 0]
        shuffled = of_class[torch.randperm(len(of_class), generator=generator_for(_SPLIT_SEED, label))]
        fifth = len(of_class) // 5
        val.append(shuffled[:fifth])
        train.append(shuffled[fifth:])
    return torch.cat(train).sort().values, torch.cat(val).sort().values
