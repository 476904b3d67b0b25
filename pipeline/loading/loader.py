"""The data loader: fetches micro-batches in order, with worker processes that prefetch.

    sampler     keys of micro-batch 5     6         7         8
    worker 0         reads 5 ........ 7 ........
    worker 1              6 ........ 8 ........
    feed                        (5, tensors)  (6, tensors)         in the sampler's order, whichever worker is faster

A sample is addressed by the key (epoch, index) and depends on nothing else, so workers can prefetch across epochs. Only
where a program may change its data set does each epoch get new workers, as under torch's DataLoader.

`next_microbatch` and `TargetSupply` serve the executor's LOAD actions on the first and the last stage. Built-in labels
have a feed of their own on the last stage. A user's labels are read with the inputs, and sent there
(`sent_targets.py`).
"""

import multiprocessing
import os
import shutil
import tempfile
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from time import perf_counter
from typing import Any, Protocol, TypeGuard, runtime_checkable

import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import default_collate, get_worker_info

from pipeline.core.error_report import bad_sample_of, error_chain, mark_bad_sample
from pipeline.errors import DamagedSample, SampleReadError, UserError
from pipeline.loading.loader_options import LoaderOptions
from pipeline.loading.processes import SAMPLES_ON_GPU, LoaderProcesses, Read, has_used_gpu_in_fork
from pipeline.loading.read_once import NO_SAMPLE, read_once, reading_microbatch
from pipeline.loading.read_retry import blame_sample, can_read_others, read_sample
from pipeline.loading.sampler import EMPTY_KEY
from pipeline.models.criterion import Criterion
from pipeline.transport.protocol import Tensors

SHARED_MEMORY = "/dev/shm"
IN_FLIGHT = 16  # micro-batches per worker that /dev/shm must hold: prefetched, in use, and of other ranks
PREFETCHED = 2  # micro-batches per worker
PIPED_BYTES = 16 << 10  # a vector up to this size is faster through the pipe than through shared memory
LONGEST_TEMPORARY = 107 - len("/pymp-xxxxxxxx/listener-xxxxxxxx")

Key = int | tuple[int, int]
Batch = tuple[Tensor, ...]


class Samples(Protocol):
    """A map-style data set, indexed by `(epoch, index)`, or by a plain index for epoch 0."""

    def __len__(self) -> int: ...

    def __getitem__(self, key: Key, /) -> Batch: ...


class BatchReadable(Protocol):
    """A data set that reads a whole micro-batch at once, faster than sample by sample."""

    def together(self, keys: list[tuple[int, int]], /) -> Batch: ...


def is_batch_readable(samples: Samples) -> TypeGuard[BatchReadable]:
    return "together" in getattr(samples, "__dict__", {}) or has_shortcut(samples, "together")


def has_shortcut(data: object, method: str) -> bool:
    """Return whether the class of a data set has this method, and it may be used in place of `__getitem__`.

    The method may not be used if a script's subclass overrides only `__getitem__`, or if a script's wrapper forwards it
    by `__getattr__`. The method would then skip the script's code.
    """
    for base in type(data).__mro__:
        if callable(vars(base).get(method)):
            return True
        if "__getitem__" in vars(base):
            return False
    return False


def read_batch(samples: Samples, keys: list[tuple[int, int]]) -> Batch:
    """Return the stacked samples of these keys, read together if the data set can do that."""
    if is_batch_readable(samples):
        return samples.together(keys)
    return tuple(map(torch.stack, zip(*(samples[key] for key in keys), strict=True)))


def sample_of(samples: Samples, key: Key) -> Batch:
    """Return `samples[key]`, which is read once for a micro-batch even if its inputs and its targets both hold it."""
    return read_once(samples, key, lambda: samples[key])


def is_read_with_inputs(targets: Samples) -> bool:
    """Whether the first stage reads these targets, since they are costly or come from the same read as the inputs."""
    return getattr(targets, "read_with_inputs", False)


def inputs_and_targets(batch: Batch) -> tuple[Batch, Batch]:
    """Split a feed's micro-batch, which holds the inputs, the targets, and last the number of input tensors."""
    if not batch:
        return (), ()
    num_inputs = int(batch[-1])
    return batch[:num_inputs], batch[num_inputs:-1]


@runtime_checkable
class Locatable(Protocol):
    """A data set that can name a sample's location, such as a file and row, for error messages."""

    def place(self, index: int, /) -> str: ...


def place_of(samples: Samples, index: int) -> str:
    """Name a sample in an error message."""
    return samples.place(index) if isinstance(samples, Locatable) else f"sample {index}"


@runtime_checkable
class Comparable(Protocol):
    """Targets that say little about their samples, and so offer other tensors for the check that all ranks agree."""

    def compared(self, index: int, /) -> Batch: ...


@runtime_checkable
class Marked(Protocol):
    """Inputs to which heturun adds marks, and which can also be read unmarked, as they are stored."""

    def unmarked(self, index: int, /) -> Batch: ...


@runtime_checkable
class HasSource(Protocol):
    """Inputs or targets that are read from a user's data set."""

    @property
    def source_data(self) -> Any: ...


class DeviceNormalisable(Samples, Protocol):
    """Images that can be read as uint8 and normalised on a device, which moves a quarter of the bytes."""

    def split_normalisation(self, device: torch.device, /) -> tuple[Samples, Callable[[Tensor], Tensor]] | None:
        """Return the uint8 samples and a function that normalises a batch of them on `device`; None if it cannot."""


def is_device_normalisable(samples: Samples) -> TypeGuard[DeviceNormalisable]:
    return has_shortcut(samples, "split_normalisation")


class MicrobatchSampler(Protocol):
    """Gives the sample keys of each micro-batch. If `count` is None, an empty list of keys marks the end."""

    @property
    def count(self) -> int | None: ...

    def keys(self, number: int, /) -> list[tuple[int, int]]: ...


@runtime_checkable
class Forecasting(Protocol):
    """A sampler whose later micro-batches may still change. Asking for a micro-batch's keys makes them final."""

    def upcoming(self, microbatch: int, most: int, /) -> tuple[MicrobatchSampler, Sequence[int]]:
        """Return another sampler, and its numbers for this micro-batch and the likely next ones, `most` in all."""


class ReadListener(Protocol):
    """Receives the time that some samples took to read, in one of `processes` worker processes (0: in this process)."""

    def __call__(self, seconds: float, samples: int, *, processes: int) -> None: ...


class MicrobatchFeed:
    """Fetches a sampler's micro-batches in order, with `workers` prefetching processes (0: in this process).

    Iterating yields `(microbatch, tensors)`, each tensor (samples, ...), from `start_microbatch` up to
    `stop_microbatch` (None: the sampler's end, if any). Iterating again starts over with the same workers. The result
    depends only on the data set and the sampler, also if a worker dies and is replaced; global random state is not
    touched. An empty micro-batch has no tensors.

    If `device` is a GPU and the samples are `DeviceNormalisable`, they are moved there as uint8 and normalised there.
    Otherwise the tensors stay on the samples' device.

    Args:
        targets: a data set that is read together with the samples; see `inputs_and_targets`.
        on_read: called for every micro-batch that is taken.
        is_held: whether the caller holds many micro-batches at once. Each then gets memory of its own: shared memory
            costs a file descriptor for each tensor, and a `collate` may fill the same buffer again.
        start_processes: takes the arguments of `LoaderProcesses`; a stream needs those of `stream_processes.py`.
        options: how the workers of a user's map-style data set start. If each epoch gets new workers, they start only
            when the epoch's first micro-batch is needed.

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
        start_processes: Callable[..., LoaderProcesses] = LoaderProcesses,
        options: LoaderOptions | None = None,
        pin_memory: bool = False,
        timeout_s: float = 0.0,
        device: torch.device | None = None,
        targets: Samples | None = None,
        is_held: bool = False,
        on_read: ReadListener | None = None,
    ) -> None:
        if workers < 0:
            raise UserError(f"the number of loader workers is {workers}; use 0 (no loader processes) or more")
        self._normalise: Callable[[Tensor], Tensor] | None = None
        if device is not None and device.type == "cuda" and is_device_normalisable(samples):
            samples, self._normalise = samples.split_normalisation(device) or (samples, None)
        self._samples = _BatchReader(samples, workers, targets)
        self._keys = _BatchSampler(plan, start_microbatch, stop_microbatch)
        self._start_processes = start_processes
        self._options = options
        self._renews = options is not None and options.renews
        self._epoch = 0  # epoch in which the workers have started
        self._workers = workers
        self._received = partial(_received, pin_memory=pin_memory and torch.cuda.is_available(), copies=is_held)
        self._timeout_s = timeout_s
        self._on_read = on_read
        self._processes: LoaderProcesses | None = None

    def follow(self, plan: MicrobatchSampler, start_microbatch: int, stop_microbatch: int | None) -> None:
        """Make later iterations yield these micro-batches, read by the same workers."""
        self._keys = _BatchSampler(plan, start_microbatch, stop_microbatch)

    def __iter__(self) -> Iterator[tuple[int, Batch]]:
        with self.reading() as reads:
            for microbatch in count(reads.start):
                reads.prefetch(microbatch, microbatch + 1 + reads.ahead)
                batch = reads.take(microbatch)
                if batch is None:
                    return
                yield microbatch, reads.normalised(batch)

    @contextmanager
    def reading(self) -> Iterator[Reads]:
        """Begin a pass whose caller decides what is prefetched and taken."""
        reads = self.new_reads()
        try:
            try:
                yield reads
            finally:
                reads.withdraw()
        except Exception:
            self.close()  # the traceback keeps this feed alive, and with it the workers
            raise

    def new_reads(self) -> Reads:
        return Reads(self, self._keys, self._workers, self._normalise)

    def close(self) -> None:
        """End the worker processes; iterating again starts new ones."""
        if self._processes is not None:
            self._processes.close()
        self._processes = None

    def read_here(self, keys: list[tuple[int, int]]) -> Batch | _ReadError:
        """Read a micro-batch in this process."""
        started = perf_counter()
        loaded = self._received(self._samples.__getitems__(keys))
        self.note_read(keys, perf_counter() - started)
        return loaded

    def note_read(self, keys: list[tuple[int, int]], seconds: float) -> None:
        if self._on_read is not None and seconds and keys != [EMPTY_KEY]:
            self._on_read(seconds, len(keys), processes=self._workers)

    def needs_new_processes(self, keys: list[tuple[int, int]]) -> bool:
        """Return whether this micro-batch belongs to an epoch that the present worker processes must not read."""
        return self._renews and self._processes is not None and keys[0][0] > self._epoch

    def processes(self, keys: list[tuple[int, int]]) -> LoaderProcesses:
        """Return the worker processes; if there are none, start them at the micro-batch of `keys`."""
        if self._processes is None:
            start = self._start_processes
            if self._options is not None:
                start = partial(start, options=self._options, seed=self._options.worker_seed(keys[0]))
            self._epoch = keys[0][0]
            self._samples.free_bytes = _free_shared_memory()
            self._processes = start(self._samples, self._workers, received=self._received, timeout_s=self._timeout_s)
        return self._processes


class Reads:
    """One pass over a feed. A micro-batch is prefetched and then taken, which may be repeated.

    Attributes:
        start: the first micro-batch.
        ahead: how many micro-batches keep the worker processes busy.
    """

    def __init__(
        self, feed: MicrobatchFeed, sampler: _BatchSampler, workers: int, normalise: Callable[[Tensor], Tensor] | None
    ) -> None:
        self.start = sampler.start
        self.ahead = PREFETCHED * workers
        self._feed = feed
        self._sampler = sampler
        self._normalise = normalise
        self._processes: LoaderProcesses | None = None
        self._turns = count()
        self._plan = sampler.plan  # the sampler that `upcoming` has returned
        self._numbers: dict[int, int] = {}  # micro-batch that is yet to be taken -> its number in that sampler
        self._reads: dict[int, Read] = {}  # pending reads, by number in that sampler

    def commit(self, microbatch: int) -> None:
        """Finalise the samples of all micro-batches up to this one, so that none is prefetched by a forecast."""
        if isinstance(self._sampler.plan, Forecasting):
            self._sampler.keys(microbatch)

    def prefetch(self, current: int, stop: int, *, skipped: Container[int] = ()) -> None:
        """Let the worker processes, if there are any, read the micro-batches [current, stop), and no others."""
        if not self.ahead:
            return
        self._plan, upcoming = self._sampler.upcoming(current, stop - current)
        numbered = enumerate(upcoming, current)
        self._numbers = {microbatch: number for microbatch, number in numbered if microbatch not in skipped}
        self.withdraw(kept=set(self._numbers.values()))
        self._submit()

    def _submit(self) -> None:
        """Request the wanted micro-batches, up to the first that needs new worker processes."""
        for number in self._numbers.values():
            if number in self._reads:
                continue
            keys = self._plan.keys(number)
            if not keys or self._feed.needs_new_processes(keys):
                break
            self._processes = self._processes or self._feed.processes(keys)
            self._reads[number] = self._processes.submit(keys, turn=next(self._turns))

    def _begin_epoch(self, microbatch: int) -> None:
        """Let new worker processes read this micro-batch and the wanted ones after it."""
        self.withdraw()
        self._feed.close()
        self._processes = None
        self._turns = count()
        self._numbers = {later: number for later, number in self._numbers.items() if later >= microbatch}
        self._submit()

    def take(self, microbatch: int) -> Batch | None:
        """Wait for a micro-batch that has been prefetched; None if the feed ends before it."""
        loaded: Batch | _ReadError | None = None
        if not self.ahead:
            keys = self._sampler.keys(microbatch)
            if keys:
                loaded = self._feed.read_here(keys)
        elif microbatch in self._numbers:
            number = self._numbers[microbatch]
            if number not in self._reads and self._plan.keys(number):
                self._begin_epoch(microbatch)
            del self._numbers[microbatch]
            if self._processes is not None and number in self._reads:
                read = self._reads.pop(number)
                loaded = self._processes.result(read)
                self._feed.note_read(read.keys, read.seconds)
        if isinstance(loaded, _ReadError):
            raise loaded.exception()
        return loaded

    def normalised(self, batch: Batch) -> Batch:
        """Return a micro-batch with its images normalised on the device, if they were read as uint8."""
        if self._normalise is None or not batch:
            return batch
        return (self._normalise(batch[0]), *batch[1:])

    def withdraw(self, *, kept: Container[int] = ()) -> None:
        """Drop the requests whose results have not been taken."""
        if self._processes is not None:
            for number in [number for number in self._reads if number not in kept]:
                self._processes.withdraw(self._reads.pop(number))


class KeptFeeds:
    """One feed for each pair of inputs and targets, since forking workers for every pass would stall the pipeline."""

    def __init__(self, data_sets: Iterable[tuple[Samples, Samples]]) -> None:
        self._data_sets = {(id(inputs), id(targets)): (inputs, targets) for inputs, targets in data_sets}
        self._feeds: dict[tuple[int, int, bool], MicrobatchFeed] = {}

    def first_of(self, inputs: Samples, targets: Samples, feed: MicrobatchFeed, *, is_held: bool) -> MicrobatchFeed:
        """Return the first feed that was given for these data and `is_held`; for other data, `feed` itself."""
        if (id(inputs), id(targets)) not in self._data_sets:
            return feed
        return self._feeds.setdefault((id(inputs), id(targets), is_held), feed)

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

    Each of the `workers` processes writes what it is reading to shared memory, for timeout messages.

    Attributes:
        free_bytes: the free space in /dev/shm when the processes started; None if unknown.
    """

    def __init__(self, samples: Samples, workers: int = 0, targets: Samples | None = None) -> None:
        self.free_bytes: int | None = None
        self._samples = samples
        self._workers = workers
        self._read_samples = self._reader_of(samples)
        self._read_targets = None if targets is None else self._reader_of(targets)
        # By process: the index of the micro-batch's first sample, and of the sample that is being read.
        self._first_indices = multiprocessing.RawArray("q", [NO_SAMPLE] * workers) if workers else None
        self._indices = multiprocessing.RawArray("q", [NO_SAMPLE] * workers) if workers else None

    def _reader_of(self, samples: Samples) -> Callable[[list[tuple[int, int]]], Batch]:
        return samples.together if is_batch_readable(samples) else partial(self._one_by_one, samples)

    def read_for_sending(self, keys: list[tuple[int, int]]) -> Any:
        on_gpu = _ReadError(UserError, SAMPLES_ON_GPU, is_bad_sample=False)
        try:
            batch = self.__getitems__(keys)
        except RuntimeError as error:
            if has_used_gpu_in_fork(error):
                return on_gpu
            raise
        if isinstance(batch, _ReadError):
            return batch
        if any(tensor.is_cuda for tensor in batch):
            return on_gpu
        is_shared = self._fits_shared_memory(batch)
        return tuple(_for_sending(tensor, is_shared=is_shared) for tensor in batch)

    def _fits_shared_memory(self, tensors: Sequence[Tensor]) -> bool:
        """Return whether /dev/shm has room for all micro-batches in flight, if they are as large as these tensors."""
        size_bytes = sum(tensor.numel() * tensor.element_size() for tensor in tensors)
        return can_use_shared_memory(
            needed_bytes=size_bytes * IN_FLIGHT * self._workers,
            free_bytes=self.free_bytes,
            temporary=tempfile.gettempdir(),
        )

    def __len__(self) -> int:
        return len(self._samples)

    def __getitems__(self, keys: list[tuple[int, int]]) -> Batch | _ReadError:
        _publish(self._first_indices, keys[0][1])
        try:
            return () if keys == [EMPTY_KEY] else self._read(keys)
        except (UserError, SampleReadError) as error:
            return self._as_value(error, keys[0])
        finally:
            _publish(self._first_indices, NO_SAMPLE)
            _publish(self._indices, NO_SAMPLE)

    def _read(self, keys: list[tuple[int, int]]) -> Batch:
        with reading_microbatch(keys, on_sample=partial(_publish, self._indices)):
            inputs = self._read_samples(keys)
            if self._read_targets is None:
                return inputs
            return (*inputs, *self._read_targets(keys), torch.tensor(len(inputs), device="cpu"))

    def _as_value(self, error: UserError | SampleReadError, first_key: tuple[int, int]) -> _ReadError:
        if is_batch_readable(self._samples) and isinstance(self._samples, Locatable):  # such as BERT's shards
            blame_sample(error, partial(self._samples.place, first_key[1]), partial(self._reads_others, first_key))
        message = str(error)
        if isinstance(error, DamagedSample):
            message += "; train_resnet.py can also skip it, with --skip-damaged N"
        kind = UserError if isinstance(error, UserError) else SampleReadError
        return _ReadError(kind, message, is_bad_sample=any(map(bad_sample_of, error_chain(error))))

    def _reads_others(self, key: tuple[int, int]) -> bool:
        epoch, index = key
        return can_read_others(lambda other: self._samples[epoch, other], index, len(self._samples))

    def describe_reads(self) -> str:
        """Describe what each worker is reading."""
        reads = []
        for worker, (first, index) in enumerate(zip(self._first_indices or (), self._indices or (), strict=True)):
            if index != NO_SAMPLE:
                reads.append(f"process {worker} was reading {place_of(self._samples, index)}")
            elif first != NO_SAMPLE:
                reads.append(
                    f"process {worker} was reading or collating the micro-batch of {place_of(self._samples, first)}"
                )
        return ", ".join(reads) or "none of them was reading a sample"

    def _one_by_one(self, samples: Samples, keys: list[tuple[int, int]]) -> Batch:
        columns = zip(*(self._one(samples, key) for key in keys), strict=True)
        return tuple(self._stacked(list(column), keys) for column in columns)

    def _stacked(self, column: list[Tensor], keys: list[tuple[int, int]]) -> Tensor:
        if get_worker_info() is not None and self._fits_shared_memory(column):
            with suppress(RuntimeError):  # /dev/shm may have filled up meanwhile
                stacked: Tensor = default_collate(column)  # stacks into shared memory
                return stacked
        try:
            return torch.stack(column)
        except RuntimeError:
            check_same_shapes(column, [index for _, index in keys])
            raise

    def _one(self, samples: Samples, key: tuple[int, int]) -> Batch:
        _publish(self._indices, key[1])
        return read_sample(
            lambda: sample_of(samples, key),
            lambda: place_of(self._samples, key[1]),
            reads_others=lambda: self._reads_others(key),
        )


def _publish(by_process: Any, index: int) -> None:
    process = get_worker_info()
    if process is not None and by_process is not None:
        by_process[process.id] = index


def check_same_shapes(tensors: Sequence[Tensor], indices: Sequence[int], where: str = "") -> None:
    """Raise `UserError` if the tensors of the samples `indices` cannot be stacked; `where` is their key in a sample."""
    for index, tensor in zip(indices, tensors, strict=True):
        if tensor.shape != tensors[0].shape:
            remedy = "use samples of the same shape, or pad them with heturun.fit(..., collate=)"
            if where == "['input_ids']":
                remedy = "pass processing_class=tokenizer, which pads one-dimensional ids, or pad them with collate="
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

    def keys(self, microbatch: int) -> list[tuple[int, int]]:
        """Return the keys of a micro-batch; none beyond the end."""
        if any(end is not None and microbatch >= end for end in (self.stop, self.plan.count)):
            return []
        return self.plan.keys(microbatch)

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


def pinned(batch: Batch) -> Batch:
    """Pin the tensors that torch can pin: dense ones on the CPU."""
    return tuple(tensor.pin_memory() if _can_pin(tensor) else tensor for tensor in batch)


def _can_pin(tensor: Tensor) -> bool:
    is_dense = tensor.is_cpu and tensor.layout is torch.strided and not tensor.is_nested
    return is_dense and 0 not in tensor.stride()  # torch cannot copy into an expanded tensor


def _is_small_vector(tensor: Tensor) -> bool:
    """Whether a tensor is a small vector, such as labels or weights, that NumPy can hold as it is."""
    is_plain = type(tensor) is Tensor and _can_pin(tensor) and not tensor.requires_grad
    return (
        is_plain and tensor.dtype in (torch.int64, torch.float32) and tensor.dim() < 2 and tensor.nbytes <= PIPED_BYTES
    )


def _for_sending(tensor: Tensor, *, is_shared: bool) -> Tensor | tuple[NDArray[Any], torch.dtype]:
    """Return a tensor in shared memory, or as an array, which travels through the pipe and needs no socket."""
    if tensor.layout is not torch.strided or tensor.is_nested:
        return tensor
    if is_shared and not _is_small_vector(tensor):
        with suppress(RuntimeError):  # /dev/shm is full
            if type(tensor) is Tensor:
                tensor.share_memory_()  # type: ignore[no-untyped-call]
            return tensor
    return _as_array(tensor)


def _as_array(tensor: Tensor) -> tuple[NDArray[Any], torch.dtype]:
    """Return a tensor as a NumPy array, with its own dtype, since NumPy has no bfloat16."""
    bits = tensor.view(torch.int16) if tensor.dtype is torch.bfloat16 else tensor
    return bits.numpy(), tensor.dtype


def _received(loaded: Any, *, pin_memory: bool, copies: bool) -> Batch | _ReadError:
    """Return what has been read as tensors: pinned if `pin_memory`, else in memory of their own if `copies`."""
    if isinstance(loaded, _ReadError):
        return loaded
    tensors = []
    for value in loaded:
        tensor = value if isinstance(value, Tensor) else torch.from_numpy(value[0]).view(value[1])
        if pin_memory and _can_pin(tensor):
            tensor = tensor.pin_memory()
        elif copies and tensor is value:
            tensor = tensor.clone()
        tensors.append(tensor)
    return tuple(tensors)


Feed = Iterator[tuple[int, Tensors]]


def next_microbatch(feed: Feed, microbatch: int) -> Tensors:
    """Return a feed's next micro-batch, which must be the one with this number."""
    number, tensors = next(feed)
    assert number == microbatch, f"the feed is at micro-batch {number}, but the schedule is at {microbatch}"
    return tensors


class TargetSupply:
    """Returns a micro-batch's targets on the device, with the loss normalisers of its whole update.

    The loss is a sum over micro-batches divided by the update's total of samples or masked tokens, so all targets of an
    update are fetched with its first micro-batch. `shared` averages the normalisers over pipelines, whose batches may
    hold different totals.

    Args:
        shares: micro-batch -> whether the update that ends with it needs `shared`.
        copies: micro-batch -> the number of pipelines that train its samples; together they count once.
        full_length: if set, an update with fewer micro-batches has a smaller gradient in proportion.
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
        full_length: int | None = None,
    ) -> None:
        self._feed = feed
        self._full_length = full_length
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
        if self._full_length is not None:
            counts = _scaled(counts, self._full_length / len(self._ready))
        self._counts = self._shared(counts) if self._shared is not None and self._shares(max(self._ready)) else counts


def _scaled(counts: Tensors, factor: float) -> Tensors:
    return counts if factor == 1 else tuple(count * factor for count in counts)
