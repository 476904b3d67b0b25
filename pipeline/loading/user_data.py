"""The forms in which a user gives data, each turned into samples that are read by index.

DataLoader            its data set; its sampler, `collate`, batch size and workers are taken over
tuple of tensors      their rows
dict of columns       a dict per row
iterable data set     a `StreamReader` for training, a list for validation
map-style data set    itself
"""

import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor
from torch.utils.data import (
    BatchSampler,
    ConcatDataset,
    DataLoader,
    RandomSampler,
    SequentialSampler,
    Subset,
    TensorDataset,
    default_collate,
)

from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.loading.collate import Collate
from pipeline.loading.loader import PREFETCHED
from pipeline.loading.loader_options import IN_PROCESS, LoaderOptions
from pipeline.loading.seeding import TRAIN, seeded_for_loading
from pipeline.loading.streams import StreamReader, is_stream, validation_samples
from pipeline.loading.user_sampler import UNSHARDED

logger = get_logger(__name__, rank_zero_only=True)

CHECKED_PARTS = 16  # most parts of a ConcatDataset that are checked; more take longer than seeding a sample


@dataclass(frozen=True)
class Loaded:
    """A data set, and what its DataLoader says about reading it.

    Attributes:
        sampler: None for a random order.
        options: the loader's `batch_size` and `workers`, under the names of our options.
    """

    data: Any
    collate: Collate | None = None
    sampler: Any = None
    drop_last: bool = False
    options: Mapping[str, int] = field(default_factory=dict)
    loader: DataLoader[Any] | None = None


def unwrap_loader(data: Any, sampler: Any = None, name: str = "data") -> Loaded:
    """Take a DataLoader apart; any other data set is returned with `sampler`.

    Raises:
        UserError: `sampler` is not a sampler, shards by rank, or conflicts with the data.
    """
    if not isinstance(data, DataLoader):
        if sampler is not None:
            _check_sampler(sampler)
            if is_stream(data):
                raise UserError(
                    "sampler= needs a map-style data set, and this one is iterable; shuffle inside the data set"
                )
        return Loaded(data, sampler=sampler)
    if sampler is not None:
        raise UserError(
            f"sampler= was given, but {name} is a DataLoader, which has its own; pass the sampler to the DataLoader"
        )
    batches = data.batch_sampler
    if batches is None:
        raise UserError(f"{name} is a DataLoader with batch_size=None; use a DataLoader with a batch size")
    _check_sampler(batches)
    if type(batches) is BatchSampler:
        sampler = batches.sampler
        size = batches.batch_size
        drop_last = batches.drop_last
    else:
        sampler = _FlatBatches(batches)
        size = sampler.batch_size
        drop_last = False
    is_shuffled = type(sampler) is RandomSampler and not sampler.replacement and sampler.generator is None
    if is_stream(data.dataset) or (is_shuffled and not drop_last and len(sampler) == len(data.dataset)):  # type: ignore[arg-type]
        sampler = None
    options = {"batch_size": size} | ({"workers": data.num_workers} if data.num_workers else {})
    collate = None if data.collate_fn is default_collate else data.collate_fn
    return Loaded(data.dataset, collate, sampler, drop_last, options, data)


def ignored_options(
    loader: Any, options: LoaderOptions, *, has_collate: bool, trains: bool, collates: bool = True
) -> list[str]:
    """Return a clause for each group of a DataLoader's options that have no effect; none for other data.

    Args:
        options: the job's loader options, before they follow this loader.
        has_collate: whether the user has given `collate=`, which replaces a missing `collate_fn`.
        collates: False for the data of hand-written blocks, which are only stacked.
    """
    if not isinstance(loader, DataLoader):
        return []
    of_processes = []
    if loader.num_workers:  # without workers, torch ignores these options too
        names = ("worker_init_fn", "multiprocessing_context", "persistent_workers")
        of_processes = [name for name in names if getattr(loader, name)]

    ignored: dict[str, list[str]] = {}  # reason -> names of the ignored options
    has_collate_fn = loader.collate_fn is not default_collate
    if has_collate_fn and not collates:
        ignored["hand-written blocks take (input, label) samples"] = ["collate_fn"]
    if is_stream(loader.dataset):
        if trains and loader.num_workers and not (has_collate or has_collate_fn):
            of_processes.insert(0, "num_workers")
        ignored["streams are read in the training process, and loader processes only run collate"] = of_processes
    elif not options.following(loader).workers:
        ignored["--workers 0 starts no loader process"] = of_processes
    if loader.drop_last and not trains:
        ignored["evaluation always uses all samples"] = ["drop_last"]
    elif loader.drop_last and is_stream(loader.dataset):
        ignored["a stream's last batch is always used"] = ["drop_last"]
    if loader.timeout:
        ignored["--timeout applies instead"] = ["timeout"]
    if loader.prefetch_factor not in (None, PREFETCHED):
        ignored["loader processes always prefetch one update"] = ["prefetch_factor"]
    if loader.generator is not None and loader.generator is not getattr(loader.sampler, "generator", None):
        ignored["the workers' seeds are derived from --seed"] = ["generator"]
    if not loader.in_order:
        ignored["batches are always delivered in order"] = ["in_order"]
    return [f"{', '.join(names)} ({reason})" for reason, names in ignored.items() if names]


def warn_of_ignored_options(ignored: Sequence[str], name: str) -> None:
    """Print the result of `ignored_options` for the DataLoader that messages call `name`."""
    if ignored:
        logger.warning(f"warning: {name} is a DataLoader with options that are ignored: {'; '.join(ignored)}")


def startup_options(options: LoaderOptions, data: Any, *, has_collate: bool = False) -> LoaderOptions:
    """Return the options of a data set's `StartupProcess`, which has no use unless reading runs the user's code."""
    if isinstance(data, StreamReader):
        return options if has_collate else IN_PROCESS
    if is_only_stored(data) and not has_collate and options.worker_init_fn is None:
        return IN_PROCESS
    return options


def open_samples(data: Any, *, name: str, seed: int, split: int) -> Loaded:
    """Return data of any form as samples that are read by index, with the `collate` of their DataLoader.

    Args:
        name: the name of the data in error messages.

    Raises:
        UserError: `data` is not a data set.
    """
    loaded = without_loader(data, name=name, seed=seed)
    samples = _as_dataset(loaded.data, name)
    if is_stream(samples):
        samples = StreamReader(samples, seed) if split == TRAIN else validation_samples(samples, seed)
    return Loaded(samples, loaded.collate, options=loaded.options)


def without_loader(data: Any, *, name: str, seed: int) -> Loaded:
    """Return the samples that a validation's DataLoader reads, and its `collate`; any other data set as it is.

    A random subset of the samples comes in a fixed order. A DataLoader for training never arrives here, since its
    batch size is an option of the run: `fit` and `Pipeline` call `unwrap_loader` first.
    """
    loaded = unwrap_loader(data, name=name)
    sampler = loaded.sampler
    if sampler is None or (type(sampler) in (SequentialSampler, RandomSampler) and len(sampler) == len(loaded.data)):
        return Loaded(loaded.data, loaded.collate, options=loaded.options)
    with seeded_for_loading(seed):
        indices = [int(index) for index in getattr(sampler, "indices", sampler)]
    return Loaded(Subset(loaded.data, indices), loaded.collate, options=loaded.options)


def _as_dataset(data: Any, name: str) -> Any:
    """Return a data set as it is, and a tuple of tensors or a dict of columns as the data set of their rows."""
    if isinstance(data, Mapping):
        return _Columns(data, name)
    if isinstance(data, tuple) and data and all(isinstance(tensor, Tensor) and tensor.dim() for tensor in data):
        if len({len(tensor) for tensor in data}) > 1:
            raise UserError(
                f"{name} has tensors of lengths {[len(tensor) for tensor in data]}; each must have one row per sample"
            )
        return TensorDataset(*data)
    if hasattr(data, "iloc") and hasattr(data, "columns") and 0 not in data.columns:
        raise UserError(
            f"{name} is a pandas DataFrame, which is indexed by column and not by sample; "
            f"pass {name}.to_dict('records'), or datasets.Dataset.from_pandas({name})"
        )
    if isinstance(data, str | bytes) or not (is_stream(data) or hasattr(data, "__len__")):
        raise UserError(f"{name} cannot be {data!r:.60}; pass a list of samples, or a map-style or iterable data set")
    return data


class _Columns:
    """The rows of a dict of equally long columns, such as a tokenizer returns."""

    def __init__(self, columns: Mapping[str, Any], name: str) -> None:
        plain = all(isinstance(column, list) or getattr(column, "ndim", 0) for column in columns.values())
        if "train" in columns or not plain or len({len(column) for column in columns.values()}) != 1:
            raise UserError(
                f"{name} is a dict with the keys {list(columns)}; "
                f"pass a single data set, such as {name}['train'], or a dict of columns of equal length"
            )
        self._columns = columns

    def __len__(self) -> int:
        return len(next(iter(self._columns.values())))

    def __getitem__(self, index: int) -> dict[str, Any]:
        return {key: column[index] for key, column in self._columns.items()}

    def is_only_stored(self) -> bool:
        return all(map(is_only_stored, self._columns.values()))


def is_only_stored(data: Any) -> bool:
    """Whether indexing a data set runs none of the user's code, and so draws no random numbers."""
    kind = type(data)
    if kind is Subset:
        return is_only_stored(data.dataset)
    if kind is ConcatDataset:
        return len(data.datasets) <= CHECKED_PARTS and all(map(is_only_stored, data.datasets))
    if kind is TensorDataset:
        return all(map(is_only_stored, data.tensors))
    if kind is _Columns:
        return bool(data.is_only_stored())
    if kind is _arrow_class():
        return not has_batched_transform(data)
    return kind in (list, tuple, Tensor, np.ndarray, np.memmap)


def has_batched_transform(data: Any) -> bool:
    """Whether this is a Hugging Face data set `with_transform`, whose function may pad a sample to its batch."""
    return isinstance(data, _arrow_class()) and data.format["type"] == "custom"


def _arrow_class() -> Any:
    """Return Hugging Face's map-style `Dataset` class, or () if it has not been imported."""
    return getattr(sys.modules.get("datasets.arrow_dataset"), "Dataset", ())


def _check_sampler(sampler: Any) -> None:
    if isinstance(sampler, str | Mapping | Iterator) or not isinstance(sampler, Iterable):
        raise UserError(f"sampler cannot be {sampler!r:.60}; pass a torch Sampler, or a list of indices")
    sharding = sharding_of(sampler)
    if sharding is not None:
        raise UserError(f"{sharding.sampler} shards the data by rank ({sharding.argument}); {UNSHARDED}")


class Sharding(NamedTuple):
    """The class of a sampler that divides the data into `shards`, and the attribute that says so, as name=value."""

    sampler: str
    argument: str
    shards: int


def sharding_of(sampler: Any) -> Sharding | None:
    """Return how a sampler, or one that it wraps, divides the data among ranks; None if it does not."""
    for name in ("num_replicas", "num_processes", "world_size"):
        shards = getattr(sampler, name, None)
        if isinstance(shards, int) and shards > 1:
            return Sharding(type(sampler).__name__, f"{name}={shards}", shards)
    for name in ("sampler", "batch_sampler"):
        inner = getattr(sampler, name, None)
        if isinstance(inner, Iterable) and not isinstance(inner, Iterator) and (sharding := sharding_of(inner)):
            return sharding
    return None


class _FlatBatches:
    """The indices of a batch sampler's batches, which must have the same size, apart from one shorter batch."""

    def __init__(self, batches: Any) -> None:
        self._batches = batches
        with seeded_for_loading(0):
            sizes = sorted(len(batch) for batch in batches)
        if not sizes or len(set(sizes[1:])) > 1:
            raise UserError(
                f"{type(batches).__name__} yields batches of sizes {sorted(set(sizes))[:5]}, but all batches except "
                "the last must have the same size; pass sampler= and batch_size= instead"
            )
        self.batch_size = sizes[-1]
        self._size = sum(sizes)

    def set_epoch(self, epoch: int) -> None:
        getattr(self._batches, "set_epoch", lambda epoch: None)(epoch)

    def __len__(self) -> int:
        return self._size

    def __iter__(self) -> Iterator[int]:
        return chain.from_iterable(sorted(self._batches, key=len, reverse=True))  # stable: only a short batch moves
