"""Weights that cross hosts as int8 or bf16, under partial reduce, AD-PSGD and plain local SGD.

Each host sends its members' mean, rounded. Only differences between what was sent are applied:

    new weights = own host's exact mean + (mean of what the hosts sent - what the own host sent)

That mean weights each host by its members, so the corrections cancel: rounding does not move the replicas' mean, and
nothing is kept between rounds. An update far smaller than a rounding step stays in the weights until it has added up.
A rounded mean must never replace the weights, since its error would add up from round to round.

A group's round is `replicas/p2p/rounded_average.py`, and a pair's swap `sync/model_averaging/adpsgd.py`.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import NamedTuple

import torch
from torch import Tensor

from pipeline.core.all_reduce_codecs import BLOCK, INT8
from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression.cast import BFloat16
from pipeline.sync.compression.int8 import Int8
from pipeline.sync.compression.int8_rows import is_quantised
from pipeline.sync.compression.ops.dispatch import LEAST, numba_kernels_for
from pipeline.sync.protocol import Part

LARGEST_UNIT = 1e37  # no block of finite float32 values has such a scale


class Run(NamedTuple):
    """Adjacent elements that travel alike: all exactly, or rounded as a part of one matrix."""

    span: slice
    is_rounded: bool
    sent: Payload


class WeightRounding:
    """The table of a vector's spans that are rounded, and their codec. It has no state, so any thread may use it.

    Args:
        spans: in ascending order. No block of int8 reaches from one into the next.
    """

    def __init__(self, codec: str, spans: Sequence[slice]) -> None:
        self.spans = spans
        self._stops = [span.stop for span in spans]
        self._is_int8 = codec == INT8
        self._compressor = Int8() if self._is_int8 else BFloat16()

    @staticmethod
    def of(codec: str, parts: Iterable[Part], dtype: torch.dtype, exact_limit: int) -> WeightRounding | None:
        """Return the rounding of the matrices above `exact_limit` elements; None if there is none."""
        spans = []
        for part in parts:
            if is_quantised(part.shape, dtype, exact_limit):
                spans.append(slice(part.start, part.start + part.shape.numel()))
        return WeightRounding(codec, spans) if spans else None

    def load_kernels(self) -> None:
        """Compile what long spans need on a CPU, which would otherwise hold up the first round for seconds."""
        longest = max(span.stop - span.start for span in self.spans)
        values = torch.zeros(min(longest, LEAST), dtype=torch.float32, device="cpu")
        sent = self._encode(values)
        self.add_difference(values, sent, sent, 1.0)

    def cut(self, start: int, stop: int) -> list[tuple[slice, bool]]:
        """Divide these elements of the vector; return each span, counted from `start`, and whether it is rounded.

        >>> [(span.start, span.stop, rounded) for span, rounded in WeightRounding("int8", [slice(4, 8)]).cut(2, 12)]
        [(0, 2, False), (2, 6, True), (6, 10, False)]
        """
        spans = []
        position = start
        for matrix in islice(self.spans, bisect_right(self._stops, start), None):
            first = max(position, matrix.start)
            if first >= stop:
                break
            if position < first:
                spans.append((slice(position - start, first - start), False))
            position = min(stop, matrix.stop)
            spans.append((slice(first - start, position - start), True))
        if position < stop:
            spans.append((slice(position - start, stop - start), False))
        return spans

    def encode(self, x: Tensor, start: int = 0, *, exact: Tensor | None = None) -> list[Run]:
        """Return what is sent of x, (n,), which begins at element `start` of the vector.

        Args:
            exact: (n,), takes the place of x in the spans that are not rounded. What is sent of them is a view.
        """
        exact = x if exact is None else exact
        runs = []
        for span, is_rounded in self.cut(start, start + len(x)):
            sent = self._encode(x[span]) if is_rounded else (exact[span],)
            runs.append(Run(span, is_rounded, sent))
        return runs

    def _encode(self, values: Tensor) -> Payload:
        """Round values, of which some may be infinite, as in a learnt mask. Those stay where they are."""
        if not self._is_int8:  # which saturates
            return self._compressor.encode(values, ())[0]
        if values.is_cpu:  # the scales show an infinity, without a further pass over the values
            (levels, units), _ = self._compressor.encode(values, ())
            if units.max() < LARGEST_UNIT:
                return levels, units
        # An infinity would spoil its whole block, so it is sent as 0. A NaN reaches the others, as in an exact round.
        return self._compressor.encode(values.nan_to_num(nan=torch.nan, posinf=0.0, neginf=0.0), ())[0]

    def add(self, target: Tensor, sent: Payload, weight: float = 1.0) -> None:
        """Add `weight` times the values that were sent to `target`, (n,)."""
        if self._is_int8 and numba_kernels_for(target):
            levels, units = sent
            self.add_difference(target, sent, (levels, torch.zeros_like(units)), weight)
            return
        target.add_(self._compressor.decode(sent, target), alpha=weight)

    def add_difference(self, target: Tensor, theirs: Payload, mine: Payload, weight: float) -> None:
        """Add `weight` times (theirs - mine) to `target`, (n,); that is exactly 0 where both sent the same."""
        if self._is_int8 and (kernels := numba_kernels_for(target)):
            arrays = [tensor.numpy() for tensor in (*theirs, *mine)]
            kernels.add_level_difference(*arrays, BLOCK, weight, target.numpy())
            return
        difference = self._compressor.decode(theirs, target).sub_(self._compressor.decode(mine, target))
        target.add_(difference, alpha=weight)

    def correct(self, mean: Tensor, sent: Sequence[Payload], members: Sequence[int], own: int) -> None:
        """Add the correction of host `own` to its `mean`, given what each host has sent and its number of members."""
        for host, theirs in enumerate(sent):
            if host != own:
                self.add_difference(mean, theirs, sent[own], members[host] / sum(members))

    def correct_for_all(
        self, mean: Tensor, sent: Sequence[Payload], members: Sequence[int], own: int
    ) -> dict[int, Payload]:
        """Like `correct`, but also return the other hosts' corrections, rounded; the own one cancels those."""
        own_correction = torch.zeros_like(mean)
        self.correct(own_correction, sent, members, own)
        corrections = {}
        for host, theirs in enumerate(sent):
            if host != own:
                correction = own_correction.clone()
                self.add_difference(correction, sent[own], theirs, 1.0)
                corrections[host] = self._encode(correction)
                self.add(mean, corrections[host], -members[host] / members[own])
        return corrections


def join_runs(runs: Iterable[Run]) -> Payload:
    """Return what is sent of these runs as one payload."""
    return tuple(tensor for run in runs for tensor in run.sent)


def split_runs(payload: Payload, like: Sequence[Run]) -> list[Payload]:
    """Divide another replica's payload into its part for each of the runs `like`.

    Raises:
        ValueError: it has other sizes or types.
    """
    expected = [(tensor.dtype, tensor.shape) for tensor in join_runs(like)]
    if [(tensor.dtype, tensor.shape) for tensor in payload] != expected:
        raise ValueError("another replica has sent rounded weights of other sizes: the replicas' models differ")
    tensors = iter(payload)
    return [tuple(islice(tensors, len(run.sent))) for run in like]
