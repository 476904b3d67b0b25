"""Weights that cross hosts as int8 or bf16, under partial reduce, AD-PSGD and plain local SGD.

Each host sends its members' mean, rounded. Only differences between what was sent are applied:

    new weights = own host's exact mean + (mean of what the hosts sent - what the own host sent)

That mean weights each host by its members, so the corrections cancel: rounding does not move the replicas' mean, and
nothing is kept between rounds. An update far smaller than a rounding step stays in the weights until it has added up.
A rounded mean must never replace the weights, since its error would add up from round to round.

A matrix that is stored in 16 bits travels in its own type under either codec. Its correction is rounded stochastically
when it is written, so replicas that stayed a codec's step apart would add new noise to it in every round.

A group's round is in `replicas/p2p/rounded_average.py`, and a pair's swap in `sync/model_averaging/adpsgd.py`.
"""

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import NamedTuple

import torch
from torch import Tensor

from pipeline.core.all_reduce_codecs import BLOCK, INT8
from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression.cast import BFloat16, Float16
from pipeline.sync.compression.int8 import MAX_LEVEL, Int8
from pipeline.sync.compression.int8_rows import is_quantised
from pipeline.sync.compression.ops.dispatch import LEAST, numba_kernels_for
from pipeline.sync.compression.protocol import Compressor
from pipeline.sync.protocol import Part

LARGEST_VALUE = 1e36  # largest value that int8 rounds; above it, as in a learnt mask, level differences could overflow
LEFT_OUT = -128  # level that marks a larger value; if either of two hosts sends it, neither corrects that weight
MODELS_DIFFER = "another replica sent quantised weights of different sizes: the replicas' models differ"
COMPRESSORS: dict[torch.dtype, Compressor] = {
    torch.int8: Int8(),
    torch.bfloat16: BFloat16(),
    torch.float16: Float16(),
}


class Run(NamedTuple):
    """Adjacent elements that are sent in the same way: all exactly, or rounded as a part of one matrix."""

    span: slice
    is_rounded: bool
    sent: Payload


class WeightRounding:
    """The table of a vector's spans that are rounded, and their types. It has no state, so any thread may use it.

    Args:
        spans: the rounded spans, in ascending order. No int8 block reaches from one span into the next.
        own_types: first element of a span -> the span's type, for each span that is stored in 16 bits.
    """

    def __init__(self, codec: str, spans: Sequence[slice], own_types: Mapping[int, torch.dtype] | None = None) -> None:
        self.spans = spans
        self._stops = [span.stop for span in spans]
        codec_type = torch.int8 if codec == INT8 else torch.bfloat16
        self._types = [(own_types or {}).get(span.start, codec_type) for span in spans]

    @staticmethod
    def of(
        codec: str,
        parts: Iterable[Part],
        dtype: torch.dtype,
        exact_limit: int,
        stored: Mapping[str, torch.dtype] | None = None,
    ) -> WeightRounding | None:
        """Return the rounding of 16-bit matrices and of matrices above `exact_limit` elements; None if there are none.

        Args:
            dtype: the type of the vector.
            stored: each parameter's own type, by name.
        """
        spans = []
        own_types = {}
        for part in parts:
            own_type = (stored or {}).get(part.name, dtype)
            has_16_bits = own_type.itemsize == 2
            if is_quantised(part.shape, dtype, 0 if has_16_bits else exact_limit):
                spans.append(slice(part.start, part.start + part.shape.numel()))
                if has_16_bits:
                    own_types[part.start] = own_type
        return WeightRounding(codec, spans, own_types) if spans else None

    def load_kernels(self) -> None:
        """Compile what long spans need on a CPU, which would otherwise hold up the first round for seconds."""
        typed_spans = zip(self.spans, self._types, strict=True)
        lengths = [span.stop - span.start for span, dtype in typed_spans if dtype is torch.int8]
        if lengths:
            values = torch.zeros(min(max(lengths), LEAST), dtype=torch.float32, device="cpu")
            sent = _encode(values, torch.int8)
            self.add_difference(values, sent, sent, 1.0)

    def cut(self, start: int, stop: int) -> list[tuple[slice, torch.dtype | None]]:
        """Divide these elements of the vector; return each span, counted from `start`, and the type it is rounded to.

        >>> [(span.start, span.stop, dtype) for span, dtype in WeightRounding("int8", [slice(4, 8)]).cut(2, 12)]
        [(0, 2, None), (2, 6, torch.int8), (6, 10, None)]
        """
        spans: list[tuple[slice, torch.dtype | None]] = []
        position = start
        for number in range(bisect_right(self._stops, start), len(self.spans)):
            matrix = self.spans[number]
            first = max(position, matrix.start)
            if first >= stop:
                break
            if position < first:
                spans.append((slice(position - start, first - start), None))
            position = min(stop, matrix.stop)
            spans.append((slice(first - start, position - start), self._types[number]))
        if position < stop:
            spans.append((slice(position - start, stop - start), None))
        return spans

    def encode(self, x: Tensor, start: int = 0, *, exact: Tensor | None = None) -> list[Run]:
        """Return what is sent of x, (n,), which begins at element `start` of the vector.

        Args:
            exact: (n,), takes the place of x in the spans that are not rounded. Those spans are sent as views.
        """
        exact = x if exact is None else exact
        runs = []
        for span, dtype in self.cut(start, start + len(x)):
            sent = (exact[span],) if dtype is None else _encode(x[span], dtype)
            runs.append(Run(span, dtype is not None, sent))
        return runs

    def add(self, target: Tensor, sent: Payload, weight: float = 1.0) -> None:
        """Add `weight` times the values that were sent to `target`, (n,)."""
        if sent[0].dtype is torch.int8:
            levels, units = sent
            self.add_difference(target, sent, (levels, torch.zeros_like(units)), weight)
        else:
            target.add_(sent[0].to(target), alpha=weight)

    def add_difference(self, target: Tensor, theirs: Payload, mine: Payload, weight: float) -> None:
        """Add `weight` times (theirs - mine) to `target`, (n,); that is exactly 0 where both sent the same."""
        is_int8 = mine[0].dtype is torch.int8
        if is_int8 and (kernels := numba_kernels_for(target)):
            arrays = [tensor.numpy() for tensor in (*theirs, *mine)]
            kernels.add_level_difference(*arrays, BLOCK, LEFT_OUT, weight, target.numpy())
            return
        compressor = COMPRESSORS[mine[0].dtype]
        difference = compressor.decode(theirs, target).sub_(compressor.decode(mine, target))
        if is_int8:
            difference.masked_fill_(torch.minimum(theirs[0], mine[0]) == LEFT_OUT, 0.0)
        target.add_(difference, alpha=weight)

    def correct(self, mean: Tensor, sent: Sequence[Payload], members: Sequence[int], own: int) -> None:
        """Add the correction of host `own` to its `mean`, given what each host has sent and its number of members."""
        for host, theirs in enumerate(sent):
            if host != own:
                self.add_difference(mean, theirs, sent[own], members[host] / sum(members))

    def correct_for_all(
        self, mean: Tensor, sent: Sequence[Payload], members: Sequence[int], own: int
    ) -> dict[int, Payload]:
        """Like `correct`, but also return the other hosts' corrections, rounded; its own correction cancels them."""
        own_correction = torch.zeros_like(mean)
        self.correct(own_correction, sent, members, own)
        corrections = {}
        for host, theirs in enumerate(sent):
            if host != own:
                correction = own_correction.clone()
                self.add_difference(correction, sent[own], theirs, 1.0)
                corrections[host] = _encode(correction, theirs[0].dtype)
                self.add(mean, corrections[host], -members[host] / members[own])
        return corrections


def _encode(values: Tensor, dtype: torch.dtype) -> Payload:
    """Round values. Huge or infinite values, as in a learnt mask, are encoded so that no correction moves them."""
    compressor = COMPRESSORS[dtype]
    if dtype is not torch.int8:  # a cast saturates
        return compressor.encode(values, ())[0]
    if values.is_cpu:  # the scales reveal a huge value, without a further pass over all values
        (levels, units), _ = compressor.encode(values, ())
        if units.max() < LARGEST_VALUE / MAX_LEVEL:
            return levels, units
    is_left_out = values.abs() > LARGEST_VALUE  # a NaN is kept, and reaches the other hosts as in an exact round
    (levels, units), _ = compressor.encode(values.masked_fill(is_left_out, 0.0), ())
    return levels.masked_fill_(is_left_out, LEFT_OUT), units


def join_runs(runs: Iterable[Run]) -> Payload:
    """Return what is sent of these runs as one payload."""
    return tuple(tensor for run in runs for tensor in run.sent)


def split_runs(payload: Payload, like: Sequence[Run]) -> list[Payload]:
    """Divide another replica's payload into its part for each of the runs `like`.

    Raises:
        ValueError: the payload has different sizes or types.
    """
    expected = [(tensor.dtype, tensor.shape) for tensor in join_runs(like)]
    if [(tensor.dtype, tensor.shape) for tensor in payload] != expected:
        raise ValueError(MODELS_DIFFER)
    tensors = iter(payload)
    return [tuple(islice(tensors, len(run.sent))) for run in like]


def runs_as_bytes(runs: Sequence[Run]) -> Tensor:
    """Return what is sent of these runs as (bytes,) uint8, which one copy moves to or from a GPU.

    The widest types come first, so that all tensors are aligned without padding.
    """
    widest_first = sorted(join_runs(runs), key=lambda tensor: -tensor.itemsize)
    return torch.cat([tensor.view(torch.uint8) for tensor in widest_first])


def split_bytes(data: Tensor, like: Sequence[Run]) -> list[Payload]:
    """Divide another replica's `runs_as_bytes` into views, as `split_runs` does; raises `ValueError` on other sizes."""
    tensors = list(join_runs(like))
    order = sorted(range(len(tensors)), key=lambda number: -tensors[number].itemsize)
    sizes = [tensors[number].nbytes for number in order]
    if data.nbytes != sum(sizes):
        raise ValueError(MODELS_DIFFER)
    for number, piece in zip(order, torch.split(data, sizes), strict=True):
        tensors[number] = piece.view(tensors[number].dtype)
    return split_runs(tuple(tensors), like)
