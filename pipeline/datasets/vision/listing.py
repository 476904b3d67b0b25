"""The labelled images of one split, in whatever form they are stored, and the numbering of their classes.

A class has the same number in every form: the position of its name among the sorted names of the training classes.
Class numbers that are stored with the training images are used unchanged.
"""

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, override

import numpy as np
from numpy.typing import NDArray

from pipeline.datasets.image_io import EncodedImages
from pipeline.errors import UserError
from pipeline.loading.shard_shuffle import ShardShuffle

WORDNET_ID = re.compile(r"(?<![A-Za-z0-9])n\d{8}(?!\d)")  # the name of an ImageNet class, such as n01440764
MAX_CLASSES = 10**7
LABEL_FILE = "pass --val-labels FILE, with each image's name and class"
_NUMBER = re.compile(r"-?\d{1,18}", re.ASCII)


@dataclass(frozen=True, eq=False)
class ClassLabels:
    """The class of each image.

    Attributes:
        numbers: (images,) int64; positions in `names` if the classes have names.
        names: the sorted class names, which may include classes without an image.
        count: the number of classes, if it is known.
        stored_names: if `names` is None, the names that a file gives to its class numbers, in numerical order.
    """

    numbers: NDArray[np.int64]
    names: list[str] | None = None
    count: int | None = None
    stored_names: list[str] | None = None

    @staticmethod
    def of_texts(texts: NDArray[np.bytes_], other_names: Sequence[str] = ()) -> ClassLabels:
        """Parse labels that are written as numbers or as names; `other_names` are further classes."""
        distinct, positions = np.unique(texts, return_inverse=True)
        words = [os.fsdecode(text) for text in distinct]
        if all(_NUMBER.fullmatch(word) for word in words):
            return ClassLabels(np.array([int(word) for word in words], dtype=np.int64)[positions])
        names = sorted({*words, *other_names})
        number_of = {name: number for number, name in enumerate(names)}
        numbers = np.array([number_of[word] for word in words], dtype=np.int64)
        return ClassLabels(numbers[positions], names, len(names))

    @property
    def present(self) -> int:
        """The number of classes that have an image."""
        return len(np.unique(self.numbers))

    def texts(self) -> NDArray[np.bytes_]:
        """Return each image's class as `of_texts` takes it."""
        if self.names is None:
            return self.numbers.astype(np.bytes_)
        return np.array([os.fsencode(name) for name in self.names])[self.numbers]

    def reordered(self, order: NDArray[np.intp]) -> ClassLabels:
        return replace(self, numbers=self.numbers[order])


@dataclass(frozen=True, eq=False)
class Listing:
    """The images of a split and their labels.

    Attributes:
        path: where the images are, for messages.
        shard_shuffle: an order in which the images are fast to read; None if every order is fast.
    """

    path: Path
    images: EncodedImages
    labels: ClassLabels
    shard_shuffle: ShardShuffle | None = None


@dataclass(frozen=True, eq=False)
class _JoinedImages(EncodedImages):
    """The images of two listings, permuted by `order`, which indexes the concatenation of `first` and `second`."""

    first: Listing
    second: Listing
    order: NDArray[np.intp]

    def _locate(self, index: int) -> tuple[EncodedImages, int]:
        position = int(self.order[index])
        first_count = len(self.first.labels.numbers)
        if position < first_count:
            return self.first.images, position
        return self.second.images, position - first_count

    @override
    def place(self, index: int) -> str:
        images, position = self._locate(index)
        return images.place(position)

    @override
    def encoded(self, index: int) -> Path | IO[bytes]:
        images, position = self._locate(index)
        return images.encoded(position)


def joined(first: Listing, second: Listing) -> Listing:
    """Return the images of two listings with different classes, sorted by class."""
    labels = ClassLabels.of_texts(np.concatenate([first.labels.texts(), second.labels.texts()]))
    order = np.argsort(labels.numbers, kind="stable")
    return Listing(first.path, _JoinedImages(first, second, order), labels.reordered(order))


def class_in_name(file_name: str) -> str:
    """Return the ImageNet class that a file's path names, or "".

    >>> class_in_name("n01440764_10026.JPEG"), class_in_name("ILSVRC2012_val_00000001.JPEG")
    ('n01440764', '')
    """
    match = WORDNET_ID.search(file_name)
    return match[0] if match else ""


def count_classes(train: Listing, val: Listing | None) -> int:
    """Return the number of classes that `train` declares, or else the largest label plus one.

    Raises:
        UserError: a label is negative, or too large for a class.
    """
    numbered = [listing for listing in (train, val) if listing is not None and listing.labels.names is None]
    count = train.labels.count
    if count is None:
        count = min(MAX_CLASSES, 1 + max(int(listing.labels.numbers.max()) for listing in numbered))
    _check_range(train, count)
    return count


def _check_range(listing: Listing, count: int) -> None:
    numbers = listing.labels.numbers
    wrong = np.flatnonzero((numbers < 0) | (numbers >= count))
    if len(wrong):
        raise UserError(
            f"{listing.images.place(int(wrong[0]))}: label {numbers[wrong[0]]} is outside the class range 0 to "
            f"{max(count, 1) - 1}; use labelled images, with the same class numbers for training and validation"
        )


def in_training_numbers(val: Listing, train: Listing, count: int) -> NDArray[np.int64]:
    """Return the labels of `val` as numbers of the `count` classes of `train`.

    Raises:
        UserError: `train` lacks one of the classes, or does not tell which number a name has.
    """
    labels = val.labels
    if labels.stored_names or train.labels.stored_names:
        val_classes = labels.names or labels.stored_names
        train_classes = train.labels.names or train.labels.stored_names
        if val_classes and train_classes and _need_matching(val_classes, train_classes):
            _check_range(val, len(val_classes))
            return _matched_by_name(val, ClassLabels(labels.numbers, val_classes), train.path, train_classes)
    train_names = train.labels.names
    if labels.names is None and train_names and all(map(_NUMBER.fullmatch, train_names)):
        # The folders 0, 1, 2 ... 10 are sorted as text, so these labels are folder names, not positions.
        by_number = {int(name): name for name in train_names}
        distinct, positions = np.unique(labels.numbers, return_inverse=True)
        labels = ClassLabels(positions, [by_number.get(number, str(number)) for number in distinct.tolist()])
    if labels.names is None:
        _check_range(val, count)
        return labels.numbers
    if train_names is None:
        if len(labels.names) != count:
            raise UserError(
                f"{val.path} has {len(labels.names)} named classes, but {train.path} has {count} numbered classes, so "
                f"they cannot be matched; label both splits in the same way, or {LABEL_FILE}"
            )
        stated = [int(name) for name in labels.names if _NUMBER.fullmatch(name)]
        if sorted(stated) == list(range(count)):  # folders named 0, 1, 2 ... 10, which are sorted as text
            return np.array(stated, dtype=np.int64)[labels.numbers]
        if len(stated) == count:
            raise UserError(
                f"the directories in {val.path} are numbered {min(stated)} to {max(stated)}, but the classes of "
                f"{train.path} 0 to {count - 1}; rename the directories to those numbers, or {LABEL_FILE}"
            )
        return labels.numbers
    return _matched_by_name(val, labels, train.path, train_names)


def _need_matching(val_names: list[str], train_names: list[str]) -> bool:
    """Return whether the splits number their classes differently, or may do so.

    The Hub's ImageNet names its classes in words, but orders them by WordNet ID, as class folders are ordered.
    """
    if val_names == train_names:
        return False
    return set(val_names) <= set(train_names) or not (_imply_numbers(val_names) or _imply_numbers(train_names))


def _imply_numbers(names: list[str]) -> bool:
    """Return whether class names are WordNet IDs, or the numbers from 0."""
    stated = sorted(int(name) for name in names if _NUMBER.fullmatch(name))
    return all(map(WORDNET_ID.fullmatch, names)) or stated == list(range(len(names)))


def _matched_by_name(val: Listing, labels: ClassLabels, train_path: Path, train_names: list[str]) -> NDArray[np.int64]:
    """Return the position in `train_names` of each label's name."""
    assert labels.names is not None
    if len(set(train_names)) < len(train_names):
        raise UserError(
            f"{train_path} has two classes with the same name, so the labels in {val.path} cannot be matched by name; "
            "label both splits in the same way"
        )
    number_of = {name: number for number, name in enumerate(train_names)}
    renumbered = np.array([number_of.get(name, -1) for name in labels.names], dtype=np.int64)[labels.numbers]
    unknown = np.flatnonzero(renumbered < 0)
    if len(unknown):
        name = labels.names[labels.numbers[unknown[0]]]
        place = val.path / name if (val.path / name).is_dir() else val.images.place(int(unknown[0]))
        remedy = "remove the class, or add it to the training set"
        if len(unknown) == len(renumbered):  # the names are no classes at all
            remedy = f"name the classes as in the training set, or {LABEL_FILE}"
        raise UserError(f"{place}: no class {name!r} in {train_path}; {remedy}")
    return renumbered
