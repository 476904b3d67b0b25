"""Fashion-MNIST: 60,000 + 10,000 grey 28x28 images of clothes (`apt-get install dataset-fashion-mnist`).

Xiao, Rasul, Vollgraf, "Fashion-MNIST: a Novel Image Dataset for Benchmarking Machine Learning Algorithms", 2017. The
files have MNIST's IDX format: | 0 0 type dimensions | sizes, big-endian | values |
"""

import gzip
import struct
from pathlib import Path

import torch
import torch.nn.functional
from torch import Tensor

from pipeline.datasets.base import Labels, Options, Split, Splits, required_data_dir
from pipeline.datasets.images import Images, TensorImages
from pipeline.datasets.transforms import Chain, Normalise, PadAndCrop, RandomFlip
from pipeline.errors import UserError

DEBIAN = Path("/usr/share/datasets/fashion-mnist")
# Pixel statistics of the training images, on a scale from 0 to 1.
MEAN = 0.2860
STD = 0.3530
BYTES = 8  # IDX's type code for uint8


def load(options: Options) -> Splits:
    """Return images of (3, 28, 28), or of `image_size`, in 10 classes."""
    remedy = "apt-get install dataset-fashion-mnist, or pass --data DIR with its four files"
    directory = required_data_dir(options.data_dir or DEBIAN, what="Fashion-MNIST", remedy=remedy)
    normalise = Normalise((MEAN,) * 3, (STD,) * 3)
    augment = Chain((PadAndCrop(2), RandomFlip(), normalise))
    return Splits(
        _split(directory, "train", augment, options),
        _split(directory, "t10k", normalise, options) if options.validation else None,
    )


def _split(directory: Path, name: str, transform: Chain | Normalise, options: Options) -> Split:
    labels = read_idx(directory / f"{name}-labels-idx1-ubyte.gz").long()
    pixels = read_idx(directory / f"{name}-images-idx3-ubyte.gz")[:, None]
    if options.image_size not in (None, pixels.shape[-1]):
        small = pixels.float()
        larger = torch.nn.functional.interpolate(small, size=options.image_size, mode="bilinear", align_corners=False)
        pixels = larger.round().to(torch.uint8)
    images = Images(TensorImages(pixels), len(labels), transform, options.seed)
    return Split(inputs=images, targets=Labels(labels), size=len(labels), num_classes=10)


def read_idx(path: Path) -> Tensor:
    """Read a gzipped IDX file as a uint8 tensor.

    Raises:
        UserError: the file is missing or has another format.
    """
    try:
        data = gzip.decompress(path.read_bytes())
        _, kind, dimensions = struct.unpack_from("!HBB", data)
        shape = struct.unpack_from(f"!{dimensions}I", data, 4)
        if kind != BYTES:
            raise ValueError(f"it has values of type {kind}, not bytes")
        return torch.frombuffer(bytearray(data[4 + 4 * dimensions :]), dtype=torch.uint8).view(shape)
    except (OSError, EOFError, struct.error, ValueError, RuntimeError) as error:
        raise UserError(f"{path}: cannot be read as IDX: {error}") from None
