"""Loaders that read only some rows of the batches of a Trainer's loader.

    the loader's batch sampler ──► global indices ──► a `Request` ──► `RowReader`, in a loader process if there are any

Every rank still runs the sampler, so all know every batch. A read draws from generators that are seeded for it alone.
So pipelines draw different numbers, the stages of one draw the same, and samplers find the global generators untouched.
"""

import hashlib
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from time import perf_counter
from typing import Any, Self

import torch
import transformers
from accelerate.data_loader import DataLoaderShard
from accelerate.utils import send_to_device
from torch.utils.data import BatchSampler, DataLoader, IterableDataset

from pipeline.core import patches
from pipeline.core.log import get_logger
from pipeline.hf_trainer.batches import StandIn, without_samples
from pipeline.hf_trainer.exchange import digest
from pipeline.loading.copies import sample_digest
from pipeline.models.global_rng import kept_torch_generators, seeded
from pipeline.models.python_state import GENERATORS, PythonState, Reachable
from pipeline.torch_internals import loader_fetch_functions

logger = get_logger(__name__)

COMPARED_SAMPLES = 8  # number of samples that all ranks read, to detect different data
SEARCHED_ITEMS = 16  # a longer container in a data set is assumed to hold samples, and no generator
_LOADER_OPTIONS = (
    *("num_workers", "pin_memory", "timeout", "worker_init_fn", "multiprocessing_context", "generator"),
    *("prefetch_factor", "persistent_workers", "pin_memory_device", "in_order"),
)


def why_whole(loader: Any, *, is_elastic: bool) -> str | None:
    """Return why every pipeline has to read all of a loader's batches; the text completes "since"."""
    if is_elastic:
        return "--local-sgd must be able to continue if any pipeline fails"
    is_plain = type(loader) is DataLoader or is_prepared(loader)
    if not is_plain or loader.batch_sampler is None or isinstance(loader.sampler, BatchSampler):
        return "the loader is not a plain DataLoader with a batch_size or a batch_sampler"
    if not all(map(_is_torchs, loader_fetch_functions(is_stream=has_stream(loader)))):
        return "the program has replaced the DataLoader's batch fetcher"  # which would get or return a `Request`
    return None


def _is_torchs(function: Any) -> bool:
    """Whether a function is torch's own, perhaps inside heturun's wrapper for streams (`core/hidden_rank.py`)."""
    if is_code_of("pipeline", function):
        function = getattr(function, "__wrapped__", None)
    return is_code_of("torch", function)


def is_code_of(package: str, function: Any) -> bool:
    """Whether a function is defined in a package. Its `__module__` would not tell, since `wraps` copies that."""
    return str(getattr(function, "__globals__", {}).get("__name__")).startswith(f"{package}.")


def has_stream(loader: Any) -> bool:
    return isinstance(getattr(loader, "dataset", None), IterableDataset)


def is_prepared(loader: Any) -> bool:
    """Whether Accelerate has wrapped a loader, and keeps no state of it."""
    if type(loader) is not DataLoaderShard:
        return False
    patches.OWN_ROWS.check(loader, "base_dataloader", "device")
    return not loader.use_stateful_dataloader


def collate_of(loader: Any) -> Any:
    return getattr(loader.base_dataloader if is_prepared(loader) else loader, "collate_fn", None)


def seed_of(*values: Any) -> int:
    return int.from_bytes(hashlib.sha256(repr(values).encode()).digest()[:8], "little") >> 1


@contextmanager
def drawing_from(seed: int, device: torch.device) -> Iterator[None]:
    """Seed the global generators, also that of `device`, for the body alone."""
    with kept_torch_generators(device), seeded(seed):
        if device.type == "cuda":
            torch.cuda.default_generators[device.index or 0].manual_seed(seed)
        yield


@dataclass(frozen=True)
class Request:
    """Some rows of a batch. This class is not a container, so loaders leave it unchanged.

    Attributes:
        indices: the indices of all samples of the batch.
        rows: the positions in `indices` to read. If there are none, the first sample stands in.
        batch_seed: the batch's seed, which is the same on all ranks.
        number: the batch's number in its epoch.
        notes_first_sample: whether the loader sets `first_sample`, the digest of the first sample before collating.
        read_s: how long a loader has taken to read the rows.
    """

    indices: tuple[Any, ...]
    rows: range
    batch_seed: int
    number: int = 0
    notes_first_sample: bool = False
    first_sample: int | None = None
    read_s: float = 0.0

    @staticmethod
    def for_all(indices: Sequence[Any], batch_seed: int) -> Request:
        return Request(tuple(indices), range(len(indices)), batch_seed)

    @property
    def seed(self) -> int:
        return seed_of(self.batch_seed, self.rows.start, self.rows.stop)

    @property
    def own_indices(self) -> list[Any]:
        return [self.indices[row] for row in self.rows] or list(self.indices[:1])

    @property
    def order(self) -> Sequence[Any]:
        """The values that the ranks compare to check that they are at the same batch."""
        return self.indices

    def whole(self) -> Self:
        return replace(self, rows=range(len(self.indices)))


def checksum_of_order(batches: Sequence[Sequence[Any]]) -> int:
    return zlib.crc32(repr([list(indices) for indices in batches]).encode())


def spread_over(indices: Sequence[Any]) -> list[Any]:
    """Return the indices to compare, from the first to the last.

    >>> spread_over(range(15)), spread_over([4])
    ([0, 2, 4, 6, 8, 10, 12, 14], [4])
    """
    count = min(COMPARED_SAMPLES, len(indices))
    return [indices[(len(indices) - 1) * step // max(1, count - 1)] for step in range(count)]


def own_seed_of(collator: Any) -> int | None:
    is_masking = isinstance(collator, transformers.DataCollatorForLanguageModeling)
    return getattr(collator, "seed", None) if is_masking else None


def digests_alone(read: Callable[[Request], Any], indices: Sequence[Any]) -> list[int | None]:
    """Return the digests of these samples, each collated alone."""
    digests: list[int | None] = []
    for index in indices:
        try:
            digests.append(digest(without_samples(read(Request.for_all([index], batch_seed=0)))))
        except Exception as error:  # a collator may need several samples, and a loader reports a damaged one
            logger.debug("sample %s cannot be compared: %r", index, error)
            digests.append(None)
    return digests


def saved_generators(loader: Any) -> Callable[[], None]:
    """Return a function that restores a data set's own random generators to their current state.

    A loader's processes read copies of the data set, so a loader with processes has nothing to restore.
    """
    if loader.num_workers:
        return lambda: None
    reached = Reachable(None, {"dataset": loader.dataset}, libraries=True, max_items=SEARCHED_ITEMS)
    generators = {name: holder for name, holder in reached.holders.items() if isinstance(holder, GENERATORS)}
    return PythonState(generators).restore


class RowCollator:
    """A loader's `collate`, with the random numbers of a `Request`.

    Args:
        collator: the trainer's collator. A transformers collator with a `seed` draws from the global generators
            instead, since its own generator would give every pipeline the same masks.
    """

    def __init__(self, loader: Any, collator: Any) -> None:
        self.collate: Callable[[Any], Any] = collate_of(loader)
        self._collator = collator

    @contextmanager
    def drawing(self, request: Request) -> Iterator[None]:
        with seeded(request.seed), ExitStack() as stack:
            if own_seed_of(self._collator) is not None:
                stack.enter_context(patches.COLLATOR_SEED.applied(self._collator, seed=None, generator=None))
            yield


class RowReader(StandIn):
    """Stands for a loader's data set, and reads and collates what a `Request` asks for."""

    _rows: RowCollator

    def __init__(self, loader: Any, collator: Any) -> None:
        super().__init__(loader.dataset)
        vars(self)["_rows"] = RowCollator(loader, collator)

    def __len__(self) -> int:
        return len(self._original)

    def __getitem__(self, index: Any) -> Any:
        return self._original[index]

    def __getitems__(self, request: Request) -> tuple[Any, Request]:
        started = perf_counter()
        first_sample = None
        with self._rows.drawing(request):
            samples = self._samples(request.own_indices)
            if request.notes_first_sample and request.rows:
                first_sample = sample_digest(samples[0] if isinstance(samples, list) else samples)
            batch = self._rows.collate(samples)
        return batch, replace(request, first_sample=first_sample, read_s=perf_counter() - started)

    def _samples(self, indices: list[Any]) -> Any:
        dataset = self._original
        if getattr(dataset, "__getitems__", None):
            return dataset.__getitems__(indices)
        return [dataset[index] for index in indices]

    def read(self, request: Request) -> Any:
        batch, _ = self.__getitems__(request)
        return batch

    def digests(self, indices: Sequence[Any]) -> list[int | None]:
        return digests_alone(self.read, indices)


class Requests(StandIn):
    """Stands in for a batch sampler, passes Trainer's `set_epoch` on to it, and yields what `make` returns."""

    _make: Callable[[], Iterator[Request]]

    def __init__(self, batch_sampler: Any, make: Callable[[], Iterator[Request]]) -> None:
        super().__init__(batch_sampler)
        self.use(make)

    def use(self, make: Callable[[], Iterator[Request]]) -> None:
        vars(self)["_make"] = make

    def __len__(self) -> int:
        return len(self._original)

    def __iter__(self) -> Iterator[Request]:
        return self._make()


def loader_like(loader: Any, dataset: Any, **options: Any) -> DataLoader[Any]:
    """Return a loader of `dataset` with the worker options of `loader`."""
    inherited = {name: getattr(loader, name) for name in _LOADER_OPTIONS if hasattr(loader, name)}
    return DataLoader(dataset, **inherited | options)


def prepared_like(loader: Any, base: Any) -> Any:
    """Return `base` in a copy of Accelerate's wrapper around `loader`, if it has one. The batches stay on the host."""
    if not is_prepared(loader):
        return base
    twin = object.__new__(DataLoaderShard)
    vars(twin).update(vars(loader))
    patches.OWN_ROWS.set(twin, base_dataloader=base, device=None)
    return twin


def on_device_of(loader: Any, batch: Any) -> Any:
    """Return a batch on the device to which `loader` would have sent it."""
    if not is_prepared(loader) or loader.device is None:
        return batch
    return send_to_device(batch, loader.device, non_blocking=True)
