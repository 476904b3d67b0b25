"""A directory of images: DIR/train/<class>/*.jpg, and the same classes in DIR/val or DIR/test.

Images of up to 64 pixels get CIFAR's augmentation (padded crop, flip), larger ones ImageNet's (random resized crop,
flip). Classes are the sorted subdirectories of train/; names that begin with a dot are ignored.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from PIL import Image as Pillow

from pipeline.datasets.base import Labels, Options, Split, Splits, existing_directory, required_data_dir
from pipeline.datasets.image_io import read_rgb, size_of
from pipeline.datasets.images import Images
from pipeline.datasets.transforms import (
    Chain,
    Normalise,
    Step,
    cifar_eval_transforms,
    cifar_train_transforms,
    imagenet_eval_transforms,
    imagenet_train_transforms,
)
from pipeline.errors import UserError

SUFFIXES = (".jpg", ".jpeg", ".png", ".ppm", ".bmp", ".pgm", ".tif", ".tiff", ".webp")
NORMALISE = Normalise((0.485, 0.456, 0.406), (0.229, 0.224, 0.225))  # of ImageNet
SIZES_LOOKED_AT = 200  # image headers that are sampled to choose the default size
THUMBNAIL = 64  # the largest side, in pixels, that gets CIFAR's transforms


@dataclass(frozen=True, eq=False)
class ImageFiles:
    """The image files under a root, sorted by class; calling it with an index decodes one.

    Paths are held as one array of bytes: a million Python strings would be copied into every loader worker.
    """

    root: Path
    paths: NDArray[np.bytes_]  # (size,), relative to root
    labels: torch.Tensor  # (size,) int64

    def path(self, index: int) -> Path:
        return self.root / os.fsdecode(self.paths[index])

    def place(self, index: int) -> str:
        return str(self.path(index))

    def size(self, index: int) -> tuple[int, int] | None:
        """Return (width, height) from the file's header, or None."""
        return size_of(self.path(index))

    def __call__(self, index: int) -> Pillow.Image:
        return read_rgb(self.path(index))


def load(options: Options) -> Splits:
    """Load DIR/train, and DIR/val or DIR/test if present."""
    remedy = "give --data DIR with train/<class>/*.jpg and val/<class>/*.jpg in it"
    directory = required_data_dir(options.data_dir, what="imagefolder", remedy=remedy)
    train = existing_directory(directory / "train", what="imagefolder", remedy=remedy)
    held_out = [directory / name for name in ("val", "test") if (directory / name).is_dir()]
    if not held_out and options.validation:
        options.warn(f"imagefolder: neither val/ nor test/ in {directory}; training goes on without validation")
    return from_folders(train, held_out[0] if held_out else None, options)


def from_folders(train: Path, val: Path | None, options: Options) -> Splits:
    """Load the training split, and the validation split unless `val` is None; `train` defines the classes."""
    classes = class_names(train)
    train_files = scan(train, classes)
    size = options.image_size or default_size(train_files.size, len(train_files.labels), place=train, warn=options.warn)
    training, validation = treatments(size)
    splits = Splits(_split(train_files, training, len(classes), options.seed), None)
    if val is None or not options.validation:
        return splits
    val_files = scan(val, _known(class_names(val), classes, val, train), classes)
    return Splits(splits.train, _split(val_files, validation, len(classes), options.seed))


def treatments(size: int) -> tuple[Step, Step]:
    """Return the training and the validation transform for an output of `size` pixels."""
    if size <= THUMBNAIL:
        training = cifar_train_transforms(size)
        validation = cifar_eval_transforms(size)
    else:
        training = imagenet_train_transforms(size)
        validation = imagenet_eval_transforms(size)
    return Chain((*training, NORMALISE)), Chain((*validation, NORMALISE))


def _split(files: ImageFiles, transform: Step, num_classes: int, seed: int) -> Split:
    size = len(files.labels)
    images = Images(files, size, transform, seed)
    return Split(inputs=images, targets=Labels(files.labels), size=size, num_classes=num_classes)


def default_size(
    size_at: Callable[[int], tuple[int, int] | None], count: int, *, place: Path, warn: Callable[[str], None]
) -> int:
    """Return 224, or the most common size if most of a sample of the `count` images are small.

    `size_at(index)` returns (width, height); `place` names the images in a warning.
    """
    sizes = [size_at(index) for index in range(0, count, max(1, count // SIZES_LOOKED_AT))]
    sides = Counter(min(size) for size in sizes if size is not None)
    thumbnails = Counter({side: count for side, count in sides.items() if side <= THUMBNAIL})
    if 2 * thumbnails.total() <= sides.total():
        return 224
    side = max(thumbnails, key=lambda side: (thumbnails[side], side))
    if len(sides) > 1:
        warn(
            f"{place}: images of {min(sides)} to {max(sides)} pixels, most of {side}; "
            f"all are resized to {side}, or give --image-size"
        )
    return side


def class_names(root: Path) -> list[str]:
    """Return the sorted names of the subdirectories of `root`."""
    names = sorted(entry.name for entry in os.scandir(root) if entry.is_dir() and not entry.name.startswith("."))
    if not names:
        raise UserError(f"{root}: no class folders in it; expected {root}/<class>/*.jpg")
    return names


def scan(root: Path, present: list[str], classes: list[str] | None = None) -> ImageFiles:
    """List the images of the classes `present`, labelled by position in `classes` (default: in `present`)."""
    numbers = {name: number for number, name in enumerate(classes or present)}
    paths: list[bytes] = []
    labels: list[int] = []
    for name in present:
        found = sorted(_images_below(root, name))
        if not found:
            raise UserError(f"{root / name}: no images in this class folder; add some or remove the folder")
        paths += found
        labels += [numbers[name]] * len(found)
    return ImageFiles(root, np.array(paths), torch.tensor(labels))


def _images_below(root: Path, name: str) -> Iterator[bytes]:
    for directory, _, files in os.walk(root / name, followlinks=True):
        inside = os.path.relpath(directory, root)
        for file in files:
            if file.lower().endswith(SUFFIXES) and not file.startswith("."):
                yield os.fsencode(os.path.join(inside, file))


def _known(present: list[str], classes: list[str], val: Path, train: Path) -> list[str]:
    unknown = sorted(set(present) - set(classes))
    if unknown:
        raise UserError(f"{val / unknown[0]}: no class {unknown[0]!r} in {train}; remove it, or add it there")
    return present
