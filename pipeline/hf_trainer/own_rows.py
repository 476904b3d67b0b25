"""The loaders that give a pipeline its rows of the training batches: of a data set with indices, or of a stream.

A loader reads ahead. Meanwhile the pipeline's portion may change, at the start of the job or when the ranks switch to
one rank's batches. A data set's loader then restarts at the current batch. A stream's loader processes restart from the
beginning and skip batches, as in a resume. A stream without such processes continues, since it still has its samples.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain, islice
from time import monotonic, perf_counter
from typing import Any, NamedTuple, TypeVar, override

import torch

from pipeline.core.log import get_logger
from pipeline.hf_trainer.batches import Batch, shares
from pipeline.hf_trainer.kept_samples import sealed
from pipeline.hf_trainer.loader_processes import WorkerInit, options_of_loader, with_time_for
from pipeline.hf_trainer.row_reading import (
    Request,
    Requests,
    RowReader,
    checksum_of_order,
    digests_alone,
    loader_like,
    prepared_like,
    saved_generators,
    seed_of,
    spread_over,
)
from pipeline.hf_trainer.stream_collating import StreamCollator
from pipeline.loading.copies import sample_digest
from pipeline.loading.startup_process import StartupProcess

logger = get_logger(__name__)

T = TypeVar("T")

# By chance an unseeded stream may start the same on all ranks, as with few shards. A restart soon repeats that start.
SAME_START_S = 10.0


class Portion(NamedTuple):
    """The summed batch sizes of the earlier pipelines, this pipeline's batch size, and the sum of the later ones."""

    before: int
    own: int
    after: int

    def rows_of(self, size: int) -> range:
        return shares(range(size), self)[1]


EVERYTHING = Portion(0, 1, 0)


class OwnRows(ABC):
    """One rank's reading of a Trainer's training loader.

    Args:
        reader: its methods read for trials and comparisons, in a side process if the loader has processes.

    Attributes:
        loader: replaces the global loader in Trainer's loop. It yields each batch together with its `Request`.
    """

    loader: Any

    def __init__(self, global_loader: Any, reader: object, args: Any) -> None:
        self._global_loader = global_loader
        batch_size = getattr(global_loader.batch_sampler, "batch_size", None) or 1
        self._side = StartupProcess(with_time_for(options_of_loader(args, global_loader), batch_size), [reader])
        self._iterator: Iterator[Any] | None = None  # the loop's iterator, or a restarted loader's
        self._has_used_side = False  # whether the current update has used the side process
        self._portion = EVERYTHING
        self._epoch_key: tuple[int, ...] = ()

    def begin_epoch(self, epoch_key: tuple[int, ...], worker_seed: int) -> None:
        """Store what the seeds of the epoch's batches depend on, and the seed of this pipeline's loader processes."""
        self._epoch_key = epoch_key
        self._iterator = None
        if not self._global_loader.persistent_workers:  # the program may have changed its data set
            self._side.close()

    def take_portion(self, portion: Portion) -> None:
        self._portion = portion

    def prepare_comparison(self) -> None:
        """Get ready for `digests`, while the loader reads its first batch."""
        self._side.start()

    def end_update(self) -> None:
        if not (self._has_used_side or self._global_loader.persistent_workers):
            self._side.close()
        self._has_used_side = False

    def close(self) -> None:
        self._side.close()
        self._iterator = None
        self.loader = None

    def _end_iterator(self) -> None:
        if isinstance(self._iterator, Generator):  # such as Accelerate's iterator; closing it ends its processes
            self._iterator.close()

    def _aside(self, function: Callable[..., T], *arguments: Any) -> T:
        self._has_used_side = True
        return self._side.call(function, *arguments)

    def _is_outdated(self, request: Request) -> bool:
        return request.rows != self._portion.rows_of(len(request.indices))

    @abstractmethod
    def batches(self, of_loop: Iterator[Any]) -> Iterator[tuple[Any, Request]]:
        """Yield the next batches of the loop's iterator over `loader`, each with the rows of the present portion."""

    @abstractmethod
    def whole(self, request: Request) -> Any:
        """Return the global batch, for trials and comparisons."""

    @abstractmethod
    def digests(self, request: Request) -> list[int | None]:
        """Return the digests of a few samples, in the epoch that begins with this batch."""

    @abstractmethod
    def again(self, requests: Sequence[Request]) -> list[Any]:
        """Return the batches of the current update once more, with the rows of the present portion."""


class IndexedRows(OwnRows):
    """Runs the global batch sampler, and reads only some of each batch's samples."""

    def __init__(self, global_loader: Any, collator: Any, args: Any) -> None:
        self._reader = RowReader(global_loader, collator)
        super().__init__(global_loader, self._reader, args)
        self._init = WorkerInit(global_loader.dataset, global_loader.worker_init_fn)
        self._requests = Requests(global_loader.batch_sampler, self._begin_sampling)
        self._sampled: Iterator[tuple[int, Sequence[Any]]] = iter(())
        read_ahead = global_loader.num_workers * (global_loader.prefetch_factor or 0) + 1  # Accelerate holds one more
        self._latest = deque[Request](maxlen=args.gradient_accumulation_steps + read_ahead)
        self._is_first_update = True
        self._restore_generators = saved_generators(global_loader)
        self._make_loader()

    def _make_loader(self) -> Any:
        base = loader_like(
            self._global_loader, self._reader, batch_sampler=self._requests, collate_fn=tuple, worker_init_fn=self._init
        )
        self.loader = prepared_like(self._global_loader, base)
        return base

    @override
    def begin_epoch(self, epoch_key: tuple[int, ...], worker_seed: int) -> None:
        super().begin_epoch(epoch_key, worker_seed)
        self._init.seed = worker_seed
        self._latest.clear()

    @override
    def end_update(self) -> None:
        super().end_update()
        self._is_first_update = False

    def _begin_sampling(self) -> Iterator[Request]:
        self._sampled = enumerate(self._global_loader.batch_sampler)
        return self._requests_for(self._sampled)

    def _requests_for(self, sampled: Iterator[tuple[int, Sequence[Any]]]) -> Iterator[Request]:
        """Yield a request per sampled batch. A resume skips some, so the rest keep an uninterrupted run's seeds."""
        for number, indices in sampled:
            rows = self._portion.rows_of(len(indices))
            seed = seed_of(*self._epoch_key, number)
            request = Request(tuple(indices), rows, seed, number=number, notes_first_sample=self._is_first_update)
            self._latest.append(request)
            yield request

    @override
    def batches(self, of_loop: Iterator[Any]) -> Iterator[tuple[Any, Request]]:
        if self._iterator is None:
            self._iterator = of_loop
        return self._further_batches()

    def _further_batches(self) -> Iterator[tuple[Any, Request]]:
        while self._iterator is not None and (loaded := next(self._iterator, None)) is not None:
            inputs, request = loaded
            if self._is_outdated(request):
                self._start_again(request.number)
            else:
                yield inputs, request

    def _start_again(self, number: int) -> None:
        """Continue with a new loader, from the batch with this number."""
        self._end_iterator()
        outdated = [(request.number, request.indices) for request in self._latest if request.number >= number]
        self._latest.clear()
        self._sampled = chain(outdated, self._sampled)
        base = self._make_loader()
        self._requests.use(lambda: self._requests_for(self._sampled))
        base.generator = torch.Generator()  # a single-process run would draw nothing from the global generator here
        self._iterator = iter(base)
        base.generator = self._global_loader.generator
        self._requests.use(self._begin_sampling)

    @override
    def whole(self, request: Request) -> Any:
        return self._aside(RowReader.read, self._reader, request.whole())

    @override
    def digests(self, request: Request) -> list[int | None]:
        dataset = self._global_loader.dataset
        size = len(dataset) if hasattr(dataset, "__len__") else 0
        return self._aside(RowReader.digests, self._reader, spread_over(range(size)))

    @override
    def again(self, requests: Sequence[Request]) -> list[Any]:
        if self._is_first_update:
            self._restore_generators()
        self._start_again(requests[0].number)
        return [inputs for inputs, _ in islice(self._further_batches(), len(requests))]


class StreamRows(OwnRows):
    """Reads all raw samples of a stream, so that their order is that of one process, and collates only some.

    Args:
        is_resumed: whether the loop may skip batches before its first one.
    """

    def __init__(self, global_loader: Any, collator: Any, args: Any, *, is_resumed: bool) -> None:
        self._collator = _PortionCollator(global_loader, collator, seals_all=is_resumed)
        super().__init__(global_loader, self._collator, args)
        self._first_place: _Place | None = None  # where the loop has begun this epoch
        self._checksum = 0  # covers the raw samples of the epoch's batches so far
        # For each batch of the current update, that checksum as it was before the batch.
        self._checksums_before = deque[tuple[_Place, int]](maxlen=args.gradient_accumulation_steps)
        self._seeding = global_loader.generator or torch.default_generator  # gives the loader's processes their seeds
        self._seeding_state = self._seeding.get_state()
        self._make_loader()

    def _make_loader(self) -> Any:
        loader = self._global_loader
        batching = {"batch_size": loader.batch_size, "drop_last": loader.drop_last}
        base = loader_like(loader, loader.dataset, collate_fn=self._collator, **batching)
        self.loader = prepared_like(loader, base)
        return base

    @override
    def begin_epoch(self, epoch_key: tuple[int, ...], worker_seed: int) -> None:
        """Begin an epoch. The loader's processes keep torch's seeds, since all pipelines need the same stream."""
        super().begin_epoch(epoch_key, worker_seed)
        self._collator.epoch_seed.fill_(seed_of(*epoch_key))
        self._collator.skipped.fill_(0)
        self._seeding_state = self._seeding.get_state()
        self._first_place = None
        self._checksum = 0
        self._checksums_before.clear()

    @override
    def take_portion(self, portion: Portion) -> None:
        if portion != self._portion:
            self._collator.portion.copy_(torch.tensor(portion, device="cpu"))
        super().take_portion(portion)

    @override
    def batches(self, of_loop: Iterator[Any]) -> Iterator[tuple[Any, Request]]:
        if self._iterator is None:
            self._iterator = of_loop
            if isinstance(of_loop, Generator):  # the loader starts only now, after a resume has restored the RNG
                self._seeding_state = self._seeding.get_state()
        return self._further_batches()

    def _further_batches(self) -> Iterator[tuple[Any, Request]]:
        while self._iterator is not None and (loaded := next(self._iterator, None)) is not None:
            inputs, request = loaded
            if self._first_place is None:
                self._first_place = request.place
                self._collator.seals_all.fill_(0)
            if self._is_outdated(request):
                if self._needs_new_loader(request):
                    self._start_again(request.place)
                    continue
                request = self._for_portion(request)
                inputs = self._collate_again(request)
            self._checksums_before.append((request.place, self._checksum))
            self._add_to_checksum(request)
            yield inputs, request

    def _needs_new_loader(self, request: Request) -> bool:
        """Whether the stream must be read again to get other rows of this batch and of the prefetched batches."""
        assert isinstance(request, _StreamRequest)
        return self._global_loader.num_workers > 0 and request.whole_batch is None

    def _start_again(self, first: _Place, *, patience_s: float = 0.0) -> None:
        """Continue from the batch at this place with new loader processes, which get the old processes' seeds.

        Args:
            patience_s: how long to keep restarting the stream while it begins with other samples than before.
        """
        self._end_iterator()
        self._collator.skipped.fill_(first.turn)
        expected = dict(self._checksums_before).get(first, self._checksum)
        deadline = monotonic() + patience_s
        self._skip_to(first)
        while self._checksum != expected and monotonic() < deadline:
            self._skip_to(first)
        if self._checksum != expected:
            logger.warning(
                "warning: the stream was restarted to redistribute its batches, but yielded different samples than "
                "before, so this epoch may miss or repeat some; seed the stream's shuffle"
            )

    def _skip_to(self, first: _Place) -> None:
        self._iterator = iter(())
        base = self._make_loader()
        base.generator = torch.Generator().set_state(self._seeding_state)
        loaded = iter(base)
        base.generator = self._global_loader.generator
        self._checksum = 0
        for inputs, request in loaded:
            if request.place >= first:
                self._iterator = chain([(inputs, request)], loaded)
                return
            self._add_to_checksum(request)

    def _add_to_checksum(self, request: _StreamRequest) -> None:
        assert self._first_place is not None
        if request.place >= self._first_place:  # a resume has skipped the earlier batches unseen
            self._checksum = checksum_of_order([[self._checksum], request.order])

    def _for_portion(self, request: Request) -> Request:
        return replace(request, rows=self._portion.rows_of(len(request.indices)), read_s=0.0)

    def _collate_again(self, request: Request) -> Any:
        assert isinstance(request, _StreamRequest)
        if request.whole_batch is not None:
            return Batch(request.whole_batch, self._collator.own_collator, dict).part(request.rows or range(1))
        return self._aside(_PortionCollator.again, self._collator, request)

    @override
    def whole(self, request: Request) -> Any:
        return self._collate_again(request.whole())

    @override
    def digests(self, request: Request) -> list[int | None]:
        assert isinstance(request, _StreamRequest)
        if request.samples is None:
            return []
        return self._aside(_PortionCollator.digests, self._collator, request)

    @override
    def again(self, requests: Sequence[Request]) -> list[Any]:
        if not any(map(self._needs_new_loader, requests)):
            return [self._collate_again(self._for_portion(request)) for request in requests]
        assert isinstance(requests[0], _StreamRequest)
        self._start_again(requests[0].place, patience_s=SAME_START_S)
        return [inputs for inputs, _ in islice(self._further_batches(), len(requests))]


class _Place(NamedTuple):
    """A batch's position in an epoch. A loader's processes yield in turn, until each has ended."""

    turn: int
    process: int


@dataclass(frozen=True)
class _StreamRequest(Request):
    """Some rows of a stream's batch. The samples' indices are their positions in the batch.

    Attributes:
        raw_digests: the digests of a few uncollated samples from the whole batch.
        samples: all samples, sealed or uncollated. A loader's process sends them only where an epoch may begin.
        whole_batch: the collated batch, if the samples cannot be sealed. A pipeline's rows are then taken from it.
    """

    place: _Place = _Place(0, 0)  # noqa: RUF009
    raw_digests: tuple[int | None, ...] = ()
    samples: list[Any] | None = None
    whole_batch: Any = None

    @property
    @override
    def order(self) -> Sequence[Any]:
        return [len(self.indices), *self.raw_digests]


class _PortionCollator(StreamCollator):
    """Collates a pipeline's rows of each training batch.

    Attributes:
        epoch_seed, portion: tensors that are shared with the loader's processes, as are the next two attributes.
        skipped: how many batches each process leaves uncollated, after the loader has started again.
        seals_all: whether any batch may be the loop's first, whose samples the trials and comparisons need.
    """

    def __init__(self, loader: Any, collator: Any, *, seals_all: bool) -> None:
        super().__init__(loader, collator)
        self.own_collator = collator
        self.epoch_seed = self._shared(0)
        self.portion = self._shared(EVERYTHING)
        self.skipped = self._shared(0)
        self.seals_all = self._shared(seals_all)
        self._could_seal = True  # after a failure later batches are tried too, so `seals_all` changes no result

    def __call__(self, samples: list[Any]) -> tuple[Any, Request]:
        started = perf_counter()
        request = self._request_for(samples)
        if request.place.turn < int(self.skipped):
            return None, request

        is_first = request.place.turn == 0 or bool(self.seals_all)
        if is_first or not self._could_seal or not self._has_processes:
            kept = sealed(samples) if is_first or self._has_processes else _with_sealed(samples, request.own_indices)
            self._could_seal = kept is not None
            if kept is None:
                whole_batch = self._collate(samples, request.whole())
                return whole_batch, replace(request.whole(), whole_batch=whole_batch)
            request = replace(request, samples=kept)
        batch = self._collate(samples, request)
        return batch, replace(request, read_s=perf_counter() - started)

    def _request_for(self, samples: list[Any]) -> _StreamRequest:
        epoch_seed = int(self.epoch_seed)
        process, turn = self._count_batch(epoch_seed)
        seed = seed_of(epoch_seed, process, turn)
        rows = Portion(*self.portion.tolist()).rows_of(len(samples))
        digests = tuple(map(sample_digest, spread_over(samples)))
        return _StreamRequest(tuple(range(len(samples))), rows, seed, place=_Place(turn, process), raw_digests=digests)

    def again(self, request: _StreamRequest) -> Any:
        assert request.samples is not None
        return self.collate_copies(request.samples, request)

    def digests(self, request: _StreamRequest) -> list[int | None]:
        samples = request.samples
        assert samples is not None
        return digests_alone(lambda alone: self.collate_copies(samples, alone), spread_over(request.indices))


def _with_sealed(samples: list[Any], rows: Sequence[int]) -> list[Any] | None:
    """Return the samples, with the samples in `rows` sealed; None if they cannot be sealed."""
    of_rows = sealed([samples[row] for row in rows])
    if of_rows is None:
        return None
    by_row = dict(zip(rows, of_rows, strict=True))
    return [by_row.get(row, sample) for row, sample in enumerate(samples)]
