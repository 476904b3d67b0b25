"""Find the files of a split below --data DIR, and list its images.

    class folders       train/<class>/*.JPEG                    val/<class>/*.JPEG
    a flat folder       train/n01440764_10026.JPEG              val/*.JPEG, with a label file (`label_files.py`)
    tars                *-train-0000.tar                        *-validation-00.tar
                        ILSVRC2012_img_train.tar                ILSVRC2012_img_val.tar, with a label file
    Parquet             data/train-00000-of-00294.parquet       data/validation-00000-of-00014.parquet

Except in Parquet, the images are sorted by class and name, so that the same images give the same batches.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from pipeline.core.log import get_logger
from pipeline.datasets.base import Options
from pipeline.datasets.image_io import is_image_name
from pipeline.datasets.vision import label_files
from pipeline.datasets.vision.image_files import ImageFiles, class_names, scan
from pipeline.datasets.vision.listing import ClassLabels, Listing, class_in_name
from pipeline.datasets.vision.tar_shards import open_tars
from pipeline.errors import UserError

logger = get_logger(__name__, rank_zero_only=True)

TRAIN = ("train",)
VALIDATION = ("val", "validation", "valid")
KAGGLE_IMAGES = ("ILSVRC", "Data", "CLS-LOC")
SUBDIRECTORIES = ("", "data", "default", "ILSVRC/Data/CLS-LOC", "Data/CLS-LOC")  # where downloads have their splits
OFFICIAL = "ILSVRC2012_img_"  # followed by train or val
SHARD_SUFFIXES = (".tar", ".parquet")
COMPRESSED = (".tar.gz", ".tgz", ".tar.xz", ".tar.bz2", ".tar.zst")
_OTHER_DOWNLOADS = re.compile(r"ILSVRC\d+_(bbox|img_train_t3)")  # boxes, and the dogs of another task
_SHARD_COUNT = re.compile(r"-of-(\d+)")
_SHARD_NUMBER = re.compile(r"(?P<series>.*[-_])?(?P<number>\d+)")


class Source(NamedTuple):
    """Where a split is: in the files `shards` of `directory`, or else as loose images in or below it."""

    directory: Path
    shards: Sequence[Path] = ()


def find_source(directory: Path, words: Sequence[str]) -> Source | None:
    """Return the split that one of `words` names, as a folder or in the names of its shards.

    Raises:
        UserError: its only files are compressed tars.
    """
    roots = [directory / name for name in SUBDIRECTORIES if (directory / name).is_dir()]
    folders = [root / name for root in roots for word in words for name in (word, OFFICIAL + word)]
    sources = [source_in(folder) for folder in folders if folder.is_dir()]
    for source in sources:
        if any(not name.startswith(".") for name in os.listdir(source.directory)):
            return source
    in_name = re.compile(rf"(.*?)(?<![a-z])({'|'.join(words)})(?![a-z])")
    for root in roots:
        series: dict[str, list[Path]] = {}  # by what precedes the split's name
        for path in _files(root):
            match = in_name.match(path.name)
            if match and path.name.endswith(SHARD_SUFFIXES + COMPRESSED):
                series.setdefault(match[1], []).append(path)
        if len(series) > 1:
            first, second, *_ = (paths[0].name for paths in series.values())
            raise UserError(f"{root}: {first} and {second} are of two data sets; give each a directory of its own")
        for paths in series.values():
            return Source(root, _shards(paths))
    return sources[0] if sources else None  # an empty folder, which is reported when it is listed


def source_in(folder: Path) -> Source:
    """Return the split that fills `folder`. An archive that was unpacked there may have added a level."""
    subfolders = _subfolders(folder)
    if len(subfolders) == 1 and (subfolders[0] in (folder.name, "images") or subfolders[0].startswith(OFFICIAL)):
        return source_in(folder / subfolders[0])
    files = [] if subfolders else _files(folder)
    if any(is_image_name(path.name) for path in files):
        return Source(folder)
    return Source(folder, _shards(files))


def _subfolders(folder: Path) -> list[str]:
    return [entry.name for entry in os.scandir(folder) if entry.is_dir() and not entry.name.startswith(".")]


def _files(folder: Path) -> list[Path]:
    names = sorted(entry.name for entry in os.scandir(folder) if not entry.is_dir())
    return [folder / name for name in names if not name.startswith(".") and not _OTHER_DOWNLOADS.match(name)]


def _shards(files: Sequence[Path]) -> list[Path]:
    """Return the tars among `files`, else the Parquet files."""
    for suffix in SHARD_SUFFIXES:
        shards = [path for path in files if path.suffix == suffix]
        if shards:
            return shards
    for path in files:
        if path.name.endswith(COMPRESSED):
            raise UserError(f"{path}: a compressed tar cannot be read in a random order; decompress it to a .tar")
    return []


def list_images(source: Source, options: Options, *, is_training: bool) -> Listing:
    """Return the labelled images of a split.

    Raises:
        UserError: it has no images, or their classes are unknown.
    """
    _warn_of_missing_shards(source, options)
    if source.shards and source.shards[0].suffix == ".parquet":
        from pipeline.datasets.vision.parquet_shards import list_parquet  # only this form needs pyarrow

        _refuse_label_file(source, options, is_training)
        listing = list_parquet(source.shards, shuffled=is_training, warn=options.warn)
    elif source.shards:
        listing = _list_tars(source, options, is_training)
    elif _subfolders(source.directory):
        _refuse_label_file(source, options, is_training)
        return _list_class_folders(source.directory, options)
    else:
        listing = _list_flat_folder(source.directory, options, is_training)
    kind = "training" if is_training else "validation"
    shards = f"{len(source.shards)} {source.shards[0].suffix} file(s) of " if source.shards else ""
    logger.info(f"{len(listing.labels.numbers)} {kind} images in {shards}{source.directory}")
    return listing


def with_all_classes(val: Listing, options: Options) -> Listing:
    """Return validation images that have no training images beside them, with the classes that they lack too."""
    labels = val.labels
    names = label_files.listed_classes(_places_of_label_files(val.path, options))
    if labels.names is not None and set(labels.names) < set(names):
        labels = ClassLabels.of_texts(np.array([os.fsencode(name) for name in labels.names])[labels.numbers], names)
    elif labels.count is None and len(names) > labels.numbers.max():
        labels = ClassLabels(labels.numbers, count=len(names))
    return replace(val, labels=labels)


def _refuse_label_file(source: Source, options: Options, is_training: bool) -> None:
    if options.val_labels is not None and not is_training:
        raise UserError(f"--val-labels: the images in {source.directory} have their labels already; leave it out")


def _warn_of_missing_shards(source: Source, options: Options) -> None:
    count = _count_in_names(source.shards) if source.shards else None
    if count is not None and len(source.shards) != count:
        options.warn(
            f"warning: {source.directory} has {len(source.shards)} files like {source.shards[0].name}, not "
            f"{count}; is the download complete?"
        )


def _count_in_names(shards: Sequence[Path]) -> int | None:
    """Return the number of shards that their names state, or that their numbers span."""
    stated = _SHARD_COUNT.search(shards[0].name)
    if stated:
        return int(stated[1])
    numbered = [match for path in shards if (match := _SHARD_NUMBER.fullmatch(path.stem))]
    if len(numbered) < len(shards) or len({match["series"] for match in numbered}) > 1:
        return None
    numbers = [int(match["number"]) for match in numbered]
    return max(numbers) - min(numbers) + 1


def _list_class_folders(folder: Path, options: Options) -> Listing:
    names = class_names(folder)
    loose = [path for path in _files(folder) if is_image_name(path.name)]
    if loose:
        options.warn(f"warning: {len(loose)} image(s) in no class folder are left out, such as {loose[0]}")
    files = scan(folder, names)
    return Listing(folder, files, ClassLabels(files.labels.numpy(), names, len(names)))


def _list_flat_folder(folder: Path, options: Options, is_training: bool) -> Listing:
    file_names = [path.name for path in _files(folder) if is_image_name(path.name)]
    if not file_names:
        raise UserError(f"{folder}: no class folders, images or shards in it; expected {folder}/<class>/*.jpg")
    names = np.array([os.fsencode(name) for name in file_names])
    texts = np.array([class_in_name(name).encode() for name in file_names])
    labels = _labels(names, texts, folder, options, is_training)
    order = np.lexsort((names, labels.numbers))
    labels = labels.reordered(order)
    return Listing(folder, ImageFiles(folder, names[order], torch.from_numpy(labels.numbers)), labels)


def _list_tars(source: Source, options: Options, is_training: bool) -> Listing:
    images = open_tars(source.shards, environment=options.environment, warn=options.warn)
    names = images.index["name"]
    labels = _labels(names, images.index["label"], source.directory, options, is_training)
    order = np.lexsort((names, labels.numbers))
    return Listing(source.directory, images.reordered(order), labels.reordered(order))


def _labels(
    names: NDArray[np.bytes_], texts: NDArray[np.bytes_], directory: Path, options: Options, is_training: bool
) -> ClassLabels:
    """Return the labels of the images `names`: their own `texts`, or else those of a label file."""
    unlabelled = names[texts == b""]
    label_file = None if is_training else options.val_labels
    if label_file is None and not len(unlabelled):
        return ClassLabels.of_texts(texts)
    if label_file is None and not is_training:
        label_file = label_files.find_label_file(_places_of_label_files(directory, options))
    if label_file is None:
        remedy = "put each class into a folder, or give each image in a tar a .cls member"
        if not is_training:
            remedy = label_files.REMEDY
        raise UserError(
            f"{directory}: {len(unlabelled)} of {len(names)} images have no label, such as "
            f"{os.fsdecode(unlabelled[0])}; {remedy}"
        )
    logger.info(f"the validation labels are those of {label_file}")
    return label_files.read_labels(Path(label_file).expanduser(), [os.fsdecode(name) for name in names])


def _places_of_label_files(directory: Path, options: Options) -> list[Path]:
    """Return the directories in which the labels of the images in `directory` may lie."""
    directory = Path(os.path.abspath(directory))
    places = [directory, directory.parent]
    if options.data_dir is not None:
        places.append(options.data_dir.expanduser())
    if directory.parent.parts[-len(KAGGLE_IMAGES) :] == KAGGLE_IMAGES:
        places.append(directory.parents[len(KAGGLE_IMAGES)])
    return places
