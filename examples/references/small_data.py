"""Generate small inputs for the reference commands, in their formats, from data bundled with scikit-learn.

cifar-10-batches-py/, cifar-100-python/     digits as torchvision's pickles; cifar10/ and cifar100/ link to them
imagenet/{train,val}/CLASS/                 crops of two sample images
imagenet1k-{train,val}.{rec,idx}            the same crops as MXNet records
wikitext-2/wikitext-2/wiki.*.tokens         scikit-learn's data set descriptions, as articles
Hosts, hostfile                             this machine, for MXNet's launcher and for Open MPI
"""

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

# Images of 32 x 32 pixels.
TRAIN = 40
VAL = 20
# Crops per class, and their side in pixels.
CROPS = {"train": 16, "val": 4}
SIDE = 256


def make(folder: Path) -> None:
    """Generate everything in a temporary directory, then rename that to `folder`."""
    temporary = folder.with_name(f"{folder.name}.{os.getpid()}")
    temporary.mkdir(parents=True)
    try:
        for variant, link in ((CIFAR10, "cifar10"), (CIFAR100, "cifar100")):
            write_cifar(temporary, variant)
            (temporary / link).mkdir()
            (temporary / link / variant.folder).symlink_to(Path("..", variant.folder))
        for split in CROPS:
            write_crops(temporary, split)
        write_text(temporary / "wikitext-2" / "wikitext-2")
        (temporary / "Hosts").write_text("127.0.0.1\n")
        (temporary / "hostfile").write_text("localhost slots=32")
        temporary.rename(folder)
    finally:
        shutil.rmtree(temporary, ignore_errors=True)


def write_cifar(folder: Path, variant: Variant) -> None:
    """Write digits in the file layout of a CIFAR variant."""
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
    """Convert an (8, 8) digit with values up to 16 to CIFAR's (3072,) layout: red, green and blue planes."""
    large = np.kron(digit * 255 / 16, np.ones((4, 4))).astype(np.uint8)
    return np.tile(large.reshape(-1), 3)


def write_crops(folder: Path, split: str) -> None:
    """Write random crops of each sample image, as JPEG files and as records."""
    random = np.random.default_rng(list(CROPS).index(split))
    samples = load_sample_images()
    with RecordWriter(folder / f"imagenet1k-{split}") as writer:
        for label, (file, pixels) in enumerate(zip(samples.filenames, samples.images, strict=True)):
            class_directory = folder / "imagenet" / split / Path(file).stem
            class_directory.mkdir(parents=True)
            for piece in range(CROPS[split]):
                top, left = (int(random.integers(length - SIDE)) for length in pixels.shape[:2])
                jpeg = BytesIO()
                Image.fromarray(pixels[top : top + SIDE, left : left + SIDE]).save(jpeg, "JPEG")
                (class_directory / f"{piece}.jpg").write_bytes(jpeg.getvalue())
                number = label * CROPS[split] + piece
                writer.write(number, pack(ImageRecord(float(label), number, jpeg.getvalue())))


def write_text(folder: Path) -> None:
    """Write articles in WikiText's format; the last two are the validation and test splits."""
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
