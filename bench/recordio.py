"""How fast photographs are read from a .rec, beside torchvision's ImageFolder with the same transforms.

    python bench/recordio.py /data/imagenet/train                 a folder per class; packed into a temporary .rec first
    python bench/recordio.py FOLDER --workers 0 1 2 --images 2000 --rounds 9

Both decode, cut out a random part, resize it to 224 pixels, flip and normalise, in as many processes, which hand over
batches of 32. They take turns; a figure is the median of (our samples/s / theirs) in one round, and behind it the
smallest and the largest. The clock starts when the first batch is there. Beside other work, look at the last column:
there a second is one of processor time, of all processes together.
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

from pipeline.data.loader import MicrobatchFeed
from pipeline.data.sampler import TrainSampler
from pipeline.datasets.base import Split
from pipeline.datasets.recordio.files import RecordWriter, open_records
from pipeline.datasets.recordio.images import record_split
from pipeline.datasets.recordio.packing import Encoding, encode_records, list_images
from pipeline.datasets.vision.imagefolder import NORMALISE, treatments

SIDE, BATCH = 224, 32
TARGET = 0.9  # of ImageFolder's samples/s


def packed(folder: Path, stem: Path) -> Split:
    """The images of the folder, in a .rec as they are."""
    images, _ = list_images(folder, (".jpeg", ".jpg", ".png"), recursive=True)
    with RecordWriter(stem) as writer:
        for record in encode_records(
            images, folder, Encoding(pass_through=True), all_labels=False, processes=1, say=print
        ):
            writer.write(*record)
    return record_split(open_records([stem.with_suffix(".rec")]), treatments(SIDE)[0], seed=0)


def ours(split: Split, images: int, workers: int) -> Iterator[int]:
    """The samples of one batch after the other."""
    plan = TrainSampler(size=split.size, batch_size=BATCH)
    feed = MicrobatchFeed(split.inputs, plan, stop_microbatch=images // BATCH, workers=workers)
    return (len(tensors[0]) for _, tensors in feed)


def torchvisions(folder: ImageFolder, images: int, workers: int) -> Iterator[int]:
    sampler = RandomSampler(folder, replacement=True, num_samples=images)
    loader: Iterable[Any] = DataLoader(folder, batch_size=BATCH, sampler=sampler, num_workers=workers, drop_last=True)
    return (len(pixels) for pixels, _ in loader)


class Speed(NamedTuple):
    """Samples/s after the first batch, and samples per second of processor time, from beginning to end."""

    by_clock: float
    by_processor: float


def measure(read: Callable[[int], Iterator[int]], workers: int) -> Speed:
    used = processor_s()
    batches = read(workers)
    first = next(batches)
    begin = time.perf_counter()
    rest = sum(batches)
    by_clock = rest / (time.perf_counter() - begin)
    del batches
    gc.collect()  # the processes that read end now, and their time is known
    return Speed(by_clock, (first + rest) / (processor_s() - used))


def processor_s() -> float:
    """Seconds that this process and those that it has waited for have used."""
    own, ended = resource.getrusage(resource.RUSAGE_SELF), resource.getrusage(resource.RUSAGE_CHILDREN)
    return own.ru_utime + own.ru_stime + ended.ru_utime + ended.ru_stime


def ratios(theirs: Iterable[float], mine: Iterable[float]) -> str:
    """Median, smallest and largest of mine / theirs."""
    found = sorted(b / a for a, b in zip(theirs, mine, strict=True))
    return f"{statistics.median(found):.2f} ({found[0]:.2f} to {found[-1]:.2f})"


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="with a folder of images per class")
    parser.add_argument("--workers", type=int, nargs="+", default=[0, 2], help="processes that read")
    parser.add_argument("--images", type=int, default=640, help="read by each in a round")
    parser.add_argument("--rounds", type=int, default=5)
    asked = parser.parse_args(argv)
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
    folder = ImageFolder(str(asked.folder), transform)
    print(f"| processes | ImageFolder, samples/s | recordio, samples/s | ratio, {TARGET} wanted | by processor time |")
    print("|---|---|---|---|---|")
    with tempfile.TemporaryDirectory() as temporary:
        split = packed(asked.folder, Path(temporary) / "packed")
        ways = partial(torchvisions, folder, asked.images), partial(ours, split, asked.images)
        for workers in asked.workers:
            rounds = [[measure(way, workers) for way in ways] for _ in range(asked.rounds)]
            clocks, processors = (
                [[speed[kind] for speed in way] for way in zip(*rounds, strict=True)] for kind in (0, 1)
            )
            speeds = " | ".join(f"{statistics.median(speeds):.0f}" for speeds in clocks)
            print(f"| {workers} | {speeds} | {ratios(*clocks)} | {ratios(*processors)} |", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
