"""A compressor applied to each parameter of a flat vector, and one payload for all of them.

x         | conv1.weight      | bn1.weight | ...       parameters lie where `Part` says; between them are zeros
payload   (bits bits bits ..., size size size ...)     the tensors of all end to end: few, however many parameters
"""

from __future__ import annotations

from collections.abc import Sequence
from math import isfinite

import torch
from torch import Size, Tensor

from pipeline.core.stateless_rng import draw
from pipeline.errors import UserError
from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression.protocol import Compressor
from pipeline.sync.protocol import Part

MOST = 1 << 19  # numbers


class PerParameterCodec:
    """Compresses flat vectors of one layout, (n,), and keeps the compressor's memory of each parameter.

    Args:
        x: a vector of that layout. parts: what is compressed by itself; without them all of it is one.
        seed: of whatever is drawn.
        named: the parameters that a complaint names, where the parts are others.

    Attributes:
        memories: of each part. They are values: put back, they undo what was encoded last.
    """

    def __init__(
        self,
        compressor: Compressor,
        x: Tensor,
        parts: Sequence[Part] = (),
        *,
        seed: int = 0,
        named: Sequence[Part] = (),
    ) -> None:
        self._compressor = compressor
        self.parts = tuple(parts) or (Part("x", x.shape, 0),)
        self._named = tuple(named) or self.parts
        self.memories = [
            compressor.init(part_view(x, part).view(part.shape), draw(seed, at)) for at, part in enumerate(self.parts)
        ]
        trial = [compressor.encode(torch.zeros_like(part_view(x, p)), m)[0] for p, m in self._with_memories()]
        self._shapes = [tuple(tensor.shape for tensor in payload) for payload in trial]
        self._on_gpu = [not tensor.is_cpu for tensor in trial[0]]

    def _with_memories(self) -> list[tuple[Part, Payload]]:
        return list(zip(self.parts, self.memories, strict=True))

    def encode(self, x: Tensor) -> Payload:
        """The payload of x.

        Raises:
            UserError: a number in it is not finite.
        """
        sums, made = [], []
        for part, memory in self._with_memories():
            own = part_view(x, part)
            sums.append(own.sum())  # here, where it fetches what is worked on next
            made.append(self._compressor.encode(own, memory))
        if not isfinite(torch.stack(sums).sum()):  # if it is, all are; the sum of large ones may not be
            check_finite(x, self._named)
        self.memories = [memory for _, memory in made]
        return _end_to_end([payload for payload, _ in made])

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        """C(x), in new memory; `like` as in `Compressor.decode`."""
        return self.add(payload, torch.zeros_like(like))

    def add(self, payload: Payload, x: Tensor) -> Tensor:
        """x + C(...), in x's memory: new memory for a whole vector costs more than all that is done here."""
        if not x.is_cpu:  # one copy per message, not per parameter; what `encode` leaves on the host stays there
            moved = zip(payload, self._on_gpu, strict=True)
            payload = tuple(tensor.to(x.device, non_blocking=True) if on_gpu else tensor for tensor, on_gpu in moved)
        for part, own in zip(self.parts, self.cut(payload), strict=True):
            place = part_view(x, part)
            place += self._compressor.decode(own, place)
            write_back(x, part, place)
        return x

    def cut(self, payload: Payload) -> list[Payload]:
        """The payload of each part."""
        columns = []
        for tensor, of_all in zip(payload, zip(*self._shapes, strict=True), strict=True):
            pieces = torch.split(tensor, [shape.numel() for shape in of_all])
            columns.append([piece.view(shape) for piece, shape in zip(pieces, of_all, strict=True)])
        return list(zip(*columns, strict=True))


class ParameterBucket(Part):
    """A bucket: the numbers of its members end to end, without what lies between them."""

    members: tuple[Part, ...]


def buckets(parts: Sequence[Part], least: int = 0, most: int = MOST) -> tuple[Part, ...]:
    """What is compressed by itself: every parameter; neighbours together, until they have `least` numbers.

    Those of more than `most` are cut between rows: smaller ones stay in the cache, and new memory for them is cheap.

    >>> net = Part("a", Size((6, 2)), 0), Part("b", Size((3,)), 12), Part("c", Size((2,)), 16)
    >>> [(part.name, part.start, *part.shape) for part in buckets(net, most=8)]
    [('a', 0, 4, 2), ('a', 8, 2, 2), ('b', 12, 3), ('c', 16, 2)]
    >>> [(part.name, part.start, *part.shape) for part in buckets(net, least=5)]
    [('a', 0, 6, 2), ('b to c', 12, 5)]
    """
    found: list[Part] = []
    together: list[Part] = []
    for part in parts:
        together.append(part)
        if sum(each.shape.numel() for each in together) < least and part is not parts[-1]:
            continue
        found += _in_rows(part, most) if len(together) == 1 else _as_one(together, most)
        together = []
    return tuple(found)


def _as_one(parts: Sequence[Part], most: int) -> list[Part]:
    """Their bucket; several, where they have more than `most` numbers."""
    filled: list[list[Part]] = [[]]
    room = most
    for member in (rows for part in parts for rows in _in_rows(part, most)):
        if member.shape.numel() > room and filled[-1]:
            filled, room = [*filled, []], most
        filled[-1].append(member)
        room -= member.shape.numel()
    return [_bucket(members) for members in filled]


def _bucket(members: Sequence[Part]) -> Part:
    first, count = members[0], sum(member.shape.numel() for member in members)
    if len(members) == 1:
        return first
    bucket = ParameterBucket(f"{first.name} to {members[-1].name}", Size((count,)), first.start)
    bucket.members = tuple(members)
    return bucket


def _in_rows(part: Part, most: int) -> list[Part]:
    if part.shape.numel() <= most:
        return [part]
    rows, *rest = part.shape
    each = Size(rest).numel()
    step = max(1, most // each)
    return [
        Part(part.name, Size((min(step, rows - row), *rest)), part.start + row * each) for row in range(0, rows, step)
    ]


def part_view(x: Tensor, part: Part) -> Tensor:
    """That parameter's numbers, in x's memory; of a bucket a copy, for `write_back`."""
    if isinstance(part, ParameterBucket):
        return torch.cat([part_view(x, member) for member in part.members])
    return x[part.start : part.start + part.shape.numel()]


def write_back(x: Tensor, part: Part, own: Tensor) -> None:
    """Lets x have what was written to `own`, which `part_view` gave."""
    if isinstance(part, ParameterBucket):
        pieces = torch.split(own, [member.shape.numel() for member in part.members])
        for member, piece in zip(part.members, pieces, strict=True):
            part_view(x, member).copy_(piece)


def _end_to_end(payloads: Sequence[Payload]) -> Payload:
    """The first tensors of all in one, the second ones in another, and so on."""
    return tuple(torch.cat([each.flatten() for each in tensors]) for tensors in zip(*payloads, strict=True))


def check_finite(x: Tensor, parts: Sequence[Part]) -> None:
    """Raises `UserError` for a vector with numbers that are not, naming their parameter."""
    for part in parts:
        if isinstance(part, ParameterBucket):
            check_finite(x, part.members)
        wrong = int((~part_view(x, part).isfinite()).sum())
        if wrong:
            raise UserError(
                f"{wrong} of {part.shape.numel()} numbers of {part.name}'s gradient are not finite, and cannot be "
                "compressed: the training has diverged; give a lower --learning-rate or a longer warm-up"
            )
