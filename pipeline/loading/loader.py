"""The data loader: fetches micro-batches in order, with worker processes that prefetch.

    sampler     keys of micro-batch 5     6         7         8
    worker 0         reads 5 ........ 7 ........
    worker 1              6 ........ 8 ........
    feed                        (5, tensors)  (6, tensors)         in the sampler's order, whichever worker is faster

A sample is addressed by the key (epoch, index) and depends on nothing else, so workers can prefetch across epochs.

`InputSupply` and `TargetSupply` serve the executor's LOAD actions on the first and the last stage.
"""

from __future__ import annotations

import multiprocessing
import os
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any, Protocol, runtime_checkable

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import default_collate, get_worker_info

from pipeline.core.error_report import bad_sample_of, error_chain, mark_bad_sample
from pipeline.errors import DamagedSample, SampleReadError, UserError
from pipeline.loading.processes import LoaderProcesses, Read
from pipeline.loading.read_retry import blame_sample, can_read_others, read_sample
from pipeline.loading.sampler import EMPTY_KEY
from pipeline.models.criterion import Criterion
from pipeline.transport.protocol import Tensors

SHARED_MEMORY = "/dev/shm"
IN_FLIGHT = 16  # micro-batches per worker that /dev/shm must hold: prefetched, in use, and of other ranks
PREFETCHED = 2  # micro-batches per worker
LONGEST_TEMPORARY = 107 - len("/pymp-xxxxxxxx/listener-xxxxxxxx")

Key = int | tuple[int, int]
Batch = tuple[Tensor, ...]


class Samples(Protocol):
    """A map-style data set, indexed by `(epoch, index)`, or by a plain index for epoch 0."""

    def __len__(self) -> int: ...

    def __getitem__(self, key: Key, /) -> Batch: ...


@runtime_checkable
class BatchReadable(Protocol):
    """A data set that reads a whole micro-batch at once, faster than sample by sample."""

    def together(self, keys: list[tuple[int, int]], /) -> Batch: ...


def read_batch(samples: Samples, keys: list[tuple[int, int]]) -> Batch:
    """Return the stacked samples of these keys, read together if the data set can do that."""
    if isinstance(samples, BatchReadable):
        return samples.together(keys)
    return tuple(map(torch.stack, zip(*(samples[key] for key in keys), strict=True)))


@runtime_checkable
class Locatable(Protocol):
    """A data set that can name a sample's location, such as a file and row, for error messages."""

    def place(self, index: int, /) -> str: ...


@runtime_checkable
class Comparable(Protocol):
    """Targets that say little about their samples, and offer other tensors for the check that all ranks agree."""

    def compared(self, index: int, /) -> Batch: ...


@runtime_checkable
class Marked(Protocol):
    """Inputs to which heturun adds marks, and which also offer themselves as they are stored."""

    def unmarked(self, index: int, /) -> Batch: ...


@runtime_checkable
class DeviceNormalisable(Protocol):
    """Images that can be read as uint8 and normalised on a device, which moves a quarter of the bytes."""

    def split_normalisation(self, device: torch.device, /) -> tuple[Samples, Callable[[Tensor], Tensor]] | None:
        """Return the uint8 samples and a function that normalises a batch of them on `device`; None if it cannot."""


class MicrobatchSampler(Protocol):
    """Gives the sample keys of each micro-batch. If `count` is None, an empty list of keys marks the end."""

    @property
    def count(self) -> int | None: ...

    def keys(self, number: int, /) -> list[tuple[int, int]]: ...


@runtime_checkable
class Forecasting(Protocol):
    """A sampler whose later micro-batches may still change, and which asking for their keys would fix."""

    def upcoming(self, microbatch: int, most: int, /) -> tuple[MicrobatchSampler, Sequence[int]]:
        """Return another sampler, and its numbers for this micro-batch and the likely next ones, `most` in all."""


class MicrobatchFeed:
    """Fetches a sampler's micro-batches in order, with `workers` prefetching processes (0: in this process).

    Iterating yields `(microbatch, tensors)`, each tensor (samples, ...), from `start_microbatch` up to
    `stop_microbatch` (None: the sampler's end, if any). Iterating again starts over with the same workers. The result
    depends only on the data set and the sampler, also if a worker dies and is replaced; global random state is not
    touched. An empty micro-batch has no tensors.

    If `device` is a GPU and the samples are `DeviceNormalisable`, they are moved there as uint8 and normalised there.
    Otherwise the tensors stay on the samples' device.

    Raises, while iterating:
        UserError: a sample is damaged or missing.
        SampleReadError: an I/O error persists, a worker keeps dying, or sends nothing for `timeout_s` (0: no limit).
    """

    def __init__(
        self,
        samples: Samples,
        plan: MicrobatchSampler,
        *,
        start_microbatch: int = 0,
        stop_microbatch: int | None = None,
        workers: int = 0,
        pin_memory: bool = False,
        timeout_s: float = 0.0,
        device: torch.device | None = None,
    ) -> None:
        if workers < 0:
            raise UserError(f"{workers} loader workers; give 0 (read in the training process) or more")
        self._normalise: Callable[[Tensor], Tensor] | None = None
        if device is not None and device.type == "cuda" and isinstance(samples, DeviceNormalisable):
            samples, self._normalise = samples.split_normalisation(device) or (samples, None)
        self._samples = _BatchReader(samples, workers)
        self._keys = _BatchSampler(plan, start_microbatch, stop_microbatch)
        self._workers = workers
        self._pin_memory = pin_memory and torch.cuda.is_available()
        self._timeout_s = timeout_s
        self._processes: LoaderProcesses | None = None

    def follow(self, plan: MicrobatchSampler, start_microbatch: int, stop_microbatch: int | None) -> None:
        """Make later iterations yield these micro-batches, read by the same workers."""
        self._keys = _BatchSampler(plan, start_microbatch, stop_microbatch)

    def __iter__(self) -> Iterator[tuple[int, Batch]]:
        return self._iterate(self._keys)

    def close(self) -> None:
        """End the worker processes; iterating again starts new ones."""
        if self._processes is not None:
            self._processes.close()
        self._processes = None

    def _iterate(self, sampler: _BatchSampler) -> Iterator[tuple[int, Batch]]:
        try:
            for microbatch, loaded in enumerate(self._fetch(sampler), sampler.start):
                if isinstance(loaded, _ReadError):
                    raise loaded.exception()
                if self._normalise is not None and loaded:
                    loaded = (self._normalise(loaded[0]), *loaded[1:])
                yield microbatch, loaded
        except Exception:
            self.close()  # the traceback keeps this feed alive, and with it the workers
            raise

    def _fetch(self, sampler: _BatchSampler) -> Iterator[Batch | _ReadError]:
        if self._workers:
            return self._prefetch(sampler)
        batches = map(self._samples.__getitems__, sampler)
        return map(_pinned, batches) if self._pin_memory else batches

    def _prefetch(self, sampler: _BatchSampler) -> Iterator[Batch | _ReadError]:
        first_keys = next(iter(sampler), None)
        if first_keys is None:
            return
        if self._processes is None:
            self._processes = self._start_processes(first_keys)
        processes = self._processes
        turns = count()
        reads: dict[int, Read] = {}
        try:
            for microbatch in count(sampler.start):
                plan, upcoming = sampler.upcoming(microbatch, 1 + PREFETCHED * self._workers)
                for number in reads.keys() - upcoming:
                    processes.withdraw(reads.pop(number))
                for number in upcoming:
                    if number in reads:
                        continue
                    keys = plan.keys(number)
                    if not keys:
                        break
                    reads[number] = processes.submit(keys, turn=next(turns))
                if not upcoming or upcoming[0] not in reads:
                    return
                yield processes.result(reads.pop(upcoming[0]))
        finally:
            for read in reads.values():
                processes.withdraw(read)

    def _start_processes(self, first_keys: list[tuple[int, int]]) -> LoaderProcesses:
        by_pipe = not can_use_shared_memory(
            needed_bytes=self._samples.size_bytes(first_keys) * IN_FLIGHT * self._workers,
            free_bytes=_free_shared_memory(),
            temporary=tempfile.gettempdir(),
        )
        if by_pipe:
            self._samples.stay_out_of_shared_memory()
        received = partial(_received, pin_memory=self._pin_memory)
        return LoaderProcesses(self._samples, self._workers, received=received, timeout_s=self._timeout_s)


class KeptFeeds:
    """One feed for each of these data sets, since forking its workers for every pass would stall the pipeline."""

    def __init__(self, data_sets: Iterable[Samples]) -> None:
        self._data_sets = {id(samples): samples for samples in data_sets}
        self._feeds: dict[int, MicrobatchFeed] = {}

    def first_of(self, samples: Samples, feed: MicrobatchFeed) -> MicrobatchFeed:
        """Return the first feed that was given for `samples`; for other data sets, `feed` itself."""
        if id(samples) not in self._data_sets:
            return feed
        return self._feeds.setdefault(id(samples), feed)

    def close(self) -> None:
        """End all workers, and keep no feed from now on."""
        for feed in self._feeds.values():
            feed.close()
        self._feeds.clear()
        self._data_sets.clear()


@dataclass(frozen=True)
class _ReadError:
    """A worker's read error, sent as a value: an exception would arrive wrapped in a traceback."""

    kind: type[Exception]
    message: str
    is_bad_sample: bool

    def exception(self) -> Exception:
        error = self.kind(self.message)
        if self.is_bad_sample:
            mark_bad_sample(error, self.message)
        return error


class _BatchReader:
    """Reads and collates one micro-batch, returning a `UserError` or `SampleReadError` as a value.

    Each of the `workers` processes writes the index that it is reading to shared memory, for timeout messages.
    """

    def __init__(self, samples: Samples, workers: int = 0) -> None:
        self._samples = samples
        self._read = samples.together if isinstance(samples, BatchReadable) else self._one_by_one
        self._stack: Callable[[list[Tensor]], Tensor] = default_collate  # into shared memory, in a worker
        self._reading = multiprocessing.RawArray("q", [-1] * workers) if workers else None
        self._sends_arrays = False

    def stay_out_of_shared_memory(self) -> None:
        self._stack = torch.stack
        self._sends_arrays = True

    def read_for_sending(self, keys: list[tuple[int, int]]) -> Any:
        batch = self.__getitems__(keys)
        return _as_arrays(batch) if self._sends_arrays else batch

    def __len__(self) -> int:
        return len(self._samples)

    def __getitems__(self, keys: list[tuple[int, int]]) -> Batch | _ReadError:
        try:
            return () if keys == [EMPTY_KEY] else self._read(keys)
        except (UserError, SampleReadError) as error:
            return self._as_value(error, keys[0])
        finally:
            self._publish_index(-1)

    def _as_value(self, error: UserError | SampleReadError, first_key: tuple[int, int]) -> _ReadError:
        if isinstance(self._samples, BatchReadable) and isinstance(self._samples, Locatable):  # such as BERT's shards
            blame_sample(error, partial(self._place, first_key[1]), partial(self._reads_others, first_key))
        message = str(error)
        if isinstance(error, DamagedSample):
            message += "; train_resnet.py can also skip it, with --skip-damaged N"
        kind = UserError if isinstance(error, UserError) else SampleReadError
        return _ReadError(kind, message, is_bad_sample=any(map(bad_sample_of, error_chain(error))))

    def _reads_others(self, key: tuple[int, int]) -> bool:
        epoch, index = key
        return can_read_others(lambda other: self._samples[epoch, other], index, len(self._samples))

    def size_bytes(self, keys: list[tuple[int, int]]) -> int:
        """Estimate a micro-batch's size from its first sample; 0 if that cannot be read.

        Raises:
            UserError: the sample is on a GPU.
        """
        read = self.__getitems__(keys[:1]) if keys else ()
        if isinstance(read, _ReadError):
            return 0
        if any(tensor.is_cuda for tensor in read):
            raise UserError(
                "the samples are on a GPU, which loader processes cannot use; give --workers 0, or keep them on the CPU"
            )
        return sum(tensor.nbytes for tensor in read) * len(keys)

    def describe_reads(self) -> str:
        """Describe what each worker is reading."""
        reading = [(worker, index) for worker, index in enumerate(self._reading or ()) if index >= 0]
        if not reading:
            return "none of them was reading a sample"
        return ", ".join(f"process {worker} was reading {self._place(index)}" for worker, index in reading)

    def _place(self, index: int) -> str:
        return self._samples.place(index) if isinstance(self._samples, Locatable) else f"sample {index}"

    def _publish_index(self, index: int) -> None:
        process = get_worker_info()
        if process is not None and self._reading is not None:
            self._reading[process.id] = index

    def _one_by_one(self, keys: list[tuple[int, int]]) -> Batch:
        columns = zip(*map(self._one, keys), strict=True)
        return tuple(self._stacked(list(column), keys) for column in columns)

    def _stacked(self, column: list[Tensor], keys: list[tuple[int, int]]) -> Tensor:
        try:
            return self._stack(column)
        except RuntimeError:
            check_same_shapes(column, [index for _, index in keys])
            raise

    def _one(self, key: tuple[int, int]) -> Batch:
        self._publish_index(key[1])
        return read_sample(
            lambda: self._samples[key], lambda: self._place(key[1]), reads_others=lambda: self._reads_others(key)
        )


def check_same_shapes(tensors: Sequence[Tensor], indices: Sequence[int], where: str = "") -> None:
    """Raise `UserError` if the tensors of the samples `indices` cannot be stacked; `where` is their key in a sample."""
    for index, tensor in zip(indices, tensors, strict=True):
        if tensor.shape != tensors[0].shape:
            remedy = "give samples of one shape, or pad them with heturun.fit(..., collate=)"
            if where == "['input_ids']":
                remedy = "give processing_class=tokenizer, which pads ids of one dimension, or pad them with collate="
            raise UserError(
                f"sample {indices[0]}{where} has shape {tuple(tensors[0].shape)}, but sample {index}{where} has "
                f"{tuple(tensor.shape)}; {remedy}"
            )


@dataclass(frozen=True)
class _BatchSampler:
    """The batch sampler of the loader: one list of keys per micro-batch."""

    plan: MicrobatchSampler
    start: int
    stop: int | None

    def __iter__(self) -> Iterator[list[tuple[int, int]]]:
        ends = [end for end in (self.stop, self.plan.count) if end is not None]
        microbatch = self.start
        while not ends or microbatch < min(ends):
            keys = self.plan.keys(microbatch)
            if not keys:
                return
            yield keys
            microbatch += 1

    def upcoming(self, microbatch: int, most: int) -> tuple[MicrobatchSampler, Sequence[int]]:
        """Return a sampler, and its numbers for at most `most` micro-batches from this one on."""
        ends = [end for end in (self.stop, self.plan.count) if end is not None]
        numbers = range(microbatch, min([microbatch + most, *ends]))
        if isinstance(self.plan, Forecasting):
            return self.plan.upcoming(microbatch, len(numbers))
        return self.plan, numbers


def can_use_shared_memory(*, needed_bytes: int, free_bytes: int | None, temporary: str) -> bool:
    """Whether workers can pass tensors through shared memory; otherwise they use pipes.

    torch needs space in /dev/shm (`free_bytes` None: unknown), and a Unix socket in the temporary directory, whose path
    has a length limit.
    """
    return (free_bytes is None or needed_bytes <= free_bytes) and len(os.fsencode(temporary)) <= LONGEST_TEMPORARY


def _free_shared_memory() -> int | None:
    return shutil.disk_usage(SHARED_MEMORY).free if os.path.isdir(SHARED_MEMORY) else None


def _pinned(batch: Batch | _ReadError) -> Batch | _ReadError:
    """Pin the tensors that torch can pin: dense ones on the CPU."""
    if isinstance(batch, _ReadError):
        return batch
    return tuple(
        tensor.pin_memory() if tensor.is_cpu and tensor.layout is torch.strided else tensor for tensor in batch
    )


def _as_arrays(batch: Any) -> Any:
    """Convert a micro-batch to NumPy arrays, which travel through a pipe without shared memory or a socket."""
    return batch if isinstance(batch, _ReadError) else tuple(tensor.numpy() for tensor in batch)


def _received(loaded: Any, *, pin_memory: bool) -> Any:
    if isinstance(loaded, tuple) and loaded and isinstance(loaded[0], np.ndarray):
        loaded = tuple(torch.from_numpy(array) for array in loaded)
    return _pinned(loaded) if pin_memory else loaded


Feed = Iterator[tuple[int, Tensors]]


class InputSupply:
    """Returns the feed's micro-batches, which must be requested in order."""

    def __init__(self, feed: Feed) -> None:
        self._feed = feed

    def __call__(self, microbatch: int) -> Tensors:
        number, tensors = next(self._feed)
        assert number == microbatch, f"the feed is at micro-batch {number}, the program at {microbatch}"
        return tensors


class TargetSupply:
    """Returns a micro-batch's targets on the device, with the loss normalisers of its whole update.

    The loss is a sum over micro-batches divided by the update's total of samples or masked tokens, so all targets of an
    update are fetched with the first. `shared` averages the normalisers over pipelines, whose batches may hold
    different totals.

    Args:
        shares: whether the update that ends with this micro-batch needs `shared`.
        copies: micro-batch -> the number of pipelines that train its samples, which together count once.
    """

    def __init__(
        self,
        feed: Feed,
        criterion: Criterion,
        *,
        ends_update: Callable[[int], bool],
        device: torch.device,
        shared: Callable[[Tensors], Tensors] | None = None,
        shares: Callable[[int], bool] = lambda microbatch: True,
        copies: Callable[[int], int] = lambda microbatch: 1,
    ) -> None:
        self._feed = feed
        self._criterion = criterion
        self._ends_update = ends_update
        self._device = device
        self._shared = shared
        self._shares = shares
        self._copies = copies
        self._ready: dict[int, Tensors] = {}
        self._counts: Tensors = ()

    def __call__(self, microbatch: int) -> tuple[Tensors, Tensors]:
        if microbatch not in self._ready:
            self._fetch_update()
        return self._ready.pop(microbatch), _scaled(self._counts, self._copies(microbatch))

    def _fetch_update(self) -> None:
        for number, tensors in self._feed:
            self._ready[number] = tuple(tensor.to(self._device, non_blocking=True) for tensor in tensors)
            if self._ends_update(number):
                break
        by_copies: dict[int, list[Tensors]] = {}
        for number, tensors in self._ready.items():
            if tensors:
                by_copies.setdefault(self._copies(number), []).append(tensors)
        parts = [
            _scaled(self._criterion.count(tuple(map(torch.cat, zip(*targets, strict=True)))), 1 / copies)
            for copies, targets in by_copies.items()
        ]
        counts = parts[0] if len(parts) == 1 else tuple(map(torch.add, *parts))  # only the last batch has copies
        self._counts = self._shared(counts) if self._shared is not None and self._shares(max(self._ready)) else counts


def _scaled(counts: Tensors, factor: float) -> Tensors:
    return counts if factor == 1 else tuple(count * factor for count in counts)
