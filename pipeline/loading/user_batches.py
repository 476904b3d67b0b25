"""The data of `heturun.fit` and `heturun.Pipeline`: a user's data set as the micro-batches of a cut model.

    data set ── samples ── collate ── batch ─┬─ flatten ─► inputs of the first stage, labels included
                                             └─ count ───► targets of the last stage: one weight per sample

The first stage reads and collates a micro-batch once, and sends the weights to the last (`sent_targets.py`). Where the
loss is a mean over samples, the weights are all 1, and nothing is sent.
"""

import copy
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any, override

import cloudpickle
import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.utils.data import SequentialSampler

from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.loading.batch_feed import PartKeys
from pipeline.loading.batch_source import BatchSource, Keys, Order
from pipeline.loading.collate import Collate, Collator
from pipeline.loading.columns import text_labels_remedy
from pipeline.loading.counting import Count, Counts, checked_count, choose_count
from pipeline.loading.loader import Batch, Key
from pipeline.loading.loader_options import IN_PROCESS, LoaderOptions
from pipeline.loading.pairs import same_values
from pipeline.loading.read_once import read_once
from pipeline.loading.seeding import seeded_for_loading
from pipeline.loading.split import Split, epoch_and_index
from pipeline.models.boundary import vacant
from pipeline.models.min_batch_size import Coupling
from pipeline.models.replay.batch import BatchFormat, Loss, NoLoss, check_loss, default_loss
from pipeline.models.replay.outputs import Labels
from pipeline.models.replay.rows import Rows
from pipeline.models.replay.run import run_trial
from pipeline.models.replay.trial import ON_CPU, Conditions, trial_of

logger = get_logger(__name__, rank_zero_only=True)

EXAMPLE_SAMPLES = 2
EXAMPLE_TRIES = 100  # batches that are searched for one with something to count
LARGE_INPUT = 4096  # elements; hosts may decode and resize an image slightly differently


@dataclass
class UserData:
    """A user's data, ready for `cut` and for a `Task`.

    Attributes:
        batches: the format to cut the model on; its `sample` gives real batches if the data set is known.
        count: batch -> the number of items that its loss is a mean over; None if these are its samples.
        countable: a flat batch whose count is not 0, once one has been seen; () if no batch may be replaced.
        draws: the training data's `digest_of_draws`, if `fit` has taken it.
        own_batch: a batch of the loop's own, which is divided by rows, until the loss has been tested on it.
        early_copies: under `fit`, the copies that are made before the loss is tested, and must get its count too.
        is_count_found: whether `count` comes from the test of the loss, and so may not suit every batch.
        counts: those of the means that the loss adds, if a batch may be split only where they are proportional.
        own_batch_size, own_accumulate, needs_single_samples, coupling: as in a `Task`.
    """

    train: BatchSource
    held_out: dict[str, BatchSource]
    batches: BatchFormat
    count: Count | None
    countable: Batch | None = None
    draws: int | None = None
    own_batch: Any = None
    is_count_found: bool = False
    counts: Counts | None = None
    early_copies: list[UserData] | None = None
    own_batch_size: int | None = None
    own_accumulate: int | None = None
    needs_single_samples: bool = False
    coupling: Coupling | None = None

    @property
    def example(self) -> Any:
        """A copy of the example batch."""
        return self.batches.unflatten(tuple(tensor.clone() for tensor in self.batches.example))

    @property
    def uneven(self) -> bool:
        """Whether two batches of one size may have different weights, as `WeightedMean` asks."""
        return self.count is not None

    def use_found_count(self, count: Count | None) -> None:
        """Weight micro-batches as the test of the loss has found; call it before any is read for training."""
        if count != self.count:
            self.countable = self.batches.example if count is not None and count(self.example) else None
            self.is_count_found = True
            self.count = count
            for twin in self.early_copies or ():
                twin.count = count
                twin.is_count_found = True

    def without_replacing(self) -> UserData:
        """Return a copy in which a batch with nothing to count is not replaced by `countable`."""
        twin = replace(self, countable=(), early_copies=None)
        if self.early_copies is not None:
            self.early_copies.append(twin)
        return twin

    def _counted(self, batch: Any, samples: int) -> float:
        assert self.count is not None
        if self.is_count_found:
            with suppress(LookupError, TypeError, AttributeError):
                return checked_count(self.count, batch)
            return samples  # a batch of another form
        return checked_count(self.count, batch)

    def weigh(self, parts: Sequence[tuple[Any, int]]) -> list[tuple[Batch, Tensor]]:
        """Return the flat inputs and the weights, (samples,), of micro-batches with their numbers of samples.

        A mean over nothing is 0 / 0, whose gradient stays NaN when it is weighted by 0. `countable` runs in its place.
        """
        if self.count is None:
            return [(self.batches.flatten(batch), torch.ones(samples)) for batch, samples in parts]
        counts = [self._counted(batch, samples) for batch, samples in parts]
        inputs = [self.batches.flatten(batch) for batch, _ in parts]
        if self.countable is None and any(counts):
            self.countable = tuple(tensor.detach().to("cpu", copy=True) for tensor in inputs[counts.index(max(counts))])
        weighed = []
        for flat, count, (_, samples) in zip(inputs, counts, parts, strict=True):
            weights = torch.zeros(samples)
            weights[0] = count
            weighed.append((flat if count or not self.countable else tuple(map(torch.clone, self.countable)), weights))
        return weighed

    def split(self, source: BatchSource) -> Split:
        """Return the split that reads `source`, for a `Task` that was cut on `batches` and has a `WeightedMean`.

        Raises:
            UserError: the count of a batch is not repeatable.
        """
        reader = _MicrobatchReader(source, self)
        reader.check_counts_repeat()
        return Split(
            inputs=_Half(reader, 0),
            targets=_Half(reader, 1),
            size=len(source),
            stream=source.stream,
            reader=source.reader,
            is_collated_stream=source.is_collated_stream,
            loader_options=None if source.stream else source.options,
            startup=None if source.stream else source.startup,
            bucket_size=source.bucket_size,
            by_batch=source.needs_batch and source.traits.is_divisible,
            draws=self.draws if source is self.train else None,
        )


def prepare_data(
    model: nn.Module,
    data: Any,
    *,
    held_out: Mapping[str, Any] | None = None,
    loss: Loss | None = None,
    count: Count | None = None,
    collate: Collate | None = None,
    processing_class: Any = None,
    label_names: Sequence[str] | None = None,
    is_final: bool = False,
    seed: int = 0,
    batch_size: int = 1,
    microbatch_size: int = EXAMPLE_SAMPLES,
    order: Order | None = None,
    example: Any = None,
    conditions: Conditions = ON_CPU,
    options: LoaderOptions = IN_PROCESS,
) -> UserData:
    """Return the example batch and the readers of a user's data; the arguments are those of `heturun.fit`.

    Args:
        held_out: the data sets to evaluate, by their names in error messages; None stands for no data set.
        is_final: as for `Collator`.
        batch_size: the size of a pipeline's batch.
        microbatch_size: the most samples in a micro-batch. Single samples need not have one shape.
        order: the user's order of `data`. Only the samples of one of its batches must have one shape.
        example: a batch to use in place of the first samples, or the `BatchFormat` of a model that is cut already.
        conditions: how to run the trial forward that shows which labels the model counts.
        options: the loader options of `data`. A held-out set has as many processes, unless its DataLoader has its own.

    Raises:
        UserError: the data are empty, cannot be collated, or have nothing to count; or `loss` takes other arguments.
    """
    check_loss(loss)
    model_with_loss = model if loss is None else None
    collator = Collator(collate, model_with_loss, label_names, processing_class=processing_class, is_final=is_final)
    train = BatchSource(data, collator, seed=seed, options=options, batch_size=batch_size)
    others = {
        name: train.like(held_out_set, name)
        for name, held_out_set in (held_out or {}).items()
        if held_out_set is not None
    }
    for name, source in {"data": train, **others}.items():
        if not len(source):
            raise UserError(f"{name} has no samples; pass a non-empty data set")
    draws = train.digest_of_draws() if is_final else None  # a `Pipeline` takes the digest of each new data set
    samples = EXAMPLE_SAMPLES
    if collate is None:
        pads = microbatch_size > 1  # else unequal samples stay single, which needs no padding
        try:
            train.probe(order, pads=pads)
            for source in others.values():
                source.probe(source.loader_order, pads=pads)
        except UserError:
            if microbatch_size > 1:
                raise
            samples = 1
    elif order is not None and not isinstance(order.sampler, SequentialSampler):
        train.probe(order)  # the first samples may never share a batch
    is_batch = example is not None and not isinstance(example, BatchFormat)
    example = collator.finish(example) if is_batch else example
    count = choose_count(
        model,
        example if is_batch else _first_batch(train, samples, None)[0],
        loss=loss,
        count=count,
        conditions=conditions,
    )
    first, keys = _first_batch(train, samples, count)
    batches = example if isinstance(example, BatchFormat) else BatchFormat(example if is_batch else first)
    stream_samples = [(key, train.sample(key)) for key in keys] if train.stream else []
    batches = batches.with_samples(partial(_real_batch, train, count, stream_samples), train.singles)
    flat = batches.flatten(first)  # raises if the data do not match the example
    if train.text_columns:
        if is_final and loss is None:
            _check_labels_remain(model, first, train.text_columns, conditions)
        logger.info(f"ignoring text columns: {', '.join(train.text_columns)}")
    countable = None if count is None else flat
    prepared = UserData(train, others, batches, count, countable, draws=draws, needs_single_samples=samples == 1)
    return replace(prepared, early_copies=[] if is_final else None)


def _check_labels_remain(model: nn.Module, batch: Any, text_columns: Sequence[str], conditions: Conditions) -> None:
    """Raise `UserError` if a batch has no labels left, and a trial shows that the model needs some."""
    if not isinstance(batch, Mapping) or Labels(batch).names:
        return
    if any(map(is_lazy, model.parameters())):  # a trial would initialise them
        return
    batches = BatchFormat(batch)
    try:
        with seeded_for_loading(0), trial_of(model, None, conditions) as trial:
            run_trial(trial, default_loss, batches.unflatten(trial.on_device(batches.example)))
    except NoLoss as error:
        raise UserError(
            f"the model returns no `loss` for a batch of {', '.join(batch)}, and {text_labels_remedy(text_columns)}"
        ) from error
    except Exception as error:  # cutting or training reports the error, after the line that names the text columns
        logger.debug("the model fails on a batch without labels: %r", error)


def prepare_own_batches(
    model: nn.Module,
    parts: Sequence[Any],
    *,
    loss: Loss | None = None,
    count: Count | None = None,
    example: Any = None,
    conditions: Conditions = ON_CPU,
) -> UserData:
    """Like `prepare_data`, where only the first micro-batches are known; their counts may all be 0."""
    collator = Collator(lambda batches: batches[0], model if loss is None else None)
    candidates = parts if example is None else [collator.finish(example)]
    count = choose_count(model, candidates[0], loss=loss, count=count, conditions=conditions)
    countable = next(
        (candidate for candidate in candidates if count is not None and checked_count(count, candidate)), None
    )
    batches = BatchFormat(candidates[0] if countable is None else countable)
    cloned_example = None if countable is None else tuple(map(torch.clone, batches.example))
    return UserData(BatchSource(list(candidates), collator), {}, batches, count, cloned_example)


def _early_keys(source: BatchSource, samples: int) -> Iterator[Keys]:
    """Yield the keys of batches from all over a data set, or from the start of a stream."""
    if source.buckets:
        for bucket in source.buckets:
            yield [(0, bucket[place % len(bucket)]) for place in range(samples)]
        return
    step = samples if source.stream else max(samples, len(source) // EXAMPLE_TRIES)
    for first in range(0, EXAMPLE_TRIES * step, step):
        yield [(0, index % len(source)) for index in range(first, first + samples)]


def _first_batch(source: BatchSource, samples: int, count: Count | None) -> tuple[Any, Keys]:
    """Return an early batch whose count is not 0, and its keys."""
    for keys in _early_keys(source, samples):
        batch = source.batch(keys)
        if count is None or checked_count(count, batch) > 0:
            return batch, keys
    raise UserError(
        f"the loss has no labels to average over in {EXAMPLE_TRIES} batches of the training data: "
        "all labels are ignored, or count returns 0; check the labels"
    )


def _real_batch(source: BatchSource, count: Count | None, kept: list[tuple[tuple[int, int], Any]], size: int) -> Any:
    """Return a batch of `size` samples whose count is not 0, or None. For a stream, the `kept` samples are repeated."""
    try:
        if not source.stream:
            return _first_batch(source, size, count)[0]
        for first in range(len(kept)):
            keys, samples = zip(*(kept[index % len(kept)] for index in range(first, first + size)), strict=True)
            batch = source.collate([copy.deepcopy(sample) for sample in samples], keys)
            if count is None or checked_count(count, batch) > 0:
                return batch
    except Exception as error:  # training may never ask for this size, such as 1 if `collate` mixes pairs
        logger.debug("cannot build a batch of %d samples for profiling; using the example batch: %r", size, error)
    return None


class _MicrobatchReader:
    """Reads the inputs (half 0) and the weights (half 1) of micro-batches, both from one read."""

    def __init__(self, source: BatchSource, data: UserData) -> None:
        self.source = source
        self._data = data
        self._has_warned = False

    @property
    def has_count(self) -> bool:
        """Whether the weights depend on what the first stage reads."""
        return self._data.count is not None or self._data.counts is not None

    @override
    def __getstate__(self) -> dict[str, Any]:
        """Return what a spawned loader process needs. torch would pickle neither the other data nor `count`."""
        batches = self._data.batches.without_samples()
        data = replace(self._data, train=self.source, held_out={}, batches=batches, count=None, early_copies=None)
        return {**vars(self), "_data": data, "count": cloudpickle.dumps(self._data.count)}

    def __setstate__(self, state: dict[str, Any]) -> None:
        state["_data"].count = cloudpickle.loads(state.pop("count"))
        vars(self).update(state)

    def _read(self, keys: Keys) -> tuple[Batch, Batch]:
        if isinstance(keys, PartKeys) and keys.checked and not read_once(self, "splits", partial(self._splits, keys)):
            if keys.rows.start:
                return vacant(), (torch.zeros(0),)
            keys = PartKeys(keys.whole, slice(len(keys.whole)))
        ((inputs, weights),) = self._data.weigh([(self._batch(keys), len(keys))])
        return inputs, (weights,)

    def _splits(self, keys: PartKeys) -> bool:
        """Whether the counts of the loss's means are proportional in the parts of a batch."""
        size = len(keys.whole)
        rows = Rows(read_once(self, "whole", lambda: self.source.batch(keys.whole)))
        samples = rows.samples(size)
        if samples is None or not samples.divisible or self._data.counts is None:
            return False
        parts = [(rows.select(size, part), part.stop - part.start) for part in keys.checked]
        return self._data.counts.are_proportional(parts)

    def _batch(self, keys: Keys) -> Any:
        """Return a micro-batch; for `PartKeys`, its rows of the whole batch."""
        if not isinstance(keys, PartKeys):
            return self.source.batch(keys)
        whole = read_once(self, "whole", lambda: self.source.batch(keys.whole))
        size = len(keys.whole)
        if len(keys) == size:
            return whole
        rows = Rows(whole)
        samples = rows.samples(size)
        if samples is not None and samples.divisible:
            return rows.select(size, keys.rows)
        if not self._has_warned:
            self._has_warned = True
            logger.warning(
                f"warning: a batch of {size} samples does not have one row per sample, so the collator gets each of "
                "its micro-batches separately; pass microbatches=1 if the collator mixes samples"
            )
        return self.source.batch(keys)

    def half(self, keys: Keys, which: int) -> Batch:
        if which == 1 and not self.has_count:
            return (torch.ones(len(keys)),)
        first_row = keys.rows.start if isinstance(keys, PartKeys) else 0  # a sampler may repeat samples in a batch
        return read_once(self, (first_row, *keys), lambda: self._read(keys))[which]

    def check_counts_repeat(self) -> None:
        """Refuse counts that depend on a generator which cannot be seeded from here."""
        if self._data.count is None or self._data.is_count_found:
            return
        for key in self.source.probed_keys():
            if not same_values(self._read([key])[1][0], self._read([key])[1][0]):
                raise UserError(
                    f"the number of labels that count towards the loss changes each time sample {key[1]} is read, but "
                    "heturun needs repeated reads to match; in the data set and in collate, draw random numbers only "
                    "from the global generators of torch, numpy.random or random, which heturun seeds"
                )

    def compared(self, index: int) -> Batch:
        """Return the tensors of a sample that must be equal on all ranks."""
        return tuple(tensor for path, tensor in self._tensors((0, index)) if path in self._compared_paths)

    def _tensors(self, key: tuple[int, int]) -> list[tuple[str, Tensor]]:
        """Return the tensors of one sample's batch, with their paths in it."""
        batches = self._data.batches
        flat = batches.parse(batches.flatten(self.source.batch([key])))
        return list(zip(flat.paths, flat.tensors, strict=True))

    @cached_property
    def _compared_paths(self) -> set[str]:
        """The paths of the tensors that are the same in every read; images count only if there is nothing else."""
        reads = [(self._tensors(key), self._tensors(key)) for key in self.source.probed_keys()]
        paths = {path for path, _ in reads[0][0]}
        for read in reads:
            for path in tuple(paths):
                one, other = ([tensor for where, tensor in tensors if where == path] for tensors in read)
                if len(one) != len(other) or not all(map(same_values, one, other)):
                    paths.remove(path)
        return paths - {path for path, tensor in reads[0][0] if _is_image(tensor)} or paths


def _is_image(tensor: Tensor) -> bool:
    return tensor.numel() > LARGE_INPUT and (tensor.is_floating_point() or tensor.dtype == torch.uint8)


@dataclass(frozen=True, eq=False)
class _Half:
    """The inputs (`which` = 0) or the weights (1) of a `_MicrobatchReader`, as a data set."""

    reader: _MicrobatchReader
    which: int

    def __len__(self) -> int:
        return len(self.reader.source)

    def __getitem__(self, key: Key) -> Batch:
        return tuple(tensor.squeeze(0) for tensor in self.together([epoch_and_index(key)]))

    def together(self, keys: Keys) -> Batch:
        return self.reader.half(keys, self.which)

    @property
    def read_with_inputs(self) -> bool:
        return self.reader.has_count

    def compared(self, index: int) -> Batch:
        return self.reader.compared(index)

    @property
    def source_data(self) -> Any:
        return self.reader.source.data
