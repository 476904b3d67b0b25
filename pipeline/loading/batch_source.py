"""Read and collate the samples of a user's data set, under seeds that follow from their keys."""

import copy
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property
from typing import Any, NamedTuple, override

from pipeline.core.log import get_logger
from pipeline.core.stateless_rng import draw
from pipeline.errors import UserError
from pipeline.loading.collate import Collator, copy_of_sample
from pipeline.loading.collator_traits import CollatorTraits, are_same, collate_enough, lacks_one_row
from pipeline.loading.copies import digest_of_draws
from pipeline.loading.loader_options import IN_PROCESS, LoaderOptions
from pipeline.loading.pairs import REPEATED_SAMPLES
from pipeline.loading.read_once import is_trial
from pipeline.loading.read_retry import can_read_others, read_sample
from pipeline.loading.sample_reader import SampleReader
from pipeline.loading.seeding import TRAIN, VALIDATION, seeded_for_sample
from pipeline.loading.startup_process import CannotSend, StartupProcess
from pipeline.loading.streams import StreamReader
from pipeline.loading.user_data import open_samples, startup_options
from pipeline.loading.user_sampler import preview
from pipeline.models.python_state import PythonState
from pipeline.models.replay.rows import Rows
from pipeline.stage.rng import host_generator_states

logger = get_logger(__name__)

Keys = Sequence[tuple[int, int]]  # (epoch, index) of each sample
PROBED_BUCKETS = 32
PROBED_PER_BUCKET = 4  # samples
PROBED_SIZES = (1, 3, 8)  # batch sizes that a user's collator is tried on


class Order(NamedTuple):
    """The order in which the user reads a data set: the sampler's indices, in batches of `batch_size`."""

    sampler: Iterable[int]
    batch_size: int


class _Collated(NamedTuple):
    """A batch, and the columns that the collating process has left out so far.

    Attributes:
        has_drawn: whether the user's function has drawn random numbers; known only in a trial.
        was_rejected: whether it has taken the samples only together with repeats of them.
    """

    batch: Any
    text_columns: Sequence[str] = ()
    unused_columns: Sequence[str] = ()
    has_drawn: bool = False
    was_rejected: bool = False


class BatchSource:
    """Reads and collates a user's samples; a batch depends on the seed and its keys alone.

    Args:
        batch_size: the size of the batches that the user's collator expects.

    Attributes:
        stream: whether the samples must be read in order.
        options: the loader processes' options, including those of `data` if it is a DataLoader.
        startup: the process that reads and collates outside a feed; for a stream, it only collates.
        buckets: batches of the user's order, if `probe` has found that other samples cannot share a batch.
        bucket_size: the batch size of that order.

    Raises:
        UserError: `data` is not a data set.
    """

    def __init__(
        self,
        data: Any,
        collator: Collator,
        *,
        seed: int = 0,
        split: int = TRAIN,
        name: str | None = None,
        options: LoaderOptions = IN_PROCESS,
        batch_size: int = 1,
    ) -> None:
        if name is None:
            name = "data" if split == TRAIN else "val"
        loaded = open_samples(data, name=name, seed=seed, split=split)
        self.data: Any = loaded.data
        self._collator = collator.with_function(loaded.collate)
        self._seed = seed
        self._split = split
        self.stream = isinstance(self.data, StreamReader)
        self.reader = self.data if self.stream else None
        self.options = options.for_data(data, seed=seed, split=split)
        has_collate_fn = self._collator.has_function and self.options.persistent is not None
        self._samples = SampleReader(self.data, seed, split, has_collate_fn=has_collate_fn)
        self._loader_batch_size = loaded.options.get("batch_size")
        self._batch_size = self._loader_batch_size or batch_size
        self._has_drawn = False
        self._has_rejected = False
        self.buckets: list[list[int]] = []
        self.bucket_size: int | None = None
        self._pads = True
        self._is_in_tuples = False
        self._original = self  # the start-up's process has a copy of this source, but not of its twins
        of_startup = startup_options(self.options, self.data, has_collate=self._collator.has_function)
        self.startup = StartupProcess(of_startup, shared=(self, self.data))

    def __len__(self) -> int:
        return len(self.data)

    @property
    def stacks(self) -> bool:
        """Whether the samples are stacked, and not passed to a user's `collate`."""
        return not self._collator.has_function

    @property
    def is_collated_stream(self) -> bool:
        """Whether the data are a stream with a user's `collate`, which is work for loader processes."""
        return self.stream and self._collator.has_function

    @property
    def text_columns(self) -> Sequence[str]:
        """The text columns left out so far, from this source's batches or those of a source made by `like`."""
        return self._collator.text_columns

    def like(self, data: Any, name: str) -> BatchSource:
        """Return a source of other data to evaluate, collated in the same way; errors call the data `name`."""
        options = self.options.following(None)
        return BatchSource(
            data,
            self._collator,
            seed=self._seed,
            split=VALIDATION,
            name=name,
            options=options,
            batch_size=self._batch_size,
        )

    def in_tuples(self) -> BatchSource:
        """Return this source with each batch as the only item of a tuple."""
        twin = copy.copy(self)
        twin._is_in_tuples = True
        return twin

    def digest_of_draws(self) -> int | None:
        """See `copies.digest_of_draws`; None for a stream, since all pipelines divide the same stream."""
        return None if self.stream else digest_of_draws(self._samples, self.options)

    def batch(self, keys: Keys) -> Any:
        """Return the batch of these samples, as the loss function takes it."""
        if self.stream:  # only the training process can read a stream
            batch = self.collate([self.sample(key) for key in keys], keys)
        else:
            batch = self._noted(self.startup.call(self._original._read_batch, keys, self._pads))
        return (batch,) if self._is_in_tuples else batch

    def collate(self, samples: Sequence[Any], keys: Keys) -> Any:
        """Return the batch of the samples that were read under these keys."""
        try:
            collated = self.startup.call(self._original._collate, samples, keys, self._pads)
        except CannotSend:  # training then also collates in this process, and logs that
            collated = self._collate(samples, keys, self._pads)
        return self._noted(collated)

    def _noted(self, collated: _Collated) -> Any:
        self._collator.note_left_out(text=collated.text_columns, unused=collated.unused_columns)
        self._original._has_drawn |= collated.has_drawn
        self._original._has_rejected |= collated.was_rejected
        return collated.batch

    def _read_batch(self, keys: Keys, pads: bool) -> _Collated:
        if not self._samples.gives_whole_batches:
            samples = self._samples.together(keys) or [self.sample(key) for key in keys]
            return self._collate(samples, keys, pads)

        def collate(positions: Sequence[int]) -> Any:
            chosen = [keys[position] for position in positions]
            whole = read_sample(lambda: self._samples.whole(chosen), lambda: f"the micro-batch of sample {keys[0][1]}")
            return self._collator.of_whole(whole)

        return self._seeded_call(collate, keys)

    def _collate(self, samples: Sequence[Any], keys: Keys, pads: bool) -> _Collated:
        collator = self._collator if pads else self._collator.without_padding()
        is_copied = collator.has_function and (is_trial() or self._has_rejected)  # the function may change samples

        def collate(positions: Sequence[int]) -> Any:
            chosen = [copy_of_sample(samples[position]) if is_copied else samples[position] for position in positions]
            return collator(chosen, [keys[position][1] for position in positions])

        collated = self._seeded_call(collate, keys)
        return collated._replace(text_columns=collator.text_columns, unused_columns=collator.unused_columns)

    def _seeded_call(self, collate: Callable[[Sequence[int]], Any], keys: Keys) -> _Collated:
        """Call `collate` on all positions in `keys`. A collator that rejects so few samples gets some of them twice.

        In training, that happens to a pipeline's share of a batch, and only if a trial has shown the need.
        """
        with seeded_for_sample(draw(self._seed, len(keys)), self._split, keys[0]):
            if not self._collator.has_users_function or not (is_trial() or self._has_rejected):
                return _Collated(collate(range(len(keys))))
            before = host_generator_states()
            own = PythonState(self._own_generators)
            batch, was_rejected = collate_enough(collate, len(keys), self._batch_size, needs_rows=not is_trial())
            has_drawn = host_generator_states() != before or bool(own.changes())
            return _Collated(batch, has_drawn=has_drawn, was_rejected=was_rejected)

    @cached_property
    def _own_generators(self) -> dict[str, Any]:
        return self._collator.own_generators()

    @override
    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name not in ("_probes", "_own_generators")}

    @cached_property
    def needs_batch(self) -> bool:
        """Whether the user's collator is random, or rejects a few samples; see `CollatorTraits`."""
        if not self._collator.has_users_function or not self._probes:
            return False
        if self._original._has_drawn or self._original._has_rejected:
            return True
        size = max(self._probes)
        return not are_same(self._probes[size], self._probe_of(size))  # it may draw from a library's generator

    @cached_property
    def traits(self) -> CollatorTraits:
        """What trials on a few samples, and on single ones from all over the data, show of the user's collator."""
        if not self._collator.has_users_function or not self._probes:
            return CollatorTraits()
        needs_batch = self.needs_batch
        probes = self._probes
        size = max(probes)
        several = Rows(probes[size])
        has_rows = several.samples(size) is not None
        try:
            singles = (self.batch([key]) for key in self.probed_keys()) if self.stream else self.singles()
            has_rows = has_rows and not any(lacks_one_row(single, probes[size]) for single in singles)
        except Exception as error:  # training reports a sample that cannot be read
            logger.debug("single samples cannot be collated: %r", error)
        has_totals = any(Rows(batch).numbers(count) != several.numbers(size) for count, batch in probes.items())
        return CollatorTraits(needs_batch, has_rows, has_totals)

    @cached_property
    def _probes(self) -> dict[int, Any]:
        """Size -> a batch of the first samples; {} if batches are never divided, or these samples cannot form one."""
        if self._batch_size == 1:
            return {}
        try:
            return {size: self._probe_of(size) for size in {min(size, self._batch_size) for size in PROBED_SIZES}}
        except Exception as error:
            logger.debug("the first samples cannot be collated: %r", error)
            return {}

    def _probe_of(self, size: int) -> Any:
        indices = self.buckets[0] if self.buckets else range(len(self))
        return self.batch([(0, indices[position % len(indices)]) for position in range(size)])

    def sample(self, key: tuple[int, int]) -> Any:
        """Return a sample as the data set has it."""
        epoch, index = key

        def reads_others() -> bool:
            return not self.stream and can_read_others(lambda other: self._read((epoch, other)), index, len(self))

        return read_sample(lambda: self._read(key), lambda: f"sample {index}", reads_others=reads_others)

    def _read(self, key: tuple[int, int]) -> Any:
        if self.stream:
            return self.data.read(*key)
        return self._samples.one(key)

    @property
    def loader_order(self) -> Order | None:
        """The order of the DataLoader that was given as data to evaluate; its samples are in that order already."""
        if self._loader_batch_size is None or self.stream:
            return None
        return Order(range(len(self)), self._loader_batch_size)

    def probe(self, order: Order | None, *, pads: bool = True) -> None:
        """Check that the samples can be collated. If only those in one batch of `order` can, set the `buckets`.

        Args:
            pads: whether samples of different lengths may be padded.

        Raises:
            UserError: the samples cannot be stacked. A user's `collate` raises its own errors.
        """
        source = copy.copy(self)
        source._pads = pads
        keys = self.probed_keys() if self.stacks else [(0, 0), (0, 1 % len(self))]
        try:
            source.batch(keys)
        except Exception as error:
            if order is None or order.batch_size == 1 or (self.stacks and not isinstance(error, UserError)):
                raise
        else:
            return
        if self.stacks:
            for key in keys:  # raises if a sample is itself the problem
                source.batch([key])
        indices = preview(order.sampler, self.data)
        if indices is None:  # a sample's copies surely have one shape
            buckets = [[index] for _, index in self.probed_keys()]
        else:
            step = order.batch_size * math.ceil(len(indices) / order.batch_size / PROBED_BUCKETS)
            buckets = [indices[first : first + order.batch_size] for first in range(0, len(indices), step)]
        for bucket in buckets:
            source.batch([(0, index) for index in bucket[:PROBED_PER_BUCKET]])
        self.buckets = buckets
        self.bucket_size = order.batch_size

    def singles(self) -> Iterator[Any]:
        """Yield batches of one sample from all over the data set, and of its last sample; nothing for a stream."""
        if not self.stream:
            for key in (*self.probed_keys(), (0, len(self) - 1)):
                yield self.batch([key])

    def probed_keys(self) -> Keys:
        """Return a few keys from all over the data set, or from the start of a stream."""
        size = min(len(self), REPEATED_SAMPLES) if self.stream else len(self)
        return [(0, index) for index in range(0, size, math.ceil(size / REPEATED_SAMPLES))]
