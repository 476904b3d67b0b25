"""The types that data sets implement. Inputs and targets are separate, since different stages read them.

    inputs[epoch, index]  -> (image,)            or (input_ids, segment_ids, input_mask)
    targets[epoch, index] -> (label,)            or (labels, next_sentence_label); never decodes an input

A plain index means epoch 0. Augmentation depends on (seed, epoch, index) and on nothing else.
"""

import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

import torch
from torch import Tensor

from pipeline.core.log import get_logger
from pipeline.core.stateless_rng import draw
from pipeline.datasets.inventory import Inventory
from pipeline.errors import UserError
from pipeline.loading.loader import Batch, Key
from pipeline.loading.split import Split as Split
from pipeline.loading.split import epoch_and_index as epoch_and_index

logger = get_logger(__name__)
rank_zero_logger = get_logger(__name__, rank_zero_only=True)


@dataclass(frozen=True)
class Splits:
    """The training split, and the validation split if there is one."""

    train: Split
    val: Split | None


def to_stderr(line: str) -> None:
    logger.warning(line)


@dataclass(frozen=True, kw_only=True)
class Options:
    """The arguments of a data set's loader; None selects the data set's default.

    Attributes:
        samples, num_classes: the size of synthetic data.
        vocab_size, sequence_length: the model's values, which the data are checked against.
        rotation_degrees: the largest random rotation of CIFAR images.
        training: whether the training samples are needed. If not, validation samples may stand in for them.
        needs_all_shards: as in `Inventory`.
        needs_mixed_classes: whether shards whose order would leave a batch with few classes are an error.
        val_labels: the label file of validation images that are in no class folders.
        batch_size, pipelines: language modelling divides its text into `batch_size` streams per pipeline.
    """

    data_dir: Path | None = None
    image_size: int | None = None
    seed: int = 0
    samples: int | None = None
    num_classes: int | None = None
    vocab_size: int | None = None
    sequence_length: int | None = None
    rotation_degrees: float = 0.0
    batch_size: int = 1
    pipelines: int = 1
    validation: bool = True
    training: bool = True
    needs_all_shards: bool = False
    needs_mixed_classes: bool = False
    val_labels: str | Path | None = None
    warn: Callable[[str], None] = to_stderr
    environment: Mapping[str, str] = field(default_factory=lambda: os.environ)

    def __post_init__(self) -> None:
        for name in ("image_size", "samples", "num_classes", "vocab_size", "sequence_length", "batch_size"):
            value = getattr(self, name)
            if value is not None and value < 1:
                raise UserError(f"{name.replace('_', ' ')} is {value}; use 1 or more")

    @property
    def inventory(self) -> Inventory:
        return Inventory(info=rank_zero_logger.info, warn=self.warn, needs_all_shards=self.needs_all_shards)


def generator_for(*numbers: int) -> torch.Generator:
    """Return a new generator seeded from `numbers`; global random state is not touched."""
    return torch.Generator().manual_seed(draw(*numbers))


class BatchSamples(ABC):
    """Samples that are read a micro-batch at a time; a single sample is read as a micro-batch of size 1."""

    @abstractmethod
    def __len__(self) -> int: ...

    @abstractmethod
    def together(self, keys: list[tuple[int, int]]) -> Batch: ...

    def __getitem__(self, key: Key) -> Batch:
        return tuple(column[0] for column in self.together([epoch_and_index(key)]))


@dataclass(frozen=True, eq=False)
class Labels:
    """Class indices as targets; `labels` is (size,) int64."""

    labels: Tensor

    def __len__(self) -> int:
        return len(self.labels)

    def __getitem__(self, key: Key) -> tuple[Tensor, ...]:
        _, index = epoch_and_index(key)
        return (self.labels[index],)


@dataclass(frozen=True, eq=False)
class TensorInputs:
    """The rows of one tensor as inputs, without augmentation."""

    rows: Tensor

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, key: Key) -> tuple[Tensor, ...]:
        _, index = epoch_and_index(key)
        return (self.rows[index],)

    def together(self, keys: list[tuple[int, int]]) -> tuple[Tensor, ...]:
        return (self.rows[[index for _, index in keys]],)


def existing_directory(path: Path, *, what: str, remedy: str) -> Path:
    """Return `path`, or raise `UserError` if it is not a directory."""
    if not path.is_dir():
        raise UserError(f"{what}: no directory {path}; {remedy}")
    return path


def required_data_dir(data_dir: Path | None, *, what: str, remedy: str) -> Path:
    """Return the directory of --data, or raise `UserError` if it is not given or missing."""
    if data_dir is None:
        raise UserError(f"{what}: no directory given; {remedy}")
    return existing_directory(data_dir.expanduser(), what=what, remedy=remedy)
