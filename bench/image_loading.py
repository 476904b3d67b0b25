"""Measure the training images that one core delivers, against torchvision's `ImageFolder`.

    python3 bench/image_loading.py DIR        # with DIR/train/<class>/*.JPEG

Every loader gives uint8 batches of random crops of 224 pixels, flipped at random, as a GPU job reads them. The loaders
take turns batch by batch, so that other load on the machine affects all alike. Times are CPU seconds.
"""

import argparse
import statistics
import time
from collections.abc import Iterator
from pathlib import Path

import torch
from torch.utils.data import DataLoader, RandomSampler
from torchvision.datasets import ImageFolder
from torchvision.transforms import v2

from pipeline import datasets
from pipeline.core.config.images import ImageConfig
from pipeline.datasets.image_options import with_image_options
from pipeline.loading.loader import MicrobatchFeed
from pipeline.loading.sampler import TrainSampler

BATCH = 20


def torchvision_batches(directory: Path) -> Iterator[object]:
    transform = v2.Compose([v2.RandomResizedCrop(224), v2.RandomHorizontalFlip(), v2.PILToTensor()])
    images = ImageFolder(directory / "train", transform)
    return iter(DataLoader(images, BATCH, sampler=RandomSampler(images, num_samples=10**9)))


def our_batches(directory: Path, *, fast_decode: bool) -> Iterator[object]:
    splits = datasets.load("imagenet", data_dir=directory, validation=False)
    train = with_image_options(splits, ImageConfig(fast_decode=fast_decode), dataset="imagenet").train
    as_uint8, _ = train.inputs.split_normalisation(torch.device("cpu"))
    return iter(MicrobatchFeed(as_uint8, TrainSampler(size=train.size, batch_size=BATCH, drop_last=True)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--batches", type=int, default=10, help=f"batches of {BATCH} images per round")
    args = parser.parse_args()
    torch.set_num_threads(1)
    loaders = {
        "ImageFolder": torchvision_batches(args.directory),
        "heturun": our_batches(args.directory, fast_decode=False),
        "heturun --fast-decode": our_batches(args.directory, fast_decode=True),
    }
    seconds = {name: [0.0] * args.rounds for name in loaders}
    for loader in loaders.values():
        next(loader)
    for number in range(args.rounds * args.batches):
        for name, loader in loaders.items():
            started = time.process_time()
            next(loader)
            seconds[name][number // args.batches] += time.process_time() - started
    print("| loader | images per CPU second | over ImageFolder (range) |\n|---|---:|---:|")
    for name, times in seconds.items():
        ratios = [theirs / ours for theirs, ours in zip(seconds["ImageFolder"], times, strict=True)]
        speed = BATCH * args.batches / statistics.median(times)
        print(f"| {name} | {speed:.0f} | {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}) |")


if __name__ == "__main__":
    main()
