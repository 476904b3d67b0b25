"""Image loading speed from a .rec file, against torchvision's ImageFolder with the same transforms.

    python bench/recordio.py /data/imagenet/train                 a folder per class; packed into a temporary .rec first
    python bench/recordio.py FOLDER --workers 0 1 2 --images 2000 --rounds 9

Both decode, crop at random, resize to 224 pixels, flip and normalise, with the same number of loader workers and
batches of 32. They are interleaved; a ratio is the median of (recordio / ImageFolder samples/s) within a round,
followed by its range. Timing starts after the first batch. On a busy machine use the last column, which is based on the
CPU time of all processes.
"""

from __future__ import annotations

import argparse
import gc
import resource
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader, RandomSampler
from torchvision.datasets import ImageFolder
from torchvision.transforms import v2

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from pipeline.datasets.base import Split
from pipeline.datasets.recordio.files import RecordWriter, open_records
from pipeline.datasets.recordio.images import record_split
from pipeline.datasets.recordio.packing import Encoding, encode_records, list_images
from pipeline.datasets.vision.imagefolder import NORMALISE, treatments
from pipeline.loading.loader import MicrobatchFeed
from pipeline.loading.sampler import TrainSampler

SIDE = 224
BATCH = 32


def pack(folder: Path, stem: Path) -> Split:
    """Pack the folder's images into a .rec file without re-encoding them."""
    images, _ = list_images(folder, (".jpeg", ".jpg", ".png"), recursive=True)
    with RecordWriter(stem) as writer:
        for record in encode_records(
            images, folder, Encoding(pass_through=True), all_labels=False, processes=1, say=print
        ):
            writer.write(*record)
    return record_split(open_records([stem.with_suffix(".rec")]), treatments(SIDE)[0], seed=0)


def read_recordio(split: Split, images: int, workers: int) -> Iterator[int]:
    """Load from RecordIO, and yield the size of each batch."""
    plan = TrainSampler(size=split.size, batch_size=BATCH)
    feed = MicrobatchFeed(split.inputs, plan, stop_microbatch=images // BATCH, workers=workers)
    return (len(tensors[0]) for _, tensors in feed)


def read_image_folder(folder: ImageFolder, images: int, workers: int) -> Iterator[int]:
    sampler = RandomSampler(folder, replacement=True, num_samples=images)
    loader: Iterable[Any] = DataLoader(folder, batch_size=BATCH, sampler=sampler, num_workers=workers, drop_last=True)
    return (len(pixels) for pixels, _ in loader)


class Speed(NamedTuple):
    """Samples per wall-clock second after the first batch, and per CPU second over the whole run."""

    by_clock: float
    by_cpu_time: float


def measure(read: Callable[[int], Iterator[int]], workers: int) -> Speed:
    used = cpu_time_s()
    batches = read(workers)
    first = next(batches)
    begin = time.perf_counter()
    rest = sum(batches)
    by_clock = rest / (time.perf_counter() - begin)
    del batches
    gc.collect()  # ends the loader workers, so that their CPU time is accounted for
    return Speed(by_clock, (first + rest) / (cpu_time_s() - used))


def cpu_time_s() -> float:
    """Return the CPU seconds of this process and of its finished children."""
    this_process = resource.getrusage(resource.RUSAGE_SELF)
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return this_process.ru_utime + this_process.ru_stime + children.ru_utime + children.ru_stime


def ratios(theirs: Iterable[float], mine: Iterable[float]) -> str:
    """Median, smallest and largest of mine / theirs."""
    found = sorted(b / a for a, b in zip(theirs, mine, strict=True))
    return f"{statistics.median(found):.2f} ({found[0]:.2f} to {found[-1]:.2f})"


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="directory with one subdirectory of images per class")
    parser.add_argument("--workers", type=int, nargs="+", default=[0, 2], help="numbers of loader workers")
    parser.add_argument("--images", type=int, default=640, help="images per loader and round")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args(argv)
    torch.set_num_threads(1)
    transform = v2.Compose(
        [
            v2.RandomResizedCrop(SIDE, antialias=True),
            v2.RandomHorizontalFlip(),
            v2.ToImage(),
            v2.ToDtype(torch.float32, scale=True),
            v2.Normalize(list(NORMALISE.mean), list(NORMALISE.std)),
        ]
    )
    folder = ImageFolder(str(options.folder), transform)
    print("| workers | ImageFolder, samples/s | recordio, samples/s | ratio | ratio by CPU time |")
    print("|---|---|---|---|---|")
    with tempfile.TemporaryDirectory() as temporary:
        split = pack(options.folder, Path(temporary) / "packed")
        readers = partial(read_image_folder, folder, options.images), partial(read_recordio, split, options.images)
        for workers in options.workers:
            rounds = [[measure(loader_kind, workers) for loader_kind in readers] for _ in range(options.rounds)]
            clocks, processors = (
                [[speed[kind] for speed in loader_kind] for loader_kind in zip(*rounds, strict=True)] for kind in (0, 1)
            )
            speeds = " | ".join(f"{statistics.median(speeds):.0f}" for speeds in clocks)
            print(f"| {workers} | {speeds} | {ratios(*clocks)} | {ratios(*processors)} |", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
