"""Images in Parquet files, as the Hugging Face Hub has them: a column "image" of {bytes, path}, and a column "label".

A row can only be read together with its whole row group. So an epoch takes the row groups in a random order, and
shuffles the rows of as many groups at a time as fit into `WINDOW_BYTES` (`loading/shard_shuffle.py`).
"""

import json
import math
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, NamedTuple, override

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import xxhash

from pipeline.core.limits import quoted
from pipeline.core.startup import report_progress
from pipeline.datasets.base import Options
from pipeline.datasets.image_io import EncodedImages, unreadable, upright
from pipeline.datasets.vision.listing import WORDNET_ID, ClassLabels, Listing
from pipeline.datasets.vision.row_group_cache import RowGroupCache
from pipeline.errors import UserError, first_line
from pipeline.loading.shard_shuffle import ShardShuffle

IMAGE_COLUMNS = ("image", "img", "jpg", "jpeg", "png", "webp")
LABEL_COLUMNS = ("label", "labels", "cls", "fine_label")
WINDOW_BYTES = 1 << 30  # about 9,000 of ImageNet's images
MIN_WINDOW_GROUPS = 4
CACHED_WINDOWS = 2.5  # loader processes begin the next window before the current one is finished
VALIDATION_CACHE_BYTES = 1 << 29  # validation reads in order
FEW_CLASSES = 32  # a window should mix at least this many classes
# The first of these variables that is set identifies a job on its host. heturun, torchrun, mpirun and srun set them.
JOB_VARIABLES = ("HETURUN_CONTROL", "MASTER_PORT", "PMIX_NAMESPACE", "SLURM_JOB_ID")


class _RowGroup(NamedTuple):
    """A row group: its file, its number and first row there, and the column with the images' bytes."""

    path: Path
    number: int
    first_row: int
    rows: int
    size_bytes: int
    column: str


class _Labelling(NamedTuple):
    """How a file labels its images: by name or by number, and what it calls those numbers, if anything."""

    path: Path
    is_text: bool
    class_names: list[str]

    def joined(self, other: _Labelling) -> _Labelling:
        """Return the labelling of both files; raises `UserError` if a label would mean another class in each."""
        remedy = "write all files of a split with the same classes"
        if self.is_text != other.is_text:
            raise UserError(
                f"{self.path} and {other.path.name}: one uses class names and the other class numbers; {remedy}"
            )
        for number, (name, other_name) in enumerate(zip(self.class_names, other.class_names, strict=False)):
            if name != other_name:
                raise UserError(
                    f"{other.path}: class {number} is {quoted(other_name)}, but {quoted(name)} in {self.path.name}; "
                    f"{remedy}"
                )
        return other if len(other.class_names) > len(self.class_names) else self


@dataclass(frozen=True, eq=False)
class ParquetImages(EncodedImages):
    """The images of these row groups, which `shards` locates. As in `datasets`, their EXIF tags turn them."""

    groups: Sequence[_RowGroup]
    shards: ShardShuffle
    cache: RowGroupCache

    def _locate(self, index: int) -> tuple[int, int]:
        group, row = self.shards.locate(index)
        return int(group), int(row)

    @override
    def place(self, index: int) -> str:
        group, row = self._locate(index)
        return f"{self.groups[group].path}, row {self.groups[group].first_row + row}"

    @override
    def encoded(self, index: int) -> IO[bytes]:
        return upright(self.cache.row(*self._locate(index), self._read_group))

    def _read_group(self, number: int) -> list[bytes]:
        group = self.groups[number]
        with _opened(group.path) as file:
            table = file.read_row_group(group.number, columns=[group.column], use_threads=False)
        return [image or b"" for image in table.flatten().column(0).to_pylist()]


def list_parquet(paths: Sequence[Path], options: Options, *, shuffled: bool) -> Listing:
    """Return the images of these files, in the order in which they are stored.

    Args:
        shuffled: whether the images are for training, and so are not read in the stored order.

    Raises:
        UserError: a file is damaged, has no images or no labels, or numbers its classes differently from the others;
            or a batch would lack most classes.
    """
    groups: list[_RowGroup] = []
    texts: list[bytes] = []
    common = None
    for path in paths:
        report_progress()
        with _opened(path) as file:
            groups += _row_groups(file, path)
            label_column = _column(file, LABEL_COLUMNS, path)
            labels = file.read(columns=[label_column], use_threads=False).column(0)
            labelling = _Labelling(path, _is_text(labels.type), _class_names(file, label_column))
        if labels.null_count or not (pa.types.is_integer(labels.type) or _is_text(labels.type)):
            raise UserError(f"{path}: expected a class number or name in every row of the column {label_column!r}")
        common = labelling if common is None else common.joined(labelling)
        texts += [os.fsencode(str(label)) for label in labels.to_pylist()]
    if not groups or common is None:
        raise UserError(f"{paths[0]}: contains no rows; use Parquet files with images")

    largest_bytes = max(group.size_bytes for group in groups)
    mean_bytes = sum(group.size_bytes for group in groups) / len(groups)
    window = max(MIN_WINDOW_GROUPS, int(WINDOW_BYTES / mean_bytes))
    shards = ShardShuffle([group.rows for group in groups], window=window)
    capacity = math.ceil(CACHED_WINDOWS * window * mean_bytes) if shuffled else VALIDATION_CACHE_BYTES
    name = _cache_name(paths, options.environment) if shuffled else None  # each pipeline validates other row groups
    cache = RowGroupCache(len(groups), max(capacity, 3 * largest_bytes), name=name, group_bytes=largest_bytes)
    images = ParquetImages(groups, shards, cache)
    if not images.encoded(0).read(1):
        raise UserError(f"{images.place(0)}: the image's bytes are not in the file; pass the image directories instead")
    class_labels = _with_class_names(ClassLabels.of_texts(np.array(texts)), common.class_names)
    if not shuffled or len(groups) <= window:  # read in order, or all groups fit into the cache
        return Listing(paths[0].parent, images, class_labels)
    _check_mixing(class_labels, shards, paths[0], options)
    return Listing(paths[0].parent, images, class_labels, shards)


def _cache_name(paths: Sequence[Path], environment: Mapping[str, str]) -> str | None:
    """Return a cache name for these files in this job. Another job reads other windows, and would evict this job's."""
    job = next(filter(None, map(environment.get, JOB_VARIABLES)), None)
    if job is None:
        return None
    files = [(status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns) for status in map(os.stat, paths)]
    return xxhash.xxh3_128_hexdigest(repr((job, files)).encode())


@contextmanager
def _opened(path: Path) -> Iterator[pq.ParquetFile]:
    try:
        with path.open("rb") as source, pq.ParquetFile(source, pre_buffer=False) as file:
            yield file
    except (OSError, pa.ArrowException) as error:
        if isinstance(error, OSError) and error.errno is not None:
            raise unreadable(path, error) from error
        reason = first_line(error)
        raise UserError(f"{path}: not a complete Parquet file ({reason}); download it again") from None


def _is_text(kind: pa.DataType) -> bool:
    if pa.types.is_dictionary(kind):
        kind = kind.value_type
    return bool(pa.types.is_string(kind) or pa.types.is_large_string(kind))


def _column(file: pq.ParquetFile, known_names: Sequence[str], path: Path) -> str:
    columns = file.schema_arrow.names
    for name in known_names:
        if name in columns:
            return name
    raise UserError(f"{path}: found the columns {', '.join(columns)}; rename the right one to {known_names[0]!r}")


def _row_groups(file: pq.ParquetFile, path: Path) -> Iterator[_RowGroup]:
    column = _column(file, IMAGE_COLUMNS, path)
    kind = file.schema_arrow.field(column).type
    if pa.types.is_struct(kind) and kind.get_field_index("bytes") >= 0:
        column += ".bytes"
    elif not (pa.types.is_binary(kind) or pa.types.is_large_binary(kind)):
        raise UserError(f"{path}: the column {column!r} holds {kind}; expected the bytes of image files")
    first_row = 0
    for number in range(file.num_row_groups):
        group = file.metadata.row_group(number)
        if group.num_rows:
            yield _RowGroup(path, number, first_row, group.num_rows, max(1, group.total_byte_size), column)
        first_row += group.num_rows


def _class_names(file: pq.ParquetFile, label_column: str) -> list[str]:
    """Return the names of the classes by number, if the `datasets` library has written them into the file."""
    with suppress(KeyError, TypeError, ValueError):
        features = json.loads(file.schema_arrow.metadata[b"huggingface"])["info"]["features"]
        return [str(name) for name in features[label_column]["names"]]
    return []


def _with_class_names(labels: ClassLabels, names: Sequence[str]) -> ClassLabels:
    """Return the labels with the file's classes; ImageNet's are numbered by their names, as in all forms."""
    if labels.names is not None or not names:
        return labels
    are_valid = labels.numbers.min() >= 0 and labels.numbers.max() < len(names)
    if are_valid and all(map(WORDNET_ID.fullmatch, names)):
        return ClassLabels.of_texts(np.array([name.encode() for name in names])[labels.numbers], names)
    return ClassLabels(labels.numbers, count=len(names), stored_names=list(names))


def _check_mixing(labels: ClassLabels, shards: ShardShuffle, path: Path, options: Options) -> None:
    groups = len(shards.sizes)
    classes = len(np.unique(labels.numbers))
    per_group = np.mean([len(np.unique(labels.numbers[shards.samples_of(group)])) for group in range(groups)])
    per_window = per_group * shards.window
    if per_window >= min(FEW_CLASSES, classes):
        return
    problem = (
        f"{path.parent} is sorted by class, in row groups so large that a batch mixes only about {per_window:.0f} of "
        f"{classes} classes; write the files again, shuffled or with row groups of 100 rows"
    )
    if options.needs_mixed_classes and per_window < classes / 2:
        raise UserError(problem)
    options.warn(f"warning: {problem}")
