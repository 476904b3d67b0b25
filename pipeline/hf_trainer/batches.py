"""Divide the batches of a Trainer's step among the pipelines and into micro-batches, without changing the loss.

Every rank loads the global batches that one process would. Trainer adds up one loss per batch j, which is either a mean
over the batch's n_j items, or their sum divided by `num_items_in_batch`, N. Its micro-batch i, of n_i items, gets

    weight = n_i / n_j        num_items_in_batch = N * weight

and the weighted sum of the micro-batches' losses then equals the batch's loss in both cases. What the items are
(labels, samples or class weights) is found out at the start, in `loss_mean.py`.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import torch
from typing_extensions import override

from pipeline.errors import UserError
from pipeline.loading.counting import Count, LabelCount
from pipeline.models.replay.rows import Rows
from pipeline.unchanged.trainer_program import SPLIT_REMEDY

SAMPLES = "heturun_samples"  # the key of `_Samples` in a batch


@dataclass(frozen=True)
class _Samples:
    """What a batch was collated from. It is no container, so that loaders leave it alone."""

    samples: Sequence[Any]


class KeepingCollator:
    """Adds its samples to a batch that has no row per sample, such as packed sequences or pairs of answers.

    Its attributes are those of the collator, which subclasses read and set when they build their loaders.
    """

    _collate: Callable[[Any], Any]

    def __init__(self, collate: Callable[[Any], Any]) -> None:
        vars(self)["_collate"] = collate

    def __getattr__(self, name: str) -> Any:
        if name == "_collate" or name.startswith("__"):  # as while it is unpickled in a loader's process
            raise AttributeError(name)
        return getattr(self._collate, name)

    @override
    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._collate, name, value)

    def __call__(self, samples: Sequence[Any]) -> Any:
        copies = _copies(samples)
        batch = self._collate(samples)
        if not isinstance(batch, Mapping):
            return batch
        rows = Rows(dict(batch)).samples(len(samples))
        if rows is not None and rows.divisible:
            return batch
        return {**batch, SAMPLES: _Samples(copies)}


def _copies(samples: Sequence[Any]) -> list[Any]:
    """Return samples that a collator may remove keys from."""
    return [dict(sample) if isinstance(sample, Mapping) else sample for sample in samples]


class GlobalBatch:
    """A batch of all pipelines. `prepare` is applied to whatever has been collated.

    Attributes:
        size: the number of its samples.
        is_divisible: whether some of them can be selected.

    Raises:
        UserError: it is no dict.
    """

    def __init__(self, inputs: Mapping[str, Any], collate: Callable[[Any], Any], prepare: Callable[[Any], Any]) -> None:
        if not hasattr(inputs, "items"):
            raise UserError(
                f"the loader yields a {type(inputs).__name__}, but heturun can only divide a dict of tensors; let the "
                f"collator return one. For a trainer that generates its batches, such as GRPO, {SPLIT_REMEDY}"
            )
        self._kept = inputs.get(SAMPLES)
        self._collate = collate
        self._prepare = prepare
        self.inputs = dict(prepare({key: value for key, value in inputs.items() if key != SAMPLES}))
        if self._kept is not None:
            self.size = len(self._kept.samples)
            self.is_divisible = True
        else:
            rows = Rows(self.inputs).samples()
            self.size = 1 if rows is None else rows.size
            self.is_divisible = rows is not None and rows.divisible

    @property
    def has_rows(self) -> bool:
        """Whether it has one row per sample, so that a part of it need not be collated anew."""
        return self.is_divisible and self._kept is None

    def part(self, rows: Sequence[int]) -> dict[str, Any]:
        """Return the batch of these samples; after the last comes the first again."""
        if rows == range(self.size):
            return self.inputs
        indices = [row % self.size for row in rows]
        if self._kept is None:
            return dict(Rows(self.inputs).select(self.size, indices))
        samples = _copies([self._kept.samples[index] for index in indices])
        return dict(self._prepare(self._collate(samples)))

    def subset(self, rows: Sequence[int]) -> GlobalBatch:
        """Return these samples as a batch that can be divided further."""
        subset = copy.copy(self)
        subset.inputs = self.part(rows)
        subset.size = len(rows)
        if self._kept is not None:
            subset._kept = _Samples([self._kept.samples[row] for row in rows])
        return subset

    def with_padding(self, rows: range, labels: LabelCount) -> GlobalBatch | None:
        """Return the batch with the last third of these rows turned into padding; None if they cannot be."""
        shape = self.inputs[labels.key].shape
        if self._kept is not None or shape[-1] < 3 or not self.inputs[labels.key].is_signed():
            return None
        padded = copy.copy(self)
        padded.inputs = dict(self.inputs)
        for key, value in ((labels.key, labels.ignored), ("attention_mask", 0)):
            if getattr(self.inputs.get(key), "shape", None) == shape:
                padded.inputs[key] = self.inputs[key].clone()
                padded.inputs[key][rows.start : rows.stop, ..., -(shape[-1] // 3) :] = value
        return padded

    def example(self, count: Count | None) -> dict[str, Any]:
        """Return two or three samples to cut the model on, with something to count if possible."""
        if self.is_divisible and self.size > 1:
            for rows in shares(range(self.size), [1] * (self.size // 2)):
                part = self.part(rows)
                if count is None or count(part):
                    return part
        return self.inputs


def shares(rows: range, sizes: Sequence[int]) -> list[range]:
    """Divide rows in proportion to `sizes`; the first get what is left over.

    >>> shares(range(8), [6, 2]), shares(range(3), [4, 0, 4])
    ([range(0, 6), range(6, 8)], [range(0, 2), range(2, 2), range(2, 3)])
    """
    ends = [math.ceil(len(rows) * end / sum(sizes)) for end in accumulate(sizes, initial=0)]
    return [rows[start:stop] for start, stop in pairwise(ends)]


def microbatch(
    inputs: Mapping[str, Any], weight: float = 1.0, items: Any = None, scale: float = 1.0, number: int = -1
) -> dict[str, Any]:
    """Return what the pipeline's loss takes.

    Args:
        inputs: a part of a batch.
        items: Trainer's `num_items_in_batch`.
        scale: a factor for the loss.
        number: under which the last stage reports the part's metrics.
    """
    tensors = {
        "weight": torch.tensor(float(weight)),
        "scale": torch.tensor(float(scale)),
        "number": torch.tensor(number),
    }
    if items is not None:
        tensors["items"] = torch.tensor(float(items) * (weight or 1.0))
    return {"inputs": inputs, **tensors}


class Step(NamedTuple):
    """The batches of one update.

    Attributes:
        items: Trainer's `num_items_in_batch`.
        is_scaled: whether Trainer adds the batches' losses up, rather than averaging them.
    """

    batches: Sequence[GlobalBatch]
    items: Any
    is_scaled: bool


class Part(NamedTuple):
    """A `microbatch` of a step.

    Attributes:
        batch: the index of its batch in the step; None if it only keeps an idle pipeline in step.
    """

    microbatch: dict[str, Any]
    samples: int
    batch: int | None


@dataclass(frozen=True)
class Division:
    """How batches are divided.

    Attributes:
        count: what the loss is a mean of; None for the samples.
        parts: the micro-batches that a pipeline makes of its share.
        min_samples: the smallest micro-batch that the model accepts.
    """

    count: Count | None
    parts: int = 1
    min_samples: int = 1

    def weight(self, part: Mapping[str, Any], whole: Mapping[str, Any], of_samples: float) -> float:
        """Return the fraction of a batch's loss that a part with this fraction of its samples stands for."""
        if self.count is None:
            return of_samples
        return float(self.count(part)) / (float(self.count(whole)) or 1.0)

    def is_even(self, batch: GlobalBatch) -> bool:
        """Whether all samples of a batch have the same weight."""
        return self.count is None or len({float(self.count(batch.part([row]))) for row in range(batch.size)}) == 1

    def microbatches(self, step: Step, rows_of: Callable[[int], range], numbers: Iterator[int]) -> list[Part]:
        """Return one pipeline's micro-batches of a step.

        Args:
            rows_of: the size of a batch -> the pipeline's rows of it.
            numbers: gives each micro-batch its number.
        """
        scale: float = sum(self.count is None or self.count(batch.inputs) > 0 for batch in step.batches)
        if not step.is_scaled:
            scale /= len(step.batches)
        parts = []
        for index, batch in enumerate(step.batches):
            share = rows_of(batch.size)
            count = max(1, min(self.parts, len(share) // self.min_samples)) if batch.is_divisible else 1
            for rows in filter(None, shares(share, [1] * count)):
                inputs = batch.part(rows)
                weight = self.weight(inputs, batch.inputs, len(rows) / batch.size)
                parts.append(Part(microbatch(inputs, weight, step.items, scale, next(numbers)), len(rows), index))
        if parts:
            return parts

        # A pipeline without samples must still make the step.
        batch = step.batches[0]
        rows = range(min(self.min_samples, batch.size))
        return [Part(microbatch(batch.part(rows), 0.0, step.items), len(rows), None)]
