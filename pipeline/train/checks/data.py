"""Check at the start of a job that all ranks have the same data, and that its checkpoint was trained on these data.

Every rank loads the data set by itself, and an index must mean the same sample on all of them. They compare the size of
each split and a digest of some labels. Inputs are compared only where labels travel with them, as in `heturun.fit`.

A checkpoint's fingerprint always covers inputs too: the folds of a stratified split may have the same labels.
"""

import hashlib
import math
import os
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, override

import numpy as np
import torch
from torch import Tensor

from pipeline.core.host_data import is_host_data
from pipeline.core.log import get_logger
from pipeline.core.rank_reads import size_read, size_read_by_constructor
from pipeline.core.startup import report_progress
from pipeline.core.stateless_rng import draw
from pipeline.errors import UserError
from pipeline.loading.loader import Comparable, Marked
from pipeline.loading.read_once import reading_microbatch
from pipeline.loading.read_retry import read_sample
from pipeline.models.sample_walker import SampleWalker, is_path
from pipeline.replicas.collectives import Collectives
from pipeline.train.checks.data_sketch import resemble, sketch_row
from pipeline.train.plan import Split, Task, is_stream

logger = get_logger(__name__)

StoredFingerprint = list[Any]  # a `DataFingerprint` for each tensor of a sample; None where it is not repeatable

COMPARED_LABELS = 100  # labels compared per split
STORED_SAMPLES = 32  # samples in a checkpoint's fingerprint
STORED_STREAM_SAMPLES = 16
GLIMPSED_SAMPLES = 4  # leading samples of a stream whose inputs are compared roughly
GLIMPSED_VALUES = 16  # values compared per tensor of such a sample
ROUGH_TOLERANCE = 0.1  # relative to the largest value; hosts may decode and resize an image slightly differently
TOLERANCE = 1e-4  # tolerance for floating-point labels, which two hosts may compute with different rounding
_REMEDY = (
    "all ranks need the same samples in the same order: copy the same files to every host, and in a custom data set, "
    "sort listings and sets, and seed every generator that it creates; in a script, seed whatever creates, splits or "
    "shuffles the data: torch.manual_seed(0) before random_split, seed=0 in train_test_split and shuffle; do not "
    "divide them by rank"
)
_STREAM_REMEDY = (
    "all ranks need the same stream, since heturun divides its samples: seed whatever shuffles it (for WebDataset, "
    "pass seed= to the data set and to .shuffle, or use detshuffle), and do not divide it by rank, as "
    "split_dataset_by_node does; to read only one shard on each pipeline, pass the batches of your own loader to "
    "Pipeline.step"
)
_trained: dict[str, list[StoredFingerprint]] = {}  # run id -> the data on which this process has trained the run


class DataFingerprint(NamedTuple):
    """The summary of one split that ranks compare.

    Attributes:
        size: the number of samples.
        digest: a hash of the shapes of some labels, and of the values of the integer labels among them.
        checksum: a weighted sum of the floating-point labels among them.
        magnitude: the sum of the absolute values of the checksum's terms.
    """

    size: int
    digest: str
    checksum: float
    magnitude: float


_FIELDS = len(DataFingerprint._fields)


def fingerprint(split: Split | None) -> DataFingerprint:
    """Return the fingerprint of a split; a missing split has no samples."""
    if split is None:
        return _summarise(0, ())
    return _summarise(split.size, _compared_labels(split))


def _compared_labels(split: Split) -> Iterator[tuple[int, Tensor]]:
    targets = split.targets
    read = targets.compared if isinstance(targets, Comparable) else lambda index: targets[0, index]
    size = split.size
    if is_stream(split):  # a stream is read in order, so only its start is compared
        size = min(size, COMPARED_LABELS)
    for index in _compared_indices(size):
        try:
            labels = read_sample(partial(read, index), partial("sample {}".format, index))
        except UserError:  # a damaged sample is reported by the stage that needs it
            continue
        for label in labels:
            yield index, label


def _summarise(size: int, tensors: Iterable[tuple[int, Tensor]]) -> DataFingerprint:
    """Return the fingerprint of tensors, each with the index of its sample. Checkpoints store the result."""
    digest = hashlib.sha256()
    checksum = 0.0
    magnitude = 0.0
    for index, tensor in tensors:
        digest.update(f"{index}{tuple(tensor.shape)}".encode())
        values = tensor.detach().cpu().flatten()
        if not values.is_floating_point():
            digest.update(values.numpy().tobytes())
            continue
        # The weights depend on index and position, so that labels in another order give another sum.
        frequency = 1 + draw(index) % 997
        weights = (torch.arange(1, len(values) + 1, dtype=torch.float64) * frequency).sin()
        terms = values.double().nan_to_num(0.0, 0.0, 0.0) * weights
        checksum += float(terms.sum())
        magnitude += float(terms.abs().sum())
    return DataFingerprint(int(size), digest.hexdigest(), checksum, magnitude)


def _compared_indices(size: int, count: int = COMPARED_LABELS) -> list[int]:
    """Return all indices of a small split; for a large split, both ends and pseudo-random indices in between."""
    if size <= count:
        return list(range(size))
    drawn = [draw(number) % size for number in range(count - 2)]
    return sorted({0, size - 1, *drawn})


def same_labels(one: DataFingerprint, other: DataFingerprint) -> bool:
    """Whether the compared labels are equal; floating-point labels may differ by rounding."""
    tolerance = TOLERANCE * one.magnitude / COMPARED_LABELS
    return one.digest == other.digest and math.isclose(one.checksum, other.checksum, abs_tol=tolerance)


def check_same_data(task: Task, collectives: Collectives) -> None:
    """Compare this rank's data with the job's; all ranks call it, after `collectives.connect()`.

    A rank that joins a running job waits for nobody, and needs only the sizes that the job started with, which decide
    its steps; `attempts/first_start.py` has already warned if the samples differ.

    Raises:
        UserError: on all ranks, if the data of any rank differ; in a running job only on the rank that joins.
    """
    world = collectives.world
    if world.size == 1 or world.identity.threads:  # one process, and so one data set
        return
    splits = {"training": task.train, "validation": task.val}
    for name, validation_set in list(task.evaluation.named.items())[1:]:  # the first is `task.val`
        splits[f"{name!r} validation"] = validation_set
    splits["test"] = task.evaluation.test

    stream = task.train if task.train is not None and is_stream(task.train) else None
    glimpse = [] if stream is None else _glimpse(stream)  # read first, while the stream's start is still buffered

    report: dict[str, Any] = {"rank": world.rank, "host": world.host}
    for name, split in splits.items():
        report[name] = list(fingerprint(split))
    draws = getattr(task.train, "draws", None)
    of_draws = {} if draws is None else {"draws": [world.pipeline, draws]}
    reference = collectives.reference_value(report | of_draws)
    # A single pipeline trains on its first stage's stream, whatever other stages have, unless the script divides it.
    may_differ = stream is not None and world.num_pipelines == 1 and not world.uses_script_group and not size_read()
    only_sizes = ["training"] if may_differ else []
    if collectives.joined_late:
        only_sizes = list(splits)
    difference = _difference(reference, report, only_sizes=only_sizes, has_stream=stream is not None)
    problem = collectives.first_problem(difference)
    if problem is not None:
        raise UserError(problem)
    if stream is not None:
        labels = DataFingerprint(*reference["training"]), DataFingerprint(*report["training"])
        _check_other_samples(glimpse, collectives, has_other_labels=may_differ and not same_labels(*labels))
    if "draws" in reference:  # true on all ranks or on none
        _warn_of_copies(draws, *reference["draws"], collectives=collectives)


def _warn_of_copies(draws: int | None, other_pipeline: int, other_draws: int, *, collectives: Collectives) -> None:
    """Warn if two pipelines have drawn the same samples under different indices; see `loading/copies.py`."""
    pipeline = collectives.world.pipeline
    warning = None
    if draws == other_draws and pipeline != other_pipeline:
        first, second = sorted((pipeline, other_pipeline))
        warning = (
            f"warning: pipelines {first} and {second} read the same samples under different indices, so they repeat "
            "each other's work; the data set seems to draw from its own generator, which starts in the same state on "
            "all ranks; draw from the global generators of torch, numpy.random or random, or seed it from "
            "get_worker_info().seed in a DataLoader's worker_init_fn"
        )
    warning = collectives.first_problem(warning)
    if warning is not None and collectives.is_leader:
        logger.warning(warning)


def _glimpse(stream: Split) -> list[list[float]]:
    """Return a few values of each input tensor of a stream's first samples."""
    glimpse = []
    for index in range(min(stream.size, GLIMPSED_SAMPLES)):
        for tensor in stream.inputs[0, index]:
            if tensor.layout is torch.strided and not tensor.is_complex() and tensor.numel():
                values = tensor.detach().flatten()[:: math.ceil(tensor.numel() / GLIMPSED_VALUES)]
                glimpse.append(values.cpu().double().nan_to_num(0.0, 0.0, 0.0).tolist())
    return glimpse


def _check_other_samples(glimpse: list[list[float]], collectives: Collectives, *, has_other_labels: bool) -> None:
    """Warn if ranks have different inputs for the same labels, as two shards of a stream sorted by class do.

    By itself this is no error, since a stream may augment its samples with a generator of its own.

    Args:
        has_other_labels: whether the labels differ too, which is allowed only between the stages of a single pipeline.

    Raises:
        UserError: on all ranks, if the inputs differ and a stream's constructor has read the number of ranks.
    """
    warning = None
    problem = None
    size = None if collectives.joined_late else size_read_by_constructor()
    for mine, theirs in zip(glimpse, collectives.reference_value(glimpse), strict=False):
        tolerance = ROUGH_TOLERANCE * max(map(abs, mine + theirs))
        if len(mine) != len(theirs) or not np.allclose(mine, theirs, rtol=0, atol=tolerance):
            difference = f"the training stream begins with different inputs on rank {collectives.world.rank}"
            warning = (
                f"warning: {difference}, though with the same labels; unless the cause is random augmentation, some "
                f"samples are skipped; {_STREAM_REMEDY}"
            )
            if size is not None:
                problem = f"the data differ: {difference}, and has read {size}; {_STREAM_REMEDY}"
    problem = collectives.first_problem(problem)
    if problem is not None:
        raise UserError(problem)
    if has_other_labels:
        warning = (
            f"warning: the training stream begins with different samples on rank {collectives.world.rank}, and only "
            "the first stage's samples are trained on; if the cause is unseeded shuffling, a resumed run repeats and "
            f"skips samples, and a job with several pipelines would reject the stream; {_STREAM_REMEDY}"
        )
    warning = collectives.first_problem(warning)
    if warning is not None and collectives.is_leader:
        logger.warning(warning)


def _difference(
    reference: dict[str, Any], mine: dict[str, Any], *, only_sizes: Container[str] = (), has_stream: bool = False
) -> str | None:
    """Describe the first split in which two ranks' reports differ; None if they agree.

    Args:
        only_sizes: the splits whose labels are not compared.
    """
    first_report, second_report = sorted((reference, mine), key=lambda report: report["rank"])
    first = f"rank {first_report['rank']} ({first_report['host']})"
    second = f"rank {second_report['rank']} ({second_report['host']})"
    if first == second:
        first = "the job at its start"
        second = f"the restarted {second}"
    for name in mine:
        if name not in reference or name in ("rank", "host"):
            continue
        one = DataFingerprint(*first_report[name])
        other = DataFingerprint(*second_report[name])
        remedy = _STREAM_REMEDY if has_stream and name == "training" else _REMEDY
        if one.size != other.size:
            return f"the data differ: {first} has {one.size} {name} samples, but {second} has {other.size}; {remedy}"
        if name not in only_sizes and not same_labels(one, other):
            return f"the data differ: {first} and {second} have different labels for the same {name} samples; {remedy}"
    return None


def stored_fingerprint(train: Split, samples: int | None = None, *, sketched: bool = False) -> StoredFingerprint | None:
    """Return the fingerprint of the training data for checkpoints, or None if one of its samples cannot be read.

    Args:
        samples: the number of samples to cover, in place of the split's size.
        sketched: whether each column of indexed data ends with its `Sketch`, unless heturun has derived the column.
    """
    size = train.size if samples is None else samples
    if is_stream(train):
        size = min(size, STORED_STREAM_SAMPLES)

    sketches_inputs = sketched and not is_stream(train)
    sketches_targets = sketches_inputs and not isinstance(train.targets, Comparable)  # else they are counts

    def read(index: int) -> list[tuple[DataFingerprint, list[float] | None]]:
        report_progress()
        with reading_microbatch([(0, index)]):
            inputs = train.inputs.unmarked(index) if isinstance(train.inputs, Marked) else train.inputs[0, index]
            targets = train.targets[0, index]
        rows = [sketch_row(tensor) if sketches_inputs and not is_host_data(tensor) else None for tensor in inputs]
        rows += [sketch_row(tensor) if sketches_targets else None for tensor in targets]
        parts = [_summarise(1, [(index, tensor)]) for tensor in (*inputs, *targets)]
        return list(zip(parts, rows, strict=True))

    # Reading twice shows which tensors are not repeatable, as under random augmentation.
    try:
        indices = _compared_indices(size, STORED_SAMPLES)
        first_reading = [read(index) for index in indices]
        second_reading = [read(index) for index in indices]
    except Exception as error:  # the stage that needs the sample reports the error if it persists
        logger.debug(f"cannot fingerprint the training data: {error!r}")
        return None
    first_columns = zip(*first_reading, strict=False)
    second_columns = zip(*second_reading, strict=False)
    fingerprints: StoredFingerprint = []
    for column, repeated in zip(first_columns, second_columns, strict=False):
        parts, sketch = zip(*column, strict=True)
        if column != repeated:
            fingerprints.append(None)
        elif None in sketch:
            fingerprints.append(list(_combined(parts)))
        else:
            fingerprints.append([*_combined(parts), list(sketch)])
    return fingerprints


class SampleColumns(SampleWalker):
    """A sample in any format, as tensors and without its paths.

    Attributes:
        values: the sample's numbers, and its texts that contain spaces.
        unspaced_text: its other texts, such as labels or Chinese. Identities of 0.4.0 and earlier lack this column.
    """

    def __init__(self, sample: Any) -> None:
        self.values: list[Tensor] = []
        self.unspaced_text: list[Tensor] = []
        self.add(sample)

    @override
    def add_sequence(self, values: Sequence[Any], column: str) -> None:
        if all(isinstance(value, int | float) for value in values):
            self.add_other(values, column)
        else:
            super().add_sequence(values, column)

    @override
    def add_text(self, text: str) -> None:
        codes = torch.tensor(list(text.encode(errors="replace")))
        if " " in text:
            if not os.path.exists(text):
                self.values.append(codes)
        elif not is_path(text):
            self.unspaced_text.append(codes)

    @override
    def add_tensor(self, tensor: Tensor, column: str) -> None:
        self.values.append(tensor)

    @override
    def add_other(self, value: Any, column: str) -> None:
        with suppress(TypeError, ValueError):  # the value holds no numbers
            self.values.append(torch.tensor(np.array(value)))


def summarise_samples(size: int, read: Callable[[int], SampleColumns]) -> StoredFingerprint:
    """Return the fingerprint of `size` samples in any format; `read` returns the sample at an index."""
    try:
        values, text = _summarise_columns(size, read)
        values_again, text_again = _summarise_columns(size, read)
    except Exception as error:  # training reports the error if it persists
        warn_of_unread_samples()
        logger.debug(f"cannot fingerprint the data: {error!r}")
        return []
    if values != values_again:  # the samples are not repeatable
        return [None]
    if text != text_again:  # such as an id that is drawn at each reading
        return [list(values)]
    return [list(values), list(text)]


def warn_of_unread_samples() -> None:
    """Warn that the identity of a job lacks the fingerprint of a data set's samples."""
    logger.warning(
        "warning: the samples used to compare hosts and restarts cannot all be read, so a difference in the data may "
        "go unnoticed; use the same data everywhere"
    )


def _summarise_columns(size: int, read: Callable[[int], SampleColumns]) -> tuple[DataFingerprint, DataFingerprint]:
    """Read some samples once, one at a time, and return the fingerprint of each of their columns."""
    texts: list[tuple[int, Tensor]] = []

    def values() -> Iterator[tuple[int, Tensor]]:
        for index in _compared_indices(size, STORED_SAMPLES):
            sample = read(index)
            texts.extend((index, text) for text in sample.unspaced_text)
            for tensor in sample.values:
                yield index, tensor

    of_values = _summarise(size, values())  # fills `texts`
    return of_values, _summarise(size, texts)


def _combined(parts: Sequence[DataFingerprint]) -> DataFingerprint:
    digest = hashlib.sha256("".join(part.digest for part in parts).encode()).hexdigest()
    checksum = sum(part.checksum for part in parts)
    magnitude = sum(part.magnitude for part in parts)
    return DataFingerprint(len(parts), digest, checksum, magnitude)


def note_trained_data(run: str, data: StoredFingerprint | None) -> None:
    """Remember that this process trains a run on these data, for `check_resumed_data` in its later runs."""
    if run and data is not None:
        _trained.setdefault(run, []).append(data)


def check_resumed_data(
    stored: StoredFingerprint | None, data: StoredFingerprint | None, *, directory: str, run: str, ways_out: str = ""
) -> None:
    """Warn if the checkpoint `directory` of `run` was trained on different data, or log that this is unknown.

    A fingerprint is None if its samples could not be read, and in old checkpoints.

    Args:
        ways_out: if given, data whose sketches differ are refused with this remedy.

    Raises:
        UserError: the data are refused; or this process itself has trained the run on the checkpoint's different data,
            as in a loop over folds.
    """
    if data is None:
        logger.warning(
            f"warning: cannot check that {directory} was trained on the same data, since a sample cannot be read"
        )
        return
    if stored is None:
        logger.info(f"cannot check that {directory} was trained on the same data, since it has no data fingerprint")
        return
    if same_samples(stored, data):
        return
    if any(same_samples(stored, earlier) for earlier in _trained.get(run, ())):
        raise UserError(
            f"{directory} belongs to an earlier run of this script, on different training data; use a separate "
            "directory for each run (pass checkpoint= in the script instead of --checkpoint), or pass init= to start "
            "from the earlier run's weights"
        )
    if ways_out and _sketches_differ(stored, data):
        raise UserError(
            f"{directory} was trained on other data than this run's; if they should be the same, seed whatever "
            f"creates, splits or shuffles them, and put sorted() around any listing of files; {ways_out}"
        )
    logger.warning(
        f"warning: the training data differ from the data used for checkpoint {directory}; training resumes at the "
        "saved position, but in the new data; to load only the weights, use --init instead"
    )


def _sketches_differ(one: StoredFingerprint, other: StoredFingerprint) -> bool:
    """Whether each fingerprint has a sketched column that is like none of the other's, in whatever order they come."""

    def has_unlike_column(own: StoredFingerprint, theirs: StoredFingerprint) -> bool:
        unlike = [column for column in _sketched(own) if not any(_alike(column, each) for each in _sketched(theirs))]
        newly_random = max(0, theirs.count(None) - own.count(None))
        return len(unlike) > newly_random

    return has_unlike_column(one, other) and has_unlike_column(other, one)


def _sketched(columns: StoredFingerprint) -> list[list[Any]]:
    return [column for column in columns if column is not None and len(column) > _FIELDS]


def _alike(column: list[Any], other_column: list[Any]) -> bool:
    return _same_columns([column], [other_column]) or resemble(column[-1], other_column[-1])


def same_samples(one: StoredFingerprint, other: StoredFingerprint) -> bool:
    """Whether two fingerprints describe the same samples; columns that are not repeatable are ignored."""
    if _same_columns(one, other):
        return True
    # A sample whose structure differs from the example's has one more column, its description, before the counts.
    # The example's structure depends on the micro-batch size: padding several samples adds an attention mask.
    shorter, longer = sorted((one, other), key=len)
    return len(longer) == len(shorter) + 1 and _same_columns(shorter, [*longer[:-2], longer[-1]])


def _same_columns(one: StoredFingerprint, other: StoredFingerprint) -> bool:
    for column, other_column in zip(one, other, strict=False):
        if column is None or other_column is None:
            continue
        if not same_labels(DataFingerprint(*column[:_FIELDS]), DataFingerprint(*other_column[:_FIELDS])):
            return False
    return True
