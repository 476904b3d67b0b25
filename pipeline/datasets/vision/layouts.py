"""Find the files of each split below --data DIR.

class folders       train/<class>/*.JPEG                    val/<class>/*.JPEG
a flat folder       train/n01440764_10026.JPEG              val/*.JPEG, with a label file (`label_files.py`)
tars                *-train-0000.tar                        *-validation-00.tar
                    ILSVRC2012_img_train.tar                ILSVRC2012_img_val.tar, with a label file
the tars, unpacked  n01440764.tar, n01443537/*.JPEG         ILSVRC2012_val_00000001.JPEG
Parquet             data/train-00000-of-00294.parquet       data/validation-00000-of-00014.parquet
"""

import os
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from pipeline.datasets.image_io import is_image_name
from pipeline.datasets.inventory import entries
from pipeline.datasets.vision.label_files import DEVKIT, KAGGLE_CLASSES, KNOWN_NAMES, META
from pipeline.datasets.vision.listing import WORDNET_ID
from pipeline.errors import UserError

TRAIN = ("train",)
VALIDATION = ("val", "validation", "valid")
SUBDIRECTORIES = ("", "data", "default", "ILSVRC/Data/CLS-LOC", "Data/CLS-LOC")  # where downloads have their splits
OFFICIAL = "ILSVRC2012_img_"  # followed by train or val
OFFICIAL_VALIDATION_IMAGE = "ILSVRC2012_val_"
SHARD_SUFFIXES = (".tar", ".parquet")
COMPRESSED = (".tar.gz", ".tgz", ".tar.xz", ".tar.bz2", ".tar.zst")
SEARCHED_FOLDERS = 100  # most folders that are searched for data in an unexpected place
_OTHER_DOWNLOADS = re.compile(r"ILSVRC\d+_(bbox|img_train_t3|devkit)")  # boxes, the dogs of another task, labels


class Source(NamedTuple):
    """Where a split is: in the `shards` and class `folders` of `directory`, or else as loose images in it."""

    directory: Path
    shards: Sequence[Path] = ()
    folders: Sequence[Path] = ()


def find_source(directory: Path, words: Sequence[str]) -> Source | None:
    """Return the split that one of `words` names, as a folder or else in the names of its shards.

    Raises:
        UserError: the split's files are in a format that cannot be read.
    """
    roots = _roots(directory)
    candidates = [root / name for root in roots for word in words for name in (word, OFFICIAL + word)]
    folders = [folder for folder in candidates if folder.is_dir()]
    for source in map(source_in, folders):
        if any(entries(source.directory)):
            return source
    for root in roots:
        found = _named_shards(root, words) or _unpacked_in_place(root, words)
        if found:
            return found
    return Source(folders[0]) if folders else None  # an empty folder, which is reported when it is listed


def source_in(folder: Path) -> Source:
    """Return the split that `folder` holds. An archive that was unpacked there may have added a directory level."""
    folders, files = entries(folder)
    folders = [path for path in folders if path.name != DEVKIT]
    if len(folders) == 1 and (folders[0].name in (folder.name, "images") or folders[0].name.startswith(OFFICIAL)):
        return source_in(folders[0])
    if folders:
        return _classes(folder, folders, files)
    if any(is_image_name(path.name) for path in files):
        return Source(folder)
    archive = folder / f"{OFFICIAL}train.tar"
    if archive in files:  # this archive contains the tar of every class
        files = [path for path in files if not _is_class_tar(path)]
    return Source(folder, _shards(files))


def is_split(folder: Path) -> bool:
    """Return whether a folder itself holds images, shards or class folders."""
    source = source_in(folder)
    if source.shards:
        return True
    if not source.folders:
        return _has_images(source.directory)
    is_named = Path(os.path.abspath(folder)).name in (*TRAIN, *VALIDATION)
    return is_named or (len(source.folders) > 1 and all(map(_has_images, source.folders)))


def with_unpacked_classes(directory: Path) -> Source | None:
    """Return the folders and tars in `directory` that are named by WordNet IDs, if there are any."""
    folders, files = entries(directory)
    source = _classes(directory, [path for path in folders if WORDNET_ID.fullmatch(path.name)], files)
    return source if source.shards or source.folders else None


def unread(directory: Path | None, sources: Sequence[Source]) -> list[Path]:
    """Return the paths that are neither splits nor label files, in --data `directory` and in the splits' folders."""
    used: set[Path] = set()
    for source in sources:
        used.update([source.directory, *source.directory.parents, *source.shards, *source.folders])
    flat_folders = [source.directory for source in sources if not (source.shards or source.folders)]
    places = [] if directory is None else [root for root in _roots(directory) if root in used]
    places += [source.directory for source in sources]
    label_names = {*KNOWN_NAMES, DEVKIT, KAGGLE_CLASSES, META}
    others = []
    for place in dict.fromkeys(places):
        folders, files = entries(place)
        if place in flat_folders:
            files = [path for path in files if not is_image_name(path.name)]
        others += [path for path in (*folders, *files) if path not in used and path.name not in label_names]
    return others


def advice_for(directory: Path, words: Sequence[str]) -> str | None:
    """Return advice for a directory without the split `words`, if there are data in or below that directory."""
    if is_split(directory):
        absolute = Path(os.path.abspath(directory))
        if absolute.name in (*TRAIN, *VALIDATION) and find_source(absolute.parent, words):
            return f"pass --data {absolute.parent}, which contains the splits"
        return None
    waiting = [directory]
    arrow_files: list[Path] = []
    for _ in range(SEARCHED_FOLDERS):
        if not waiting:
            break
        folder = waiting.pop(0)
        with suppress(UserError):  # do not recommend data that cannot be read
            folders, files = entries(folder)
            waiting += folders
            arrow_files += [path for path in files if path.suffix == ".arrow"]
            if find_source(folder, words):
                return f"that split is in a subdirectory, so pass --data {folder}"
    return _about_arrow(arrow_files[0]) if arrow_files else None


def _roots(directory: Path) -> list[Path]:
    return [directory / name for name in SUBDIRECTORIES if (directory / name).is_dir()]


def _has_images(folder: Path) -> bool:
    return any(is_image_name(path.name) for path in entries(folder).files)


def _is_class_tar(path: Path) -> bool:
    return path.suffix == ".tar" and WORDNET_ID.fullmatch(path.stem) is not None


def _classes(directory: Path, folders: Sequence[Path], files: Sequence[Path]) -> Source:
    """Return the split whose classes are the `folders`, and the class tars among `files` if any is not unpacked."""
    tars = {path.stem: path for path in files if _is_class_tar(path)}
    if tars.keys() <= {folder.name for folder in folders}:
        return Source(directory, folders=folders)
    # The unpacking was interrupted, so a folder next to its tar may be incomplete.
    return Source(directory, list(tars.values()), [folder for folder in folders if folder.name not in tars])


def _named_shards(root: Path, words: Sequence[str]) -> Source | None:
    in_name = re.compile(rf"(.*?)(?<![a-z])({'|'.join(words)})(?![a-z])")
    series: dict[str, list[Path]] = {}  # prefix before the split's name -> shards
    for path in entries(root).files:
        match = in_name.match(path.name)
        if match and path.name.endswith(SHARD_SUFFIXES + COMPRESSED) and not _OTHER_DOWNLOADS.match(path.name):
            series.setdefault(match[1], []).append(path)
    if len(series) > 1:
        first, second, *_ = (paths[0].name for paths in series.values())
        raise UserError(f"{root}: {first} and {second} belong to different data sets; put each in its own directory")
    return next((Source(root, _shards(paths)) for paths in series.values()), None)


def _unpacked_in_place(root: Path, words: Sequence[str]) -> Source | None:
    """Return what an official archive leaves in the directory where it is unpacked."""
    files = entries(root).files
    if words == TRAIN and any(map(_is_class_tar, files)):
        return with_unpacked_classes(root)
    images = (path.name for path in files if is_image_name(path.name))
    if words == VALIDATION and any(name.startswith(OFFICIAL_VALIDATION_IMAGE) for name in images):
        return Source(root)
    return None


def _shards(files: Sequence[Path]) -> list[Path]:
    """Return the tars among `files`, else the Parquet files."""
    files = [path for path in files if not _OTHER_DOWNLOADS.match(path.name)]
    for suffix in SHARD_SUFFIXES:
        shards = [path for path in files if path.suffix == suffix]
        if shards:
            return shards
    for path in files:
        if path.name.endswith(COMPRESSED):
            raise UserError(f"{path}: a compressed tar does not support random access; decompress it to a .tar")
        if path.suffix == ".arrow":
            raise UserError(_about_arrow(path))
    return []


def _about_arrow(path: Path) -> str:
    return (
        f"{path} is an Arrow file of the datasets library, which is not supported; point --data at the original "
        "download, in ~/.cache/huggingface/hub/datasets--OWNER--NAME, or write each split with "
        "to_parquet('DIR/SPLIT.parquet')"
    )
