"""Divide the batches of a Trainer's step among the pipelines and into micro-batches, without changing the loss.

The global batches are the same as in one process; a rank has loaded them whole, or only its pipeline's rows
(`feed.py`). Trainer adds up one loss per batch j, which is either a mean over the batch's n_j items, or their sum
divided by `num_items_in_batch`, N. Micro-batch i of that batch, with n_i items, gets

    weight = n_i / n_j        num_items_in_batch = N * weight

and the weighted sum of the micro-batches' losses then equals the batch's loss in both cases. What the items are
(labels, samples or class weights) is found out at the start, in `loss_mean.py`. The parts of a plain sum are added.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Any, NamedTuple, override

import torch

from pipeline.core.io.formatting import plural
from pipeline.errors import UserError, type_and_message
from pipeline.hf_trainer.collator_findings import CollatorFindings
from pipeline.hf_trainer.kept_samples import copies_of, sealed
from pipeline.loading.counting import Count, Counts, LabelCount
from pipeline.models.replay.rows import Rows
from pipeline.unchanged.trainer_program import SPLIT_REMEDY

SAMPLES = "heturun_samples"  # the key of `_Samples` in a batch
ROWS_REMEDY = "provide at least one row per pipeline (for Axolotl's packing, set multipack_real_batches: true)"


@dataclass(frozen=True)
class _Samples:
    """The samples that a batch was collated from. This class is not a container, so that loaders leave it alone."""

    samples: Sequence[Any]


class StandIn:
    """A proxy for a part of the program's loader; forwards the attributes that subclasses and libraries get and set."""

    _original: Any

    def __init__(self, original: Any) -> None:
        vars(self)["_original"] = original

    def __getattr__(self, name: str) -> Any:
        if name == "_original" or name.startswith("__"):  # e.g. during unpickling in a loader's process
            raise AttributeError(name)
        return getattr(self._original, name)

    @override
    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._original, name, value)


class KeepingCollator(StandIn):
    """A collator that adds the samples to a batch without a row per sample, such as packed sequences or answer pairs.

    A batch may have as many rows as samples by chance, as when one sample has two images and another none. So once a
    batch, or a sample of the first batch alone, has lacked rows, all later batches keep their samples.

    Samples that are None do not count: a data set returns None for a damaged sample, and its collator drops it.

    Args:
        seals: whether to keep deep copies, as the raw samples of a stream need.
        findings: what is known of the collator; all loaders of a trainer share it.
    """

    _seals: bool
    _findings: CollatorFindings

    def __init__(self, collator: Any, *, seals: bool, findings: CollatorFindings | None = None) -> None:
        super().__init__(collator)
        vars(self).update(_seals=seals, _findings=findings or CollatorFindings(is_shared=False))

    def __call__(self, samples: Sequence[Any]) -> Any:
        undamaged = [sample for sample in samples if sample is not None]
        copies = sealed(undamaged) if self._seals else None
        copies = copies or copies_of(undamaged)
        probed = self._findings.samples_to_probe(self._original, undamaged)
        try:
            batch = self._original(samples)
        except Exception as error:
            if undamaged:
                raise
            raise UserError(
                f"the collator failed, since a pipeline's batch of {plural(len(samples), 'sample')} contains only None "
                f"({type_and_message(error)}); make the data set return another sample in place of a damaged one"
            ) from error
        if not isinstance(batch, Mapping):
            return batch
        if probed:
            self._findings.probe(self._original, probed, batch)
        rows = Rows(dict(batch))
        fitting = list(filter(None, map(rows.samples, dict.fromkeys((len(samples), len(undamaged))))))
        drops_samples = self._findings.traits.needs_batch and rows.samples() is not None  # and may mix the others
        if not fitting and not drops_samples:
            self._findings.note_batch_without_rows()
        if self._findings.traits.has_rows and any(samples.divisible for samples in fitting):
            return batch
        return {**batch, SAMPLES: _Samples(copies)}


def without_samples(inputs: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in inputs.items() if key != SAMPLES}


class Batch:
    """A global batch, or one pipeline's rows of it.

    Args:
        prepare: the function that is applied to every collated batch.
        is_for_another_device: whether the stage copies parts to its device; parts may then be views, which stay pinned.

    Attributes:
        size: the number of samples in the batch.
        is_divisible: whether a subset of the samples can be selected.

    Raises:
        UserError: `inputs` is not a dict.
    """

    def __init__(
        self,
        inputs: Mapping[str, Any],
        collate: Callable[[Any], Any],
        prepare: Callable[[Any], Any],
        *,
        is_for_another_device: bool = False,
    ) -> None:
        if not hasattr(inputs, "items"):
            raise UserError(
                f"the loader yields a {type(inputs).__name__}, but heturun can only divide a dict of tensors; "
                f"make the collator return one. For a trainer that generates its batches, such as GRPO, {SPLIT_REMEDY}"
            )
        self._kept = inputs.get(SAMPLES)
        self._collate = collate
        self._prepare = prepare
        self._has_views = is_for_another_device
        self.inputs = dict(prepare(without_samples(inputs)))
        if self._kept is not None:
            self.size = len(self._kept.samples)
            self.is_divisible = True
        else:
            rows = Rows(self.inputs).samples()
            self.size = 1 if rows is None else rows.size
            self.is_divisible = rows is not None and rows.divisible

    @property
    def has_rows(self) -> bool:
        """Whether the batch has one row per sample, so that a part of it need not be collated again."""
        return self.is_divisible and self._kept is None

    def part(self, rows: Sequence[int]) -> dict[str, Any]:
        """Return the batch of the samples `rows`; indices past the end wrap around."""
        if rows == range(self.size):
            return self.inputs
        if self._kept is None and self._has_views and isinstance(rows, range) and rows.stop <= self.size:
            return dict(Rows(self.inputs).select(self.size, slice(rows.start, rows.stop)))
        indices = [row % self.size for row in rows]
        if self._kept is None:
            return dict(Rows(self.inputs).select(self.size, indices))
        samples = copies_of([self._kept.samples[index] for index in indices])
        try:
            collated = self._collate(samples)
        except (IndexError, RuntimeError) as error:  # what collators and `torch.stack` raise for an empty list
            raise UserError(
                "a batch does not have one row per sample, so heturun collates it in parts, but the collator failed on "
                f"a part with {len(indices)} of the {self.size} samples ({type_and_message(error)}); if the collator "
                "drops damaged samples, make the data set return None for them instead"
            ) from error
        return dict(self._prepare(collated))

    def example(self, count: Count | None) -> dict[str, Any]:
        """Return two or three samples to cut the model on; if possible, samples for which `count` is not zero."""
        if self.is_divisible and self.size > 1:
            for rows in shares(range(self.size), [1] * (self.size // 2)):
                part = self.part(rows)
                if count is None or count(part):
                    return part
        return self.inputs


def shares(rows: range, sizes: Sequence[int]) -> list[range]:
    """Divide rows in proportion to `sizes`; the first shares get the remainder.

    >>> shares(range(8), [6, 2]), shares(range(3), [4, 0, 4])
    ([range(0, 6), range(6, 8)], [range(0, 2), range(2, 2), range(2, 3)])
    """
    ends = [math.ceil(len(rows) * end / sum(sizes)) for end in accumulate(sizes, initial=0)]
    return [rows[start:stop] for start, stop in pairwise(ends)]


def microbatch(
    inputs: Mapping[str, Any], weight: float = 1.0, items: Any = None, scale: float = 1.0, number: int = -1
) -> dict[str, Any]:
    """Return a micro-batch in the form that the pipeline's loss takes.

    Args:
        inputs: a part of a batch.
        items: Trainer's `num_items_in_batch`.
        scale: a factor for the loss.
        number: the ID under which the last stage reports the part's metrics.
    """
    tensors = {
        "weight": torch.tensor(float(weight)),
        "scale": torch.tensor(float(scale)),
        "number": torch.tensor(number),
    }
    if items is not None:
        tensors["items"] = torch.tensor(float(items) * (weight or 1.0))
    return {"inputs": inputs, **tensors}


class Usage(NamedTuple):
    """The FLOPs and tokens that Trainer's loop counts for some batches, and the `shape` of one batch's main input."""

    flos: float
    tokens: int
    shape: tuple[int, ...] = ()


class Shares(NamedTuple):
    """What a pipeline has read of the global batches of an update.

    Attributes:
        samples: this pipeline's number of samples in each batch. If it is 0, another pipeline's sample stands in.
        order: a checksum of the indices of all pipelines' samples, or of a stream's raw samples.
        first_order: that checksum for a stream's first batch alone; None for a data set with indices.
        first_sample: in the first update, the digest of this pipeline's first sample, before collation.
        digests: the digests of their data that the ranks compare, in the first update of an epoch.
        read_whole: returns the step of the global batches; None if a subclass has changed the rows.
    """

    samples: Sequence[int]
    usage: Sequence[Usage]
    order: int
    first_order: int | None
    first_sample: int | None
    digests: list[int | None]
    read_whole: Callable[[], Step] | None

    def size_of(self, index: int, batch: Batch) -> int:
        return batch.size if batch.is_divisible else self.samples[index]


class Total(NamedTuple):
    """A global batch's size, the count that its loss is a mean over, and the `least` and `most` count per sample."""

    samples: int
    counted: float
    least: float = 0.0
    most: float = 0.0


class Step(NamedTuple):
    """The batches of one update.

    Attributes:
        items: Trainer's `num_items_in_batch`.
        is_scaled: whether Trainer adds the batches' losses up, rather than averaging them.
        needs_loss_at_once: see `StepTotals`.
        shares: None if `batches` are the global batches; otherwise they and `items` cover only this pipeline's rows.
    """

    batches: Sequence[Batch]
    items: float | None
    is_scaled: bool
    needs_loss_at_once: bool
    shares: Shares | None = None


class Part(NamedTuple):
    """A `microbatch` of a step.

    Attributes:
        batch: the index of the part's batch in the step; None if the part only keeps an idle pipeline in step.
    """

    microbatch: dict[str, Any]
    samples: int
    batch: int | None


@dataclass(frozen=True)
class Division:
    """How batches are divided.

    Attributes:
        count: counts the items that the loss is a mean over; None if these are the samples.
        parts: the number of micro-batches that a pipeline makes of its share.
        min_samples: the smallest micro-batch that the model accepts.
        compares_samples: whether it matters if all samples of a batch have the same weight.
        counts: if set, a share in whose parts these are not proportional runs as `fewest_parts`.
        sum_divisor: for a loss that is a sum, the number of replicas whose sums are averaged, as under DDP.
    """

    count: Count | None
    parts: int = 1
    min_samples: int = 1
    compares_samples: bool = False
    counts: Counts | None = None
    fewest_parts: int = 1
    sum_divisor: int | None = None

    def weight(self, part: Mapping[str, Any], whole: Mapping[str, Any], of_samples: float) -> float:
        """Return the fraction of a batch's loss that a part with this fraction of its samples stands for."""
        if self.count is None:
            return of_samples
        return float(self.count(part)) / (float(self.count(whole)) or 1.0)

    def total_of(self, batch: Batch) -> Total:
        if self.count is None:
            return Total(batch.size, batch.size)
        counts = _counts_of_rows(batch, self.count) if self.compares_samples else [0.0]
        return Total(batch.size, float(self.count(batch.inputs)), min(counts), max(counts))

    def microbatches(
        self, step: Step, totals: Sequence[Total], own_rows: Sequence[range], numbers: Iterator[int]
    ) -> list[Part]:
        """Return one pipeline's micro-batches of a step; `step.items` counts the items of all pipelines.

        Args:
            totals, own_rows: for each batch of the step, the global batch's totals and this pipeline's rows.
            numbers: gives each micro-batch its number.
        """
        scale: float = sum(total.counted > 0 for total in totals)
        if not step.is_scaled:
            scale /= len(step.batches)
        parts = []
        for index, (batch, total, share) in enumerate(zip(step.batches, totals, own_rows, strict=True)):
            divided = self._divided(batch, share, self.parts)
            if self.counts is not None and not (batch.has_rows and self.counts.are_proportional(divided)):
                divided = self._divided(batch, share, self.fewest_parts)
            for inputs, samples in divided:
                if step.shares is not None and not batch.is_divisible:
                    samples = step.shares.size_of(index, batch)
                weight = samples / total.samples
                if self.count is not None:
                    weight = float(self.count(inputs)) / (total.counted or 1.0)
                items = step.items
                factor = scale
                if self.sum_divisor is not None:  # undo the weight
                    items = None if items is None else items / weight
                    factor = scale / (weight * self.sum_divisor)
                parts.append(Part(microbatch(inputs, weight, items, factor, next(numbers)), samples, index))
        if parts:
            return parts

        # A pipeline without samples must still make the step.
        batch = step.batches[0]
        rows = range(min(self.min_samples, totals[0].samples) if batch.is_divisible else batch.size)
        return [Part(microbatch(batch.part(rows), 0.0, step.items), len(rows), None)]

    def _divided(self, batch: Batch, share: range, parts: int) -> list[tuple[dict[str, Any], int]]:
        """Return up to so many parts of a pipeline's rows, each with its number of samples."""
        count = max(1, min(parts, len(share) // self.min_samples)) if batch.is_divisible else 1
        return [(batch.part(rows), len(rows)) for rows in filter(None, shares(share, [1] * count))]


def _counts_of_rows(batch: Batch, count: Count) -> list[float]:
    """Return the count of each sample of a batch."""
    if isinstance(count, LabelCount) and batch.has_rows:
        counts: list[float] = count.of_each(batch.inputs[count.key]).reshape(batch.size, -1).sum(1).tolist()
        return counts
    return [float(count(batch.part([row]))) for row in range(batch.size)]
