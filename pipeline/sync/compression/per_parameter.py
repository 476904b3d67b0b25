"""Apply a compressor to each parameter of a flat vector, and join the results into one payload.

x         | conv1.weight      | bn1.weight | ...       `Part` gives each position; zero padding separates them
payload   (bits bits bits ..., scale scale ...)        concatenated: few tensors, however many parameters

On a GPU, the compressors of `joined.py` take many parameters at a time, with the same results.
"""

from collections.abc import Callable, Sequence
from math import isfinite
from typing import NamedTuple

import torch
from torch import Size, Tensor

from pipeline.core.stateless_rng import draw
from pipeline.errors import TrainingDiverged
from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression.joined import JOINED
from pipeline.sync.compression.protocol import Compressor
from pipeline.sync.protocol import Part

MAX_BUCKET = 1 << 19  # elements per bucket, at most
MAX_JOINED = 1 << 25  # elements that a GPU compresses at a time; the scratch memory is about four copies of them


class _Piece(NamedTuple):
    """What one call of a compressor takes: a parameter, or on a GPU the concatenation of several `members`."""

    part: Part
    compressor: Compressor
    members: tuple[Part, ...]


class PerParameterCodec:
    """Compresses flat vectors of one layout, (n,), and keeps the compressor's state for each parameter.

    Args:
        x: a vector of that layout.
        parts: the pieces that are compressed separately; by default the whole vector.
        seed: seeds a random compressor.
        named: the parameters to name in error messages, if `parts` are buckets.
        feedback: wraps the compressor, as the classes of `error_feedback.py` do.

    Attributes:
        parts: the positions of the pieces, each of which is compressed in one call.
        memories: each part's compressor state. Restoring the previous list undoes the last `encode`.
    """

    def __init__(
        self,
        compressor: Compressor,
        x: Tensor,
        parts: Sequence[Part] = (),
        *,
        seed: int = 0,
        named: Sequence[Part] = (),
        feedback: Callable[[Compressor], Compressor] = lambda compressor: compressor,
    ) -> None:
        parts = tuple(parts) or (Part("x", x.shape, 0),)
        self._compressor = feedback(compressor)
        self._named = tuple(named) or parts
        self._pieces: list[_Piece] = []
        join = None if x.is_cpu else JOINED.get(type(compressor))
        for members in _groups(parts, MAX_JOINED):
            if join is None or len(members) == 1:
                self._pieces += [_Piece(member, self._compressor, (member,)) for member in members]
            else:
                joined = join(compressor, [member.shape.numel() for member in members], x.device)
                self._pieces.append(_Piece(_joined_part(members), feedback(joined), tuple(members)))
        self.parts = tuple(piece.part for piece in self._pieces)
        self.reset(x, seed)

        self._shapes = []
        for piece, memory in self._with_memories():
            trial, _ = piece.compressor.encode(x.new_zeros(piece.part.shape.numel()), memory)
            self._shapes.append(tuple(tensor.shape for tensor in trial))
        self._on_gpu = [not tensor.is_cpu for tensor in trial]

    def reset(self, x: Tensor, seed: int) -> None:
        """Give every part the compressor's initial state."""
        self.memories: list[Payload] = []
        number = 0
        for piece in self._pieces:
            states = []
            for member in piece.members:
                states.append(self._compressor.init(part_view(x, member).view(member.shape), draw(seed, number)))
                number += 1
            self.memories.append(states[0] if len(states) == 1 else _concatenate(states))

    def _with_memories(self) -> list[tuple[_Piece, Payload]]:
        return list(zip(self._pieces, self.memories, strict=True))

    def encode(self, x: Tensor) -> Payload:
        """Return the payload of x.

        Raises:
            TrainingDiverged: x has a non-finite element.
        """
        sums = []
        encoded = []
        for piece, memory in self._with_memories():
            values = part_view(x, piece.part)
            sums.append(values.sum())  # also loads the part into the cache
            encoded.append(piece.compressor.encode(values, memory))
        if not isfinite(torch.stack(sums).sum()):  # a cheap test first; a sum of finite values can overflow too
            check_finite(x, self._named)
        self.memories = [memory for _, memory in encoded]
        return _concatenate([payload for payload, _ in encoded])

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        """Return C(x) as a new tensor; `like` is as in `Compressor.decode`."""
        return self.add(payload, torch.zeros_like(like))

    def add(self, payload: Payload, x: Tensor, *, weight: float = 1.0) -> Tensor:
        """Add `weight` times the decoded payload to x, and return x; a new vector would cost more than the decoding."""
        if not x.is_cpu:  # one copy per message, not per parameter; what `encode` leaves on the host stays there
            moved = zip(payload, self._on_gpu, strict=True)
            payload = tuple(tensor.to(x.device, non_blocking=True) if on_gpu else tensor for tensor, on_gpu in moved)
        for piece, part_payload in zip(self._pieces, self.cut(payload), strict=True):
            place = part_view(x, piece.part)
            decoded = piece.compressor.decode(part_payload, place)
            place += decoded if weight == 1 else decoded * weight
            write_back(x, piece.part, place)
        return x

    def cut(self, payload: Payload) -> list[Payload]:
        """Split a payload into the parts' payloads."""
        columns = []
        for tensor, shapes in zip(payload, zip(*self._shapes, strict=True), strict=True):
            pieces = torch.split(tensor, [shape.numel() for shape in shapes])
            columns.append([piece.view(shape) for piece, shape in zip(pieces, shapes, strict=True)])
        return list(zip(*columns, strict=True))


class ParameterBucket(Part):
    """A bucket: its members' elements concatenated, without the padding between them."""

    members: tuple[Part, ...]


def buckets(parts: Sequence[Part], least: int = 0, most: int = MAX_BUCKET) -> tuple[Part, ...]:
    """Return the pieces to compress separately: parameters, merged with their successors up to `least` elements.

    Pieces above `most` elements are split between rows, so that they fit in the cache and are cheap to allocate.

    >>> net = Part("a", Size((6, 2)), 0), Part("b", Size((3,)), 12), Part("c", Size((2,)), 16)
    >>> [(part.name, part.start, *part.shape) for part in buckets(net, most=8)]
    [('a', 0, 4, 2), ('a', 8, 2, 2), ('b', 12, 3), ('c', 16, 2)]
    >>> [(part.name, part.start, *part.shape) for part in buckets(net, least=5)]
    [('a', 0, 6, 2), ('b to c', 12, 5)]
    """
    merged: list[Part] = []
    together: list[Part] = []
    for part in parts:
        together.append(part)
        if sum(member.shape.numel() for member in together) < least and part is not parts[-1]:
            continue
        merged += _split_rows(part, most) if len(together) == 1 else _merge(together, most)
        together = []
    return tuple(merged)


def _merge(parts: Sequence[Part], most: int) -> list[Part]:
    """Merge the parts into one bucket, or into several if they exceed `most` elements."""
    members = [rows for part in parts for rows in _split_rows(part, most)]
    return [_bucket(group) for group in _groups(members, most)]


def _groups(parts: Sequence[Part], most: int) -> list[list[Part]]:
    """Divide the parts into consecutive groups of at most `most` elements; a larger part is a group by itself."""
    groups: list[list[Part]] = [[]]
    room = most
    for part in parts:
        if part.shape.numel() > room and groups[-1]:
            groups.append([])
            room = most
        groups[-1].append(part)
        room -= part.shape.numel()
    return groups


def _joined_part(parts: Sequence[Part]) -> Part:
    """Return the `Part` of the parts' concatenation, with one member for each run of elements without padding."""
    runs: list[Part] = []
    for part in parts:
        for member in part.members if isinstance(part, ParameterBucket) else (part,):
            count = member.shape.numel()
            if runs and runs[-1].start + runs[-1].shape.numel() == member.start:
                runs[-1] = runs[-1]._replace(shape=Size((runs[-1].shape.numel() + count,)))
            else:
                runs.append(member._replace(shape=Size((count,))))
    return _bucket(runs)


def _bucket(members: Sequence[Part]) -> Part:
    first = members[0]
    count = sum(member.shape.numel() for member in members)
    if len(members) == 1:
        return first
    bucket = ParameterBucket(f"{first.name} to {members[-1].name}", Size((count,)), first.start)
    bucket.members = tuple(members)
    return bucket


def _split_rows(part: Part, most: int) -> list[Part]:
    if part.shape.numel() <= most:
        return [part]
    rows, *rest = part.shape
    row_size = Size(rest).numel()
    step = max(1, most // row_size)
    return [
        Part(part.name, Size((min(step, rows - row), *rest)), part.start + row * row_size)
        for row in range(0, rows, step)
    ]


def part_view(x: Tensor, part: Part) -> Tensor:
    """Return a view of a parameter's elements in x. For a bucket it is a copy, which `write_back` stores."""
    if isinstance(part, ParameterBucket):
        return torch.cat([part_view(x, member) for member in part.members])
    return x[part.start : part.start + part.shape.numel()]


def write_back(x: Tensor, part: Part, values: Tensor) -> None:
    """Store in x what was written to `values`, the result of `part_view`."""
    if isinstance(part, ParameterBucket):
        pieces = torch.split(values, [member.shape.numel() for member in part.members])
        torch._foreach_copy_([part_view(x, member) for member in part.members], pieces)


def _concatenate(payloads: Sequence[Payload]) -> Payload:
    """Concatenate the payloads tensor by tensor."""
    return tuple(torch.cat([tensor.flatten() for tensor in tensors]) for tensors in zip(*payloads, strict=True))


def check_finite(x: Tensor, parts: Sequence[Part]) -> None:
    """Raise a `TrainingDiverged` that names the first parameter with non-finite elements, if there is one."""
    for part in parts:
        if isinstance(part, ParameterBucket):
            check_finite(x, part.members)
        count = int((~part_view(x, part).isfinite()).sum())
        if count:
            raise TrainingDiverged(
                f"{count} of {part.shape.numel()} elements of {part.name}'s gradient are not finite, and cannot be "
                "compressed: the training has diverged; use a lower --learning-rate or a longer warm-up"
            )
