"""RecordIO files as a data set: DIR/*train*.rec and DIR/*val*.rec, or the path of the training file.

The transforms are imagefolder's, so the same images give the same samples.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path
from typing import override

import numpy as np
import torch

from pipeline.datasets.base import Labels, Options, Split, Splits
from pipeline.datasets.image_io import EncodedImages
from pipeline.datasets.images import Images
from pipeline.datasets.recordio.files import Records, find_files, open_records
from pipeline.datasets.transforms import Step
from pipeline.datasets.vision.imagefolder import default_size, treatments
from pipeline.errors import UserError

HELD_OUT = ("val", "test")


@dataclass(frozen=True, eq=False)
class RecordImages(EncodedImages):
    """The images in `records`."""

    records: Records

    @override
    def encoded(self, index: int) -> BytesIO:
        return BytesIO(self.records.image_record(index).image)

    @override
    def place(self, index: int) -> str:
        return self.records.place(index)


def load(options: Options) -> Splits:
    """Load the training records, and the validation records if present."""
    train_files = _training_files(options.data_dir)
    val_files = [held_out for path in train_files if (held_out := _held_out(path)) is not None]
    if not options.training and all("train" not in path.stem for path in train_files):
        val_files = list(train_files)  # only the validation records are present
    if not val_files and options.validation:
        options.warn(f"recordio: no *val*.rec beside {train_files[0]}; training continues without validation")
    train = open_records(train_files)
    val = open_records(val_files) if val_files and options.validation else None
    size = options.image_size or default_size(
        RecordImages(train).size, len(train), place=train_files[0], warn=options.warn
    )
    training, validation = treatments(size)
    split = record_split(train, training, seed=options.seed)
    if val is None:
        return Splits(split, None)
    assert split.num_classes is not None
    return Splits(split, record_split(val, validation, seed=options.seed, num_classes=split.num_classes))


def record_split(records: Records, transform: Step, *, seed: int, num_classes: int | None = None) -> Split:
    """Return records as a classification split; `transform` maps a PIL image to (3, height, width) float32.

    `num_classes` defaults to the largest label plus one.

    Raises:
        UserError: a record is damaged or has another layout, or a label is not a valid class.
    """
    records, labels = records.labelled_images()
    most = int(labels.max(initial=0, where=np.isfinite(labels))) + 1 if num_classes is None else num_classes
    wrong = np.flatnonzero((labels < 0) | (labels >= most) | (labels != np.floor(labels)))
    if len(wrong):
        raise UserError(
            f"{records.place(int(wrong[0]))}: label {labels[wrong[0]]:g} is outside the class range 0 to {most - 1}"
        )
    classes = Labels(torch.from_numpy(labels.astype(np.int64)))
    images = Images(RecordImages(records), len(records), transform, seed)
    return Split(inputs=images, targets=classes, size=len(records), num_classes=most)


def _training_files(given: Path | None) -> Sequence[Path]:
    """Return the given files, or the training file of a directory."""
    if given is None:
        raise UserError(
            "recordio: no file given; pass --data DIR, a directory that contains train.rec, or --data FILE.rec"
        )
    files = find_files(str(given))
    if not given.expanduser().is_dir():
        return files
    train = [path for path in files if "train" in path.stem] or files
    if len(train) > 1:
        names = ", ".join(path.name for path in train)
        raise UserError(f"{given}: found several training files ({names}); choose one, as in --data {train[0]}")
    return train


def _held_out(train: Path) -> Path | None:
    """Return the validation file whose name has `val` or `test` in place of `train`, if it exists."""
    names = [train.name.replace("train", word) for word in HELD_OUT if "train" in train.name]
    return next((path for name in names if (path := train.with_name(name)).is_file()), None)
