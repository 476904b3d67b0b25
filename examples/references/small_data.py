"""Small inputs for the references' commands, in their formats: scikit-learn's digits, photographs and descriptions.

cifar-10-batches-py/, cifar-100-python/     digits as torchvision's pickles; cifar10/ and cifar100/ lead there, too
imagenet/{train,val}/CLASS/                 pieces of two photographs
imagenet1k-{train,val}.{rec,idx}            the same pieces as MXNet's records
wikitext-2/wikitext-2/wiki.*.tokens         what scikit-learn says of its data sets, as an encyclopaedia
Hosts, hostfile                             this machine, for MXNet's launcher and for Open MPI
"""

from __future__ import annotations

import os
import pickle
import shutil
from importlib.resources import files
from io import BytesIO
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from PIL import Image
from sklearn.datasets import load_digits, load_sample_images

from pipeline.datasets.recordio.files import RecordWriter
from pipeline.datasets.recordio.record import ImageRecord, pack
from pipeline.datasets.vision.cifar import CIFAR10, CIFAR100, Variant

TRAIN, VAL = 40, 20  # pictures of 32 pixels
PIECES, SIDE = {"train": 16, "val": 4}, 256  # photographs of each class, and their pixels


def make(folder: Path) -> None:
    """Makes all of it in `folder`, which has its name only once it is whole."""
    unfinished = folder.with_name(f"{folder.name}.{os.getpid()}")
    unfinished.mkdir(parents=True)
    try:
        for variant, link in ((CIFAR10, "cifar10"), (CIFAR100, "cifar100")):
            write_cifar(unfinished, variant)
            (unfinished / link).mkdir()
            (unfinished / link / variant.folder).symlink_to(Path("..", variant.folder))
        for split in PIECES:
            write_photographs(unfinished, split)
        write_text(unfinished / "wikitext-2" / "wikitext-2")
        (unfinished / "Hosts").write_text("127.0.0.1\n")
        (unfinished / "hostfile").write_text("localhost slots=32")
        unfinished.rename(folder)
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)


def write_cifar(folder: Path, variant: Variant) -> None:
    """Digits, the first to train on, in as many files as CIFAR has."""
    digits = load_digits()
    pixels = np.stack([planes(image) for image in digits.images[: TRAIN + VAL]])
    labels = digits.target[: TRAIN + VAL].tolist()
    (folder / variant.folder).mkdir()
    for names, part in ((variant.train, slice(TRAIN)), (variant.val, slice(TRAIN, None))):
        for number, name in enumerate(names):
            every = slice(number, None, len(names))
            content = {b"data": pixels[part][every], variant.label_key.encode(): labels[part][every]}
            (folder / variant.folder / name).write_bytes(pickle.dumps(content, protocol=2))


def planes(digit: NDArray[np.float64]) -> NDArray[np.uint8]:
    """A digit of (8, 8) numbers up to 16 as CIFAR's (3072,): red plane, green, blue."""
    large = np.kron(digit * 255 / 16, np.ones((4, 4))).astype(np.uint8)
    return np.tile(large.reshape(-1), 3)


def write_photographs(folder: Path, split: str) -> None:
    """Pieces of each photograph, drawn at random, as files and as records."""
    random = np.random.default_rng(list(PIECES).index(split))
    photographs = load_sample_images()
    with RecordWriter(folder / f"imagenet1k-{split}") as writer:
        for label, (file, pixels) in enumerate(zip(photographs.filenames, photographs.images, strict=True)):
            home = folder / "imagenet" / split / Path(file).stem
            home.mkdir(parents=True)
            for piece in range(PIECES[split]):
                top, left = (int(random.integers(length - SIDE)) for length in pixels.shape[:2])
                jpeg = BytesIO()
                Image.fromarray(pixels[top : top + SIDE, left : left + SIDE]).save(jpeg, "JPEG")
                (home / f"{piece}.jpg").write_bytes(jpeg.getvalue())
                number = label * PIECES[split] + piece
                writer.write(number, pack(ImageRecord(float(label), number, jpeg.getvalue())))


def write_text(folder: Path) -> None:
    """Articles under headings, as WikiText has them: the last two to validate and to test on."""
    folder.mkdir(parents=True)
    sources = sorted(
        (each for each in files("sklearn.datasets.descr").iterdir() if each.name.endswith(".rst")), key=str
    )
    articles = [
        f" = {Path(each.name).stem} = \n\n {' '.join(each.read_text(encoding='utf-8').split())} \n\n"
        for each in sources
    ]
    for split, part in (("train", articles[:-2]), ("valid", articles[-2:-1]), ("test", articles[-1:])):
        (folder / f"wiki.{split}.tokens").write_text("".join(part), encoding="utf-8")
