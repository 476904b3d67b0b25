"""The label files of ImageNet's validation images, whose own names do not tell their classes.

    LOC_val_solution.csv                        ILSVRC2012_val_00048981,n03995372 85 1 499 272      Kaggle
    ILSVRC2012_validation_ground_truth.txt      490                 line n is image n               the devkit
    imagenet_2012_validation_synset_labels.txt  n01751748           likewise                        TensorFlow
    val.txt                                     ILSVRC2012_val_00000001.JPEG 65                     Caffe

The devkit counts its classes from 1 and in an order of its own; its meta.mat gives their names. The devkit may be a
directory or still a .tar.gz.
"""

import csv
import io
import os
import re
import tarfile
import zlib
from collections import Counter
from collections.abc import Sequence
from pathlib import Path, PurePosixPath
from typing import NamedTuple

import numpy as np

from pipeline.core.io.text_files import read_text
from pipeline.core.limits import MAX_CONFIG_BYTES, quoted
from pipeline.datasets.image_io import is_image_name
from pipeline.datasets.vision.listing import WORDNET_ID, ClassLabels
from pipeline.errors import UserError, first_line

KAGGLE_LABELS = "LOC_val_solution.csv"
KAGGLE_CLASSES = "LOC_synset_mapping.txt"
DEVKIT = "ILSVRC2012_devkit_t12"
GROUND_TRUTH = "ILSVRC2012_validation_ground_truth.txt"
META = "meta.mat"
KNOWN_NAMES = (
    KAGGLE_LABELS,
    f"{DEVKIT}/data/{GROUND_TRUTH}",
    f"{DEVKIT}.tar.gz",
    GROUND_TRUTH,
    "imagenet_2012_validation_synset_labels.txt",
)
REMEDY = f"put {DEVKIT}.tar.gz or Kaggle's {KAGGLE_LABELS} into --data DIR, or pass --val-labels FILE"
_IMAGE_NUMBER = re.compile(r"_val_(\d{8})")
_DELIMITED = re.compile(r'("[^"]*"|[^\s,;]*) *(?P<delimiter>[,;\t])')
# matches the first cell of a heading row, such as Kaggle's ImageId, but no image name
_HEADING = re.compile(r"[^\d.]+")
_HEADING_ROWS = 5  # rows that are searched for the heading, which may have a title above it
_NUMBER = re.compile(r"-?\d+", re.ASCII)
_SPREADSHEET_NUMBER = re.compile(r"\d{1,9}(\.\d+)?(E\+0\d)?")
_BEFORE_BOXES = re.compile(r"n\d{8}(?=\s)|\d+(?=\s[\s\d]+$)")


class _LabelFile(NamedTuple):
    """The labels in a file: keyed by the stem of an image's name, or else one label per image, in order."""

    by_image: dict[str, str]
    in_order: list[str]
    classes: Sequence[str] = ()


def find_label_file(directories: Sequence[Path]) -> Path | None:
    """Return the first of the known label files in these directories."""
    candidates = (directory / name for directory in directories for name in KNOWN_NAMES)
    return next((path for path in candidates if path.exists()), None)


def is_official_image(name: str) -> bool:
    """Whether a validation image still has the name under which ImageNet's label files know it."""
    return _IMAGE_NUMBER.search(name) is not None


def listed_classes(directories: Sequence[Path]) -> list[str]:
    """Return the sorted names of all classes, if Kaggle's list or a label file is in one of these directories."""
    for directory in directories:
        names = _kaggle_classes(directory)
        if names:
            return sorted(set(names))
    path = find_label_file(directories)
    return [] if path is None else sorted(set(_read(path).classes))


def read_labels(path: Path, file_names: Sequence[str]) -> ClassLabels:
    """Return the labels that the file or the devkit at `path` gives to these images.

    Raises:
        UserError: the file cannot be read, or lacks the label of an image.
    """
    label_file = _read(path)
    stems = [PurePosixPath(name).stem for name in file_names]
    for stem, count in Counter(stems).most_common(1):
        if count > 1 and len({PurePosixPath(name).parent for name in file_names}) > 1:
            raise UserError(f"{path} cannot tell apart {count} images named {quoted(stem)}; give each its own name")
    by_image = label_file.by_image or _match_lines(label_file.in_order, stems, path)
    missing = [name for name, stem in zip(file_names, stems, strict=True) if stem not in by_image]
    if missing:
        raise UserError(
            f"{path}: no label for {missing[0]} ({len(missing)} of {len(stems)} images have none); "
            "pass the label file for these images, or remove them"
        )
    texts = np.array([os.fsencode(by_image[stem]) for stem in stems])
    return ClassLabels.of_texts(texts, label_file.classes or list(by_image.values()))


def _match_lines(labels: Sequence[str], stems: Sequence[str], path: Path) -> dict[str, str]:
    """Label each image by the line whose number is in the image's name, so that a missing image shifts no label."""
    numbers = {stem: int(match[1]) for stem in stems if (match := _IMAGE_NUMBER.search(stem))}
    if numbers:
        return {stem: labels[number - 1] for stem, number in numbers.items() if 1 <= number <= len(labels)}
    if len(labels) != len(stems):
        raise UserError(
            f"{path}: {len(labels)} labels for {len(stems)} images; "
            "write one label per image, sorted by image name, or start each line with the image's name"
        )
    return dict(zip(sorted(stems), labels, strict=True))


def _read(path: Path) -> _LabelFile:
    if path.is_dir():
        return _read_text_file(_in_devkit(path, GROUND_TRUTH) or path / "data" / GROUND_TRUTH)
    if not path.name.endswith((".tar.gz", ".tgz", ".tar")):
        return _read_text_file(path)
    lines = _from_archive(path, GROUND_TRUTH).decode(errors="replace").split()
    return _through_devkit(lines, _from_archive(path, META), path)


def _read_text_file(path: Path) -> _LabelFile:
    rows = _rows(path)
    if not rows:
        raise UserError(f"{path}: contains no labels; {REMEDY}")
    is_named = len(rows[len(rows) // 2]) > 1
    if is_named:
        headings = [number for number, row in enumerate(rows[:_HEADING_ROWS], 1) if _HEADING.fullmatch(row[0])]
        rows = rows[max(headings, default=0) :]
    for row in rows:
        if (len(row) > 1) != is_named:
            expected = "an image's name and its class" if is_named else "one class"
            raise UserError(f"{path}: expected {expected} on every line; correct the line {quoted(' '.join(row))}")
    if is_named:
        return _LabelFile(_by_image(rows, path), [], _kaggle_classes(path.parent))
    labels = [_class_in(row[0], path) for row in rows]
    _check_one_kind(labels, path)
    if labels[0].isdecimal():
        return _through_devkit(labels, _meta_beside(path), path)
    return _LabelFile({}, labels, labels)


def _rows(path: Path) -> list[list[str]]:
    """Return the cells of each line that is not blank or a comment; at most two cells if the line has no delimiter."""
    rows = []
    for line in map(str.strip, read_text(path, remedy=REMEDY).splitlines()):
        if len(line) > csv.field_size_limit():
            raise UserError(f"{path}: a line is too long ({len(line):,} characters); write one line per image")
        delimited = _DELIMITED.match(line)
        if delimited:
            cells = next(csv.reader([line], delimiter=delimited["delimiter"], skipinitialspace=True))
        else:
            cells = line.split(maxsplit=1)
        row = [text for cell in cells if (text := cell.strip().strip('"'))]
        if row and not line.startswith("#"):
            rows.append(row)
    return rows


def _by_image(rows: Sequence[Sequence[str]], path: Path) -> dict[str, str]:
    """Return image stem -> class, from rows that begin with an image's name and its class."""
    by_image: dict[str, str] = {}
    for name, text, *_ in rows:
        label = _class_in(text, path)
        earlier = by_image.setdefault(PurePosixPath(name).stem, label)
        if earlier != label:
            raise UserError(f"{path}: {quoted(name)} has two classes, {quoted(earlier)} and {quoted(label)}; keep one")
    _check_one_kind(list(by_image.values()), path)
    return by_image


def _class_in(cell: str, path: Path) -> str:
    """Return the class that a cell states.

    >>> [_class_in(cell, Path()) for cell in ("n03995372 85 1 499 272", "65.0", "3 toed sloth")]
    ['n03995372', '65', '3 toed sloth']
    """
    if is_image_name(cell):
        raise UserError(f"{path}: expected a class, found {quoted(cell)}; write an image's name followed by its class")
    if _SPREADSHEET_NUMBER.fullmatch(cell) and not _NUMBER.fullmatch(cell) and float(cell).is_integer():
        return str(int(float(cell)))
    before_boxes = _BEFORE_BOXES.match(cell)
    return before_boxes[0] if before_boxes else cell


def _check_one_kind(labels: Sequence[str], path: Path) -> None:
    """Refuse a stray word among numbers or WordNet IDs: as an extra class or line, it would shift the other labels."""
    for kind, pattern in (("class numbers", _NUMBER), ("WordNet IDs such as n01440764", WORDNET_ID)):
        others = Counter(label for label in labels if not pattern.fullmatch(label))
        strays = [label for label, count in others.items() if count == 1]
        if strays and others.total() < len(labels) / 2:
            raise UserError(f"{path}: expected {kind} in every line, found {quoted(strays[0])}; correct or remove it")


def _kaggle_classes(directory: Path) -> list[str]:
    """Return the names of all classes, if Kaggle's list of them is in `directory`."""
    path = directory / KAGGLE_CLASSES
    names = [_class_in(row[0], path) for row in _rows(path)] if path.is_file() else []
    _check_one_kind(names, path)
    for name, count in Counter(names).items():
        if count > 1:
            raise UserError(f"{path}: {count} lines begin with {quoted(name)}; list each class only once")
    return names


def _meta_beside(ground_truth: Path) -> bytes:
    directory = ground_truth.parent
    meta = _in_devkit(directory, META) or _in_devkit(directory / DEVKIT, META)
    archive = directory / f"{DEVKIT}.tar.gz"
    if meta is not None:
        return meta.read_bytes()
    if archive.is_file():
        return _from_archive(archive, META)
    raise UserError(
        f"{ground_truth} numbers the classes in the devkit's order, which differs from the order that models use; "
        f"put the devkit's {META} or {archive.name} beside it"
    )


def _through_devkit(numbers: Sequence[str], meta: bytes, path: Path) -> _LabelFile:
    names = _devkit_names(meta, path)
    for line, number in enumerate(numbers, 1):
        if number not in names:
            raise UserError(
                f"{path}: image {line} has label {quoted(number)}, outside the devkit's class range 1 to {len(names)}; "
                f"pass the devkit's own {GROUND_TRUTH}"
            )
    return _LabelFile({}, [names[number] for number in numbers], list(names.values()))


def _devkit_names(meta: bytes, path: Path) -> dict[str, str]:
    """Return the devkit's class number -> WordNet ID. meta.mat also lists WordNet's inner nodes, which are skipped."""
    from scipy.io import loadmat

    try:
        synsets = np.atleast_1d(loadmat(io.BytesIO(meta), squeeze_me=True)["synsets"])
        return {str(int(row["ILSVRC2012_ID"])): str(row["WNID"]) for row in synsets if row["num_children"] == 0}
    except Exception as error:  # scipy raises errors of many types
        raise UserError(f"{path}: the devkit's {META} cannot be read ({error}); download {DEVKIT}.tar.gz") from error


def _in_devkit(directory: Path, name: str) -> Path | None:
    return next((path for path in (directory / name, directory / "data" / name) if path.is_file()), None)


def _from_archive(path: Path, name: str) -> bytes:
    try:
        with tarfile.open(path) as archive:
            for member in archive:
                file = archive.extractfile(member) if PurePosixPath(member.name).name == name else None
                if file is not None:
                    return file.read(MAX_CONFIG_BYTES)
    except (OSError, EOFError, tarfile.TarError, zlib.error) as error:
        reason = first_line(error)
        raise UserError(f"{path}: cannot be read ({reason}); download it again") from error
    raise UserError(f"{path}: does not contain {name}; pass {DEVKIT}.tar.gz")
