"""Images stored one per file, in a folder per class. Names that begin with a dot are ignored."""

import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import override

import numpy as np
import torch
from numpy.typing import NDArray

from pipeline.core.startup import report_progress
from pipeline.datasets.image_io import EncodedImages, is_image_name
from pipeline.errors import UserError


@dataclass(frozen=True, eq=False)
class ImageFiles(EncodedImages):
    """The image files under a root, sorted by class.

    Paths are held as one array of bytes: a million Python strings would be copied into every loader worker.
    """

    root: Path
    paths: NDArray[np.bytes_]  # (size,), relative to root
    labels: torch.Tensor  # (size,) int64

    def path(self, index: int) -> Path:
        return self.root / os.fsdecode(self.paths[index])

    @override
    def place(self, index: int) -> str:
        return str(self.path(index))

    @override
    def encoded(self, index: int) -> Path:
        return self.path(index)


def scan(root: Path, classes: list[str], *, ignore: Callable[[Path], None] = lambda path: None) -> ImageFiles:
    """List the images of `classes`, labelled by position in that list.

    `ignore` is called with every file that is not named as an image.
    """
    paths: list[bytes] = []
    labels: list[int] = []
    for number, name in enumerate(classes):
        report_progress()
        class_paths = sorted(_images_below(root, name, ignore))
        if not class_paths:
            raise UserError(f"{root / name}: no images in this class directory; add some or remove the directory")
        paths += class_paths
        labels += [number] * len(class_paths)
    return ImageFiles(root, np.array(paths), torch.tensor(labels))


def _images_below(root: Path, name: str, ignore: Callable[[Path], None]) -> Iterator[bytes]:
    for directory, _, files in os.walk(root / name, followlinks=True):
        inside = os.path.relpath(directory, root)
        for file in files:
            if is_image_name(file):
                yield os.fsencode(os.path.join(inside, file))
            elif not file.startswith("."):
                ignore(Path(directory, file))
