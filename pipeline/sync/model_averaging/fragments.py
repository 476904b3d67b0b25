"""The fragments of Streaming DiLoCo: which weights belong to each fragment, and after which updates it is sent.

    trained weights   | embedding             | layer 0 | layer 1 | head |
    fragments, F = 4  |     0     |     1     |    2    |       3        |      equal sizes, whatever the blocks
    sections          |             0                   |       1        |      each subdivided by the fragments' cuts

A cut falls between two parameters, or between two rows of a parameter that is larger than a fragment.

Fragments are cut by weights, not by blocks, since a pipeline of one stage has one block. Every section attends every
round, so groups form as under plain local SGD.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import ceil
from typing import NamedTuple

from torch import Size

from pipeline.sync.protocol import Part


@dataclass(frozen=True, kw_only=True)
class FragmentSchedule:
    """Each of `fragments` is sent every `local_steps` updates, and its result is applied `overlap` updates later."""

    local_steps: int
    fragments: int = 1
    overlap: int = 0

    def due(self, step: int) -> int | None:
        """Return the fragment that is sent after update `step`, from 1: fragment q after (q + 1) H // F, modulo H.

        >>> [FragmentSchedule(local_steps=7, fragments=3).due(step) for step in range(1, 10)]
        [None, 0, None, 1, None, None, 2, None, 0]
        """
        phase = (step - 1) % self.local_steps + 1
        number = ceil(phase * self.fragments / self.local_steps)
        return number - 1 if number * self.local_steps // self.fragments == phase else None


class WeightOrder(NamedTuple):
    """All trained weights of a model, concatenated: where each parameter starts, under each of its names."""

    starts: Mapping[str, int]
    total: int

    @classmethod
    def of(cls, parameters: Iterable[tuple[str, object, int]]) -> WeightOrder:
        """Order (name, identity, elements); the names of a tied parameter have one identity.

        >>> WeightOrder.of([("embedding", 1, 6), ("bias", 2, 2), ("head", 1, 6)])
        WeightOrder(starts={'embedding': 0, 'bias': 6, 'head': 0}, total=8)
        """
        starts = {}
        seen = dict[object, int]()
        total = 0
        for name, identity, size in parameters:
            if identity not in seen:
                seen[identity] = total
                total = total + size
            starts[name] = seen[identity]
        return cls(starts, total)


def split_into_fragments(parts: Sequence[Part], order: WeightOrder, count: int) -> list[list[Part]]:
    """Return each fragment's share of these parameters. A parameter or row belongs to the fragment of its middle.

    >>> parts = Part("a", Size((6, 2)), 0), Part("b", Size((3,)), 16)
    >>> found = split_into_fragments(parts, WeightOrder({"a": 0, "b": 12}, 15), 3)
    >>> [[(part.name, part.start, *part.shape) for part in each] for each in found]
    [[('a', 0, 2, 2)], [('a', 4, 3, 2)], [('a', 10, 1, 2), ('b', 16, 3)]]
    """
    fragments: list[list[Part]] = [[] for _ in range(count)]
    for part in (part for part in parts if part.shape.numel()):
        start = order.starts.get(part.name, 0)
        size = part.shape.numel()
        rows = part.shape[0] if part.shape and size * count > order.total else 1
        width = size // rows
        # The first row whose middle, start + (row + 1/2) width, is at or after total q / count.
        numerators = (2 * order.total * q - (2 * start + width) * count for q in range(1, count))
        firsts = (ceil(numerator / (2 * width * count)) for numerator in numerators)
        edges = (0, *(min(max(first, 0), rows) for first in firsts), rows)
        for fragment, (first, stop) in zip(fragments, pairwise(edges), strict=True):
            if stop > first:
                shape = part.shape if stop - first == rows else Size((stop - first, *part.shape[1:]))
                fragment.append(Part(part.name, shape, part.start + first * width))
    return fragments
