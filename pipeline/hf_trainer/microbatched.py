"""Run a function of an evaluation's batch in micro-batches, and put together what the whole batch would have given.

The loss is weighted as in training (`batches.py`), and all other tensors are joined along their rows. That is a guess
for code that training has not tested, so a few samples first run both ways. If the two differ, the batches stay whole.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from pipeline.hf_trainer.batches import Division, microbatch, shares
from pipeline.hf_trainer.forward_passes import HasSideEffects, NotInStages
from pipeline.loading.counting import Count
from pipeline.models.replay.rows import Rows
from pipeline.torch_internals import tree_flatten, tree_unflatten


class Output(NamedTuple):
    """The result of a batch: its mean loss if it has one, and any further nested tensors."""

    loss: Tensor | None
    rest: Any


class Tolerance(NamedTuple):
    """What rounding may change: fractions of the loss, of a tensor's norm, and of integers such as an argmax's."""

    loss: float
    norm: float
    integers: float


IN_FLOAT32 = Tolerance(loss=1e-5, norm=1e-3, integers=0.01)
IN_16_BITS = Tolerance(loss=1e-2, norm=5e-2, integers=0.1)  # also applies to TF32

Run = Callable[[Sequence[Mapping[str, Any]], bool], list[Output]]  # (micro-batches, whether it is a test) -> results


@dataclass(frozen=True, kw_only=True)
class MicrobatchSizes:
    """The micro-batches of training: the samples in a full one, their number, and the fewest that the model accepts."""

    samples: int
    count: int
    min_samples: int

    def rows_of(self, size: int) -> list[range]:
        """Divide a batch into micro-batches that are no larger than in training, and if possible no fewer.

        >>> MicrobatchSizes(samples=2, count=2, min_samples=1).rows_of(5)
        [range(0, 2), range(2, 4), range(4, 5)]
        """
        wanted = max(self.count, math.ceil(size / self.samples))
        possible = max(1, size // self.min_samples)
        return shares(range(size), [1] * min(wanted, possible))


class Microbatched:
    """Runs one function on batches of one form, in micro-batches where possible.

    Args:
        count: counts what the function's loss is a mean of; None for a mean over the samples.
        may_split: false if the batches are known to have to stay whole.
        is_tested: whether training has shown that the batches may be split.

    Attributes:
        differs_in_parts: whether the batches stay whole because micro-batches have given another result.
    """

    def __init__(
        self, sizes: MicrobatchSizes, count: Count | None, tolerance: Tolerance, *, may_split: bool, is_tested: bool
    ) -> None:
        self.differs_in_parts = False
        self._sizes = sizes
        self._division = Division(count)
        self._tolerance = tolerance
        self._may_split = may_split
        self._is_tested = is_tested
        self._has_tested_equal_counts = False

    def __call__(self, run: Run, batch: Mapping[str, Any], items: Any) -> Output:
        """Return the result of a batch, whose `num_items_in_batch` is `items`.

        Raises:
            NotInStages: as `run` does.
        """
        samples = Rows(batch).samples()
        self._may_split &= samples is not None  # a later batch may have as many rows as samples by chance
        if self._may_split and not self.differs_in_parts and samples is not None and samples.divisible:
            parts = self._sizes.rows_of(samples.size)
            if len(parts) > 1:
                output = None
                if self._is_tested or self._passes_test(run, batch, samples.size, items):
                    output = self._in_parts(run, batch, parts, items, is_test=False)
                if output is not None:
                    return output
                self.differs_in_parts = True
        return run([microbatch(batch, items=items)], False)[0]

    def _in_parts(
        self, run: Run, batch: Mapping[str, Any], parts: Sequence[range], items: Any, *, is_test: bool
    ) -> Output | None:
        size = parts[-1].stop
        all_rows = Rows(batch)
        weights = []
        microbatches = []
        for rows in parts:
            inputs = all_rows.select(size, list(rows))
            weight = self._division.weight(inputs, batch, len(rows) / size)
            weights.append(weight)
            microbatches.append(microbatch(inputs, weight, items))
        return joined(run(microbatches, is_test), weights)

    def _passes_test(self, run: Run, batch: Mapping[str, Any], size: int, items: Any) -> bool:
        """Compare the samples with the fewest and the most labels, together and apart.

        Equal label counts say nothing about the weighting, so the first batch with unequal counts is tested too.
        """
        all_rows = Rows(batch)
        count = self._division.count
        counts = [1.0 if count is None else float(count(all_rows.select(size, [row]))) for row in range(size)]
        has_equal_counts = len(set(counts)) == 1
        if has_equal_counts and self._has_tested_equal_counts:
            return True
        self._has_tested_equal_counts = True
        self._is_tested = count is None or not has_equal_counts

        half = self._sizes.min_samples
        by_count = sorted(range(size), key=counts.__getitem__)
        few = all_rows.select(size, by_count[:half] + by_count[-half:])
        try:
            (together,) = run([microbatch(few, items=items)], True)
            apart = self._in_parts(run, few, [range(half), range(half, 2 * half)], items, is_test=True)
        except HasSideEffects:
            raise
        except NotInStages:  # the code may need the whole batch; if not, it fails on the whole batch too
            return False
        return apart is not None and are_close(together, apart, self._tolerance)


def joined(outputs: Sequence[Output], weights: Sequence[float]) -> Output | None:
    """Return the result of a batch, given the results of its parts; None if they do not fit together."""
    flat = [tree_flatten(output.rest) for output in outputs]
    structure = flat[0][1]
    if any(other != structure for _, other in flat):
        return None
    leaves = []
    for values in zip(*(part_leaves for part_leaves, _ in flat), strict=True):
        have_rows = all(isinstance(value, Tensor) and value.dim() for value in values)
        if have_rows and len({value.shape[1:] for value in values}) == 1:
            leaves.append(torch.cat(values))
        elif all(isinstance(value, str | None) for value in values) and len(set(values)) == 1:
            leaves.append(values[0])
        else:
            return None

    losses = [output.loss for output in outputs if output.loss is not None]
    if losses and len(losses) < len(outputs):
        return None
    loss = outputs[0].loss
    if loss is not None and any(weights):  # a mean over no label is NaN, and must add nothing
        total = sum(weight * float(part) for weight, part in zip(weights, losses, strict=True) if weight)
        loss = loss.new_tensor(total)
    return Output(loss, tree_unflatten(leaves, structure))


def are_close(one: Output, other: Output, tolerance: Tolerance) -> bool:
    """Return whether two results differ by rounding at most."""
    leaves, structure = tree_flatten(one)
    other_leaves, other_structure = tree_flatten(other)
    if structure != other_structure:
        return False
    for value, other_value in zip(leaves, other_leaves, strict=True):
        if not isinstance(value, Tensor) or not isinstance(other_value, Tensor):
            is_close = type(value) is type(other_value) and value == other_value
        elif value.shape != other_value.shape:
            is_close = False
        elif value.is_floating_point():
            is_close = _are_close_floats(value, other_value, tolerance.loss if value is one.loss else tolerance.norm)
        else:
            is_close = int((value != other_value).sum()) <= tolerance.integers * value.numel()
        if not is_close:
            return False
    return True


def _are_close_floats(one: Tensor, other: Tensor, tolerance: float) -> bool:
    if not torch.equal(one.isfinite(), other.isfinite()):
        return False
    finite = one.float().nan_to_num(0.0, 0.0, 0.0)
    difference = other.float().nan_to_num(0.0, 0.0, 0.0).sub_(finite)
    return bool(torch.linalg.vector_norm(difference) <= tolerance * torch.linalg.vector_norm(finite))
