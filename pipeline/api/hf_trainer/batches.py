"""Divide the batches of a Trainer's step among the pipelines and into micro-batches, without changing the loss.

Every rank loads the global batches that one process would. Trainer adds up one loss per batch j, which is either a mean
over the batch's n_j items, or their sum divided by `num_items_in_batch`, N. Its micro-batch i, of n_i items, gets

    weight = n_i / n_j        num_items_in_batch = N * weight

and the weighted sum of the micro-batches' losses then equals the batch's loss in both cases. What the items are
(labels, samples or class weights) is found out at the start, by comparing the two on a few samples.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, pairwise
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_map_only
from typing_extensions import override

from pipeline.core.log import get_logger
from pipeline.datasets.counting import Count, choose_count
from pipeline.errors import UserError
from pipeline.models.global_rng import kept_generators
from pipeline.models.replay.batch import Loss, loss_and_metrics
from pipeline.models.replay.rows import Rows
from pipeline.models.replay.run import run_trial
from pipeline.models.replay.trial import Conditions, trial_of

logger = get_logger(__name__)

SAMPLES = "heturun_samples"  # the key of `_Samples` in a batch
COMPARED_SAMPLES = 6


@dataclass(frozen=True)
class _Samples:
    """What a batch was collated from. It is no container, so that loaders leave it alone."""

    samples: Sequence[Any]


@dataclass(frozen=True)
class KeepingCollator:
    """Adds its samples to a batch that has no row per sample, such as packed sequences or pairs of answers."""

    collate: Callable[[Any], Any]

    def __call__(self, samples: Sequence[Any]) -> Any:
        copies = _copies(samples)
        batch = self.collate(samples)
        if not isinstance(batch, Mapping):
            return batch
        rows = Rows(dict(batch)).samples(len(samples))
        return batch if rows is not None and rows.divisible else {**batch, SAMPLES: _Samples(copies)}


def _copies(samples: Sequence[Any]) -> list[Any]:
    """Return samples that a collator may remove keys from."""
    return [dict(each) if isinstance(each, Mapping) else each for each in samples]


class GlobalBatch:
    """A batch of all pipelines. `prepare` is applied to whatever has been collated.

    Attributes:
        size: the number of its samples.
        is_divisible: whether some of them can be selected.
    """

    def __init__(self, inputs: Mapping[str, Any], collate: Callable[[Any], Any], prepare: Callable[[Any], Any]) -> None:
        self._kept, self._collate, self._prepare = inputs.get(SAMPLES), collate, prepare
        self.inputs = dict(prepare({key: value for key, value in inputs.items() if key != SAMPLES}))
        rows = Rows(self.inputs).samples() if self._kept is None else None
        self.size = len(self._kept.samples) if self._kept is not None else 1 if rows is None else rows.size
        self.is_divisible = self._kept is not None or (rows is not None and rows.divisible)

    def part(self, rows: range) -> dict[str, Any]:
        """Return the batch of these samples; after the last comes the first again."""
        if len(rows) == self.size:
            return self.inputs
        indices = [row % self.size for row in rows]
        if self._kept is None:
            return dict(Rows(self.inputs).select(self.size, indices))
        return dict(self._prepare(self._collate(_copies([self._kept.samples[index] for index in indices]))))

    def example(self, count: Count | None) -> dict[str, Any]:
        """Return two or three samples to cut the model on, with something to count if possible."""
        pairs = shares(range(self.size), [1] * (self.size // 2)) if self.is_divisible and self.size > 1 else []
        return next((part for part in map(self.part, pairs) if count is None or count(part)), self.inputs)


def shares(rows: range, sizes: Sequence[int]) -> list[range]:
    """Divide rows in proportion to `sizes`; the first get what is left over.

    >>> shares(range(8), [6, 2]), shares(range(3), [4, 0, 4])
    ([range(0, 6), range(6, 8)], [range(0, 2), range(2, 2), range(2, 3)])
    """
    ends = [-(-len(rows) * end // sum(sizes)) for end in accumulate(sizes, initial=0)]
    return [rows[start:stop] for start, stop in pairwise(ends)]


def microbatch(inputs: Mapping[str, Any], weight: float = 1.0, items: Any = None, scale: float = 1.0) -> dict[str, Any]:
    """Return what the pipeline's loss takes: a part of a batch, its `num_items_in_batch`, and a factor for its loss."""
    numbers = {"weight": weight, "scale": scale} | ({} if items is None else {"items": float(items) * (weight or 1.0)})
    return {"inputs": inputs, **{name: torch.tensor(float(value)) for name, value in numbers.items()}}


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
        return of_samples if self.count is None else float(self.count(part)) / (float(self.count(whole)) or 1.0)

    def microbatches(
        self, batches: Sequence[GlobalBatch], own: Callable[[int], range], *, items: Any, is_scaled: bool
    ) -> list[tuple[dict[str, Any], int]]:
        """Return this pipeline's micro-batches of one step, with their numbers of samples.

        Args:
            own: the size of a batch -> this pipeline's rows of it.
            is_scaled: whether Trainer adds the batches' losses up, rather than averaging them.
        """
        counted = sum(self.count is None or self.count(batch.inputs) > 0 for batch in batches)
        scale, found = counted / (1 if is_scaled else len(batches)), []
        for batch in batches:
            share = own(batch.size)
            parts = max(1, min(self.parts, len(share) // self.min_samples)) if batch.is_divisible else 1
            for rows in filter(None, shares(share, [1] * parts)):
                inputs = batch.part(rows)
                found.append(
                    (
                        microbatch(inputs, self.weight(inputs, batch.inputs, len(rows) / batch.size), items, scale),
                        len(rows),
                    )
                )
        idle = range(min(self.min_samples, batches[0].size))  # a pipeline without samples must still make the step
        return found or [(microbatch(batches[0].part(idle), 0.0, items), len(idle))]


class _ClassWeights(TorchFunctionMode):
    """Notes the class weights of a cross-entropy, whose mean divides by their sum over the labels."""

    weights: Tensor | None = None

    @override
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        given = [*args[2:3], (kwargs or {}).get("weight")][0] if func in (F.cross_entropy, F.nll_loss) else None
        self.weights = self.weights if given is None else given.detach().cpu().clone()
        return func(*args, **(kwargs or {}))

    def count(self, inputs: Mapping[str, Any]) -> float:
        assert self.weights is not None
        labels = inputs["labels"].cpu()
        return float(self.weights[labels[labels >= 0]].sum())


def find_count(
    model: nn.Module, loss: Loss, batch: GlobalBatch, count_items: Callable[[Any], Any], device: torch.device
) -> tuple[list[Count | None], int | None]:
    """Return what the loss may be a mean of, and the index of what it is a mean of; None if it is no such mean.

    Args:
        count_items: a batch -> Trainer's `num_items_in_batch`.
    """
    conditions, classes = Conditions(device), _ClassWeights()
    size = min(batch.size, COMPARED_SAMPLES)
    small = batch.part(range(size))
    items, labels = count_items(small), choose_count(model, small, loss=None, count=None, conditions=conditions)
    tolerance = 1e-5 if all(each.dtype.itemsize != 2 for each in model.parameters()) else 2e-2

    def watched(model: nn.Module, part: Any) -> Any:
        with classes:
            return loss(model, part)

    def value(inputs: Mapping[str, Any], weight: float) -> float:
        with trial_of(model, loss, conditions) as trial:
            trial.reset(training=False)
            part = tree_map_only(
                Tensor, partial(Tensor.to, device=device, copy=True), microbatch(inputs, weight, items)
            )
            return float(loss_and_metrics(run_trial(trial, watched, part))[0]) * weight if weight else 0.0

    def matches(count: Count | None, whole: float) -> bool:
        parts = [(rows, batch.part(rows)) for rows in shares(range(size), [1, 2]) if rows]
        combined = sum(value(inputs, Division(count).weight(inputs, small, len(rows) / size)) for rows, inputs in parts)
        return math.isclose(combined, whole, rel_tol=tolerance) or math.isnan(whole)

    counts: list[Count | None] = [labels, None]
    with kept_generators(device):
        try:
            whole = value(small, 1.0)
        except Exception as error:  # the cut reports it if it matters, such as in evaluation
            logger.debug("the loss fails in evaluation mode, so it is taken for a mean over the labels: %r", error)
            return counts, 0
        counts = [classes.count, *counts] if classes.weights is not None and "labels" in small else counts
        for index, count in enumerate(counts):
            try:
                if matches(count, whole):
                    return counts, index
            except (RuntimeError, ValueError, IndexError, UserError) as error:
                logger.debug("the loss fails on a part of a batch: %r", error)
    return counts, None
