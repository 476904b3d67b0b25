"""List the images of a split that `layouts.py` has found, with their labels.

Except in Parquet, the images are sorted by class and name, so that the same images give the same batches.

Every form is read by index: tars through an index of their members, and Parquet through a cache of row groups. So
resuming and the dispatch of batches work alike for all forms.
"""

import os
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray

from pipeline.core.io.formatting import plural
from pipeline.core.log import get_logger
from pipeline.datasets.base import Options
from pipeline.datasets.image_io import is_image_name
from pipeline.datasets.inventory import entries
from pipeline.datasets.vision import label_files
from pipeline.datasets.vision.image_files import ImageFiles, scan
from pipeline.datasets.vision.layouts import VALIDATION, Source
from pipeline.datasets.vision.listing import WORDNET_ID, ClassLabels, Listing, class_in_name, joined
from pipeline.datasets.vision.tar_shards import Index, open_tars
from pipeline.errors import UserError

logger = get_logger(__name__, rank_zero_only=True)

KAGGLE_IMAGES = ("ILSVRC", "Data", "CLS-LOC")
_IMAGENET_NAME = re.compile(rb"n\d{8}_\d+|ILSVRC2012_val_\d{8}")


def list_images(
    source: Source, options: Options, *, is_training: bool, training_classes: Sequence[str] = ()
) -> Listing:
    """Return the labelled images of a split.

    Args:
        training_classes: for a validation split, the names of the training split's classes, if they have names.

    Raises:
        UserError: the split has no images, or their classes are unknown.
    """
    options.inventory.check_complete(source.shards)
    source = source._replace(shards=options.inventory.distinct(source.shards))
    if source.shards and source.shards[0].suffix == ".parquet":
        from pipeline.datasets.vision.parquet_shards import list_parquet  # only this form needs pyarrow

        _refuse_label_file(source, options, is_training)
        listing = list_parquet(source.shards, options, shuffled=is_training)
    elif source.folders:
        listing = _list_class_folders(source, options, is_training, training_classes)
        if source.shards:
            _refuse_label_file(source, options, is_training)
            listing = joined(listing, _list_tars(source, options, is_training))
    elif source.shards:
        listing = _list_tars(source, options, is_training)
    else:
        listing = _list_flat_folder(source.directory, options, is_training)
    kind = "training" if is_training else "validation"
    labels = listing.labels
    logger.info(f"{len(labels.numbers):,} {kind} images of {labels.present:,} classes in {_describe(source)}")
    return listing


def _describe(source: Source) -> str:
    if not source.shards:
        return str(source.directory)
    files = plural(len(source.shards), f"{source.shards[0].suffix} file")
    shards = f"{files} of {source.directory}"
    return f"{plural(len(source.folders), 'folder')} and {shards}" if source.folders else shards


def with_all_classes(val: Listing, options: Options) -> Listing:
    """For a run without training images: return `val` with all classes that a label file lists, even absent ones."""
    labels = val.labels
    names = label_files.listed_classes(_places_of_label_files(val.path, options))
    if labels.names is not None and set(labels.names) < set(names):
        labels = ClassLabels.of_texts(labels.texts(), names)
    if labels.count is None and len(names) > labels.numbers.max():
        labels = ClassLabels(labels.numbers, count=len(names))
    return replace(val, labels=labels)


def _refuse_label_file(source: Source, options: Options, is_training: bool) -> None:
    if options.val_labels is not None and not is_training:
        raise UserError(f"--val-labels: the images in {source.directory} already have labels; remove this option")


def _list_class_folders(
    source: Source, options: Options, is_training: bool, training_classes: Sequence[str]
) -> Listing:
    """List the images in class folders. A label file for validation images takes precedence over their folders."""
    folder = source.directory
    names = [path.name for path in source.folders]
    others: list[Path] = []
    files = scan(folder, names, ignore=others.append)
    options.inventory.ignore(others, "no image file extension")
    by_folder = Listing(folder, files, ClassLabels(files.labels.numpy(), names, len(names)))
    if is_training:
        return by_folder
    label_file = options.val_labels
    if label_file is None and not _are_classes(names, training_classes) and has_official_images(by_folder):
        label_file = label_files.find_label_file(_places_of_label_files(folder, options))
    if label_file is None:
        return by_folder
    return _sorted_files(folder, files.paths, _read_label_file(label_file, files.paths))


def _are_classes(folders: Sequence[str], training_classes: Sequence[str]) -> bool:
    """Whether validation folders state classes, unlike one folder for all images, or numbers in an unknown order."""
    if set(folders) <= set(training_classes) or all(map(WORDNET_ID.fullmatch, folders)):
        return True
    if len(folders) == 1:
        return False
    if not all(name.isdecimal() for name in folders):
        return True
    return not training_classes and [int(name) for name in folders] == list(range(len(folders)))


def has_official_images(listing: Listing) -> bool:
    """Whether these are ImageNet's validation images, under their original names."""
    return label_files.is_official_image(os.path.basename(listing.images.place(0)))


def _list_flat_folder(folder: Path, options: Options, is_training: bool) -> Listing:
    file_names = [path.name for path in entries(folder).files if is_image_name(path.name)]
    if not file_names:
        raise UserError(f"{folder}: contains no class directories, images or shards; expected {folder}/<class>/*.jpg")
    names = np.array([os.fsencode(name) for name in file_names])
    texts = np.array([class_in_name(name).encode() for name in file_names])
    return _sorted_files(folder, names, _labels(names, texts, folder, options, is_training))


def _sorted_files(folder: Path, names: NDArray[np.bytes_], labels: ClassLabels) -> Listing:
    order = np.lexsort((names, labels.numbers))
    labels = labels.reordered(order)
    return Listing(folder, ImageFiles(folder, names[order], torch.from_numpy(labels.numbers)), labels)


def _list_tars(source: Source, options: Options, is_training: bool) -> Listing:
    images = open_tars(source.shards, environment=options.environment, warn=options.warn)
    names = images.index["name"]
    labels = _labels(names, images.index["label"], source.directory, options, is_training)
    order = np.lexsort((names, labels.numbers))
    repeats = _repeats(images.index[order])
    if repeats:
        example = images.place(int(order[repeats[0]]))
        options.warn(f"warning: ignoring {plural(len(repeats), 'duplicate image')}, such as {example}")
        order = np.delete(order, repeats)
    return Listing(source.directory, images.reordered(order), labels.reordered(order))


def _repeats(index: Index) -> list[int]:
    """Return the rows of a sorted index that repeat one of ImageNet's images. Other names need not be unique."""
    identities = index[["name", "size", "label"]]
    rows = 1 + np.flatnonzero(identities[1:] == identities[:-1])
    return [row for row in rows.tolist() if _IMAGENET_NAME.search(index["name"][row])]


def _labels(
    names: NDArray[np.bytes_], texts: NDArray[np.bytes_], directory: Path, options: Options, is_training: bool
) -> ClassLabels:
    """Return the labels of the images `names`, from their own `texts` or else from a label file."""
    unlabelled = names[texts == b""]
    label_file = None if is_training else options.val_labels
    if label_file is None and not len(unlabelled):
        return ClassLabels.of_texts(texts)
    if label_file is None and not is_training:
        label_file = label_files.find_label_file(_places_of_label_files(directory, options))
    if label_file is None:
        remedy = "put each class in its own directory, or add a .cls member for each image in a tar"
        if not is_training:
            remedy = label_files.REMEDY
        raise UserError(
            f"{directory}: {len(unlabelled)} of {len(names)} images have no label, such as "
            f"{os.fsdecode(unlabelled[0])}; {remedy}"
        )
    return _read_label_file(label_file, names)


def _read_label_file(label_file: str | Path, names: NDArray[np.bytes_]) -> ClassLabels:
    logger.info(f"reading the validation labels from {label_file}")
    return label_files.read_labels(Path(label_file).expanduser(), [os.fsdecode(name) for name in names])


def _places_of_label_files(directory: Path, options: Options) -> list[Path]:
    """Return the directories that may hold the label file for the images in `directory`."""
    directory = Path(os.path.abspath(directory))
    places = [directory, directory.parent]
    if options.data_dir is not None:
        data_dir = Path(os.path.abspath(options.data_dir.expanduser()))
        places.append(data_dir)
        if data_dir.name in VALIDATION:
            places.append(data_dir.parent)
    if directory.parent.parts[-len(KAGGLE_IMAGES) :] == KAGGLE_IMAGES:
        places.append(directory.parents[len(KAGGLE_IMAGES)])
    return places
