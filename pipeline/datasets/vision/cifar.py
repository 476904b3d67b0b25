"""CIFAR-10 and CIFAR-100 as their authors and torchvision store them: pickles of (images, 3072) bytes.

(A. Krizhevsky, Learning Multiple Layers of Features from Tiny Images, 2009.)
"""

import pickle
from dataclasses import dataclass
from pathlib import Path
from typing import Any, override

import numpy as np
import torch
from torch import Tensor

from pipeline.datasets.base import Labels, Options, Split, Splits, existing_directory, required_data_dir
from pipeline.datasets.images import Images, TensorImages
from pipeline.datasets.transforms import Chain, Normalise, Step, cifar_eval_transforms, cifar_train_transforms
from pipeline.datasets.vision.layouts import TRAIN, VALIDATION, find_source
from pipeline.errors import UserError, attempt


@dataclass(frozen=True)
class Variant:
    """The file layout, classes and normalisation of CIFAR-10 or CIFAR-100."""

    name: str
    folder: str
    archive: str
    train: tuple[str, ...]
    val: tuple[str, ...]
    label_key: str
    num_classes: int
    normalise: Normalise
    augmented: bool = True  # whether training images are shifted and flipped


CIFAR10 = Variant(
    name="cifar10",
    folder="cifar-10-batches-py",
    archive="cifar-10-python.tar.gz",
    train=tuple(f"data_batch_{i}" for i in range(1, 6)),
    val=("test_batch",),
    label_key="labels",
    num_classes=10,
    normalise=Normalise((0.4914, 0.4822, 0.4465), (0.2470, 0.2435, 0.2616)),
)
CIFAR100 = Variant(
    name="cifar100",
    folder="cifar-100-python",
    archive="cifar-100-python.tar.gz",
    train=("train",),
    val=("test",),
    label_key="fine_labels",
    num_classes=100,
    normalise=Normalise((0.5071, 0.4865, 0.4409), (0.2673, 0.2564, 0.2762)),
)


def load_cifar10(options: Options) -> Splits:
    return load_variant(CIFAR10, options)


def load_cifar100(options: Options) -> Splits:
    return load_variant(CIFAR100, options)


def load_variant(variant: Variant, options: Options) -> Splits:
    """Load CIFAR-10, CIFAR-100 or a modified `Variant` of them."""
    directory = _find_folder(variant, options.data_dir)
    size = options.image_size or 32
    training = (
        cifar_train_transforms(size, options.rotation_degrees) if variant.augmented else cifar_eval_transforms(size)
    )
    return Splits(
        _split(variant, directory, variant.train, training, options.seed),
        _split(variant, directory, variant.val, cifar_eval_transforms(size), options.seed)
        if options.validation
        else None,
    )


def _find_folder(variant: Variant, data_dir: Path | None) -> Path:
    remedy = (
        f"pass --data DIR, a directory that contains {variant.folder}/, unpacked from "
        f"https://www.cs.toronto.edu/~kriz/{variant.archive}"
    )
    root = required_data_dir(data_dir, what=variant.name, remedy=remedy)
    if root.name == variant.folder:
        return root
    if not (root / variant.folder).is_dir() and _has_image_splits(root):
        remedy = (
            "for the images in this directory, pass --dataset imagenet, or --dataset imagefolder if they are your own"
        )
    return existing_directory(root / variant.folder, what=variant.name, remedy=remedy)


def _has_image_splits(directory: Path) -> bool:
    """Whether a directory has a split of images in a form of `layouts.py`, even one that cannot be read."""
    return attempt(lambda: find_source(directory, TRAIN) or find_source(directory, VALIDATION)) is not None


def _split(variant: Variant, directory: Path, files: tuple[str, ...], steps: tuple[Step, ...], seed: int) -> Split:
    read = [_read(directory / file, variant) for file in files]
    pixels, labels = (torch.cat(parts) for parts in zip(*read, strict=True))
    images = Images(TensorImages(pixels), len(labels), Chain((*steps, variant.normalise)), seed)
    return Split(inputs=images, targets=Labels(labels), size=len(labels), num_classes=variant.num_classes)


def _read(path: Path, variant: Variant) -> tuple[Tensor, Tensor]:
    """Return one file's images, (n, 3, 32, 32) uint8, and labels, (n,) int64."""
    content = _unpickle(path, variant)
    for key in ("data", variant.label_key):
        if key not in content:
            raise UserError(f"{path}: the key {key!r} is missing; unpack {variant.archive} again")
    pixels = np.asarray(content["data"])
    labels = np.asarray(content[variant.label_key])
    if pixels.dtype != np.uint8 or pixels.ndim != 2 or pixels.shape[1] != 3072 or labels.shape != pixels.shape[:1]:
        raise UserError(
            f"{path}: found {pixels.dtype} images of shape {pixels.shape} and labels of shape {labels.shape}, expected "
            f"uint8 (n, 3072) and (n,); unpack {variant.archive} again"
        )
    if len(labels) == 0:
        raise UserError(f"{path}: contains no images; unpack {variant.archive} again")
    if labels.min() < 0 or labels.max() >= variant.num_classes:
        wrong = labels[(labels < 0) | (labels >= variant.num_classes)][0]
        raise UserError(
            f"{path}: label {wrong} is out of range for {variant.num_classes} classes; is this {variant.name}?"
        )
    return torch.from_numpy(pixels.reshape(-1, 3, 32, 32)), torch.from_numpy(labels.astype(np.int64))


def _unpickle(path: Path, variant: Variant) -> dict[str, Any]:
    if not path.is_file():
        raise UserError(f"{variant.name}: no file {path}; unpack {variant.archive} again")
    try:
        with path.open("rb") as file:
            content = _NumpyOnly(file, encoding="latin1").load()
    except (pickle.UnpicklingError, EOFError, ValueError, IndexError, KeyError, AttributeError) as error:
        raise UserError(f"{path}: damaged ({error}); unpack {variant.archive} again") from error
    if not isinstance(content, dict):
        raise UserError(f"{path}: holds a {type(content).__name__}, not a dict; unpack {variant.archive} again")
    return {key.decode("latin1") if isinstance(key, bytes) else key: value for key, value in content.items()}


class _NumpyOnly(pickle.Unpickler):
    """An unpickler that allows only arrays and plain values."""

    @override
    def find_class(self, module: str, name: str) -> Any:
        allowed = {"_reconstruct", "ndarray", "dtype", "_frombuffer", "scalar"}
        if (module.split(".")[0] == "numpy" and name in allowed) or (module, name) == ("_codecs", "encode"):
            return super().find_class(module, name)
        raise pickle.UnpicklingError(f"{module}.{name} is not allowed in a CIFAR file")
