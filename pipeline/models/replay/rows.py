"""Find the samples in a batch that is collated already, and select some of them.

A batch can be divided if each tensor has one row per sample, or is in a list with one entry per sample. Scalars go to
every part. Where a list can be read both ways, such as 3 images of 3 channels, nothing is guessed.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

from pipeline.models.nested import Node
from pipeline.models.replay.structure import Described, Known, rebuild

LONGEST_SHAPE = 4  # a list of at most this many numbers may be a shape (height, width), not per-sample data


class Samples(NamedTuple):
    """A number of samples that fits a batch, and whether it is clear which values belong to each sample."""

    size: int
    divisible: bool


class Rows:
    """The samples of a batch."""

    def __init__(self, batch: Any) -> None:
        self._known = Known()
        described = Described(batch, self._known)
        self._tree = described.tree
        self._tensors = described.tensors

    @property
    def lengths(self) -> list[int]:
        """The distinct first dimensions of the tensors, in ascending order."""
        return sorted({len(tensor) for tensor in self._tensors if tensor.dim()})

    def samples(self, count: int | None = None) -> Samples | None:
        """Return the batch's samples, of which there are `count` if that is given; None if no number fits."""
        tree = self._tree
        if count is None and len(self.lengths) <= 1 and self._is_record(tree):
            count = (self.lengths or [1])[0]
        counts = [count] if count is not None else dict.fromkeys([*self.lengths, *self._list_lengths(tree)])
        fitting = [count for count in counts if self._fits(tree, count)]
        if not fitting:
            return None
        return Samples(fitting[0], len(fitting) == 1 and not self._is_ambiguous(tree, fitting[0]))

    def numbers(self, count: int = -1) -> set[float]:
        """Return the numbers and the values of the scalar tensors, except those in lists with `count` entries."""
        return set(self._numbers_in(self._tree, count))

    def _numbers_in(self, node: Node, count: int) -> Iterator[float]:
        if isinstance(node, int | float):
            yield node
        elif _kind(node) == "tensor" and not self._tensors[node[1]].dim():
            yield self._tensors[node[1]].item()
        elif isinstance(node, list) and not self._is_per_sample(node, count):
            for child in node[2:]:
                yield from self._numbers_in(child, count)

    def select(self, count: int, rows: slice | list[int]) -> Any:
        """Return the batch of some of the `count` samples."""
        tensors = list(self._tensors)
        return rebuild(self._selected(self._tree, count, rows, tensors), tensors.__getitem__, self._known)

    def _selected(self, node: Node, count: int, rows: slice | list[int], tensors: list[Any]) -> Node:
        """Return the node restricted to `rows`, and replace its entries of `tensors` by the selected rows."""
        if not isinstance(node, list):
            return node
        if node[0] == "tensor" and tensors[node[1]].dim():
            tensors[node[1]] = tensors[node[1]][rows]
        if self._is_per_sample(node, count):
            return [*node[:2], *(node[2:][rows] if isinstance(rows, slice) else (node[2 + row] for row in rows))]
        return [*node[:2], *(self._selected(child, count, rows, tensors) for child in node[2:])]

    def _is_record(self, node: Node) -> bool:
        """Whether a tensor is a field of the batch itself, as in (input, label), so that its rows are the samples."""
        return _is_list(node) and any(_kind(child) == "tensor" for child in node[2:])

    def _holds_tensors(self, node: Node) -> bool:
        """Whether the node contains a tensor that is not a scalar."""
        if _kind(node) == "tensor":
            return bool(self._tensors[node[1]].dim())
        return isinstance(node, list) and any(map(self._holds_tensors, node[2:]))

    def _list_lengths(self, node: Node) -> Iterator[int]:
        """Yield the lengths of the outermost lists that may hold the tensors of one sample per entry."""
        if _is_list(node) and self._holds_tensors(node) and self._is_per_sample(node, len(node) - 2):
            yield len(node) - 2
        elif isinstance(node, list):
            for child in node[2:]:
                yield from self._list_lengths(child)

    def _fits(self, node: Node, count: int) -> bool:
        if not isinstance(node, list) or self._is_per_sample(node, count):
            return True
        if node[0] == "tensor":
            return self._tensors[node[1]].shape[:1] in ((), (count,))
        return all(self._fits(child, count) for child in node[2:])

    def _is_per_sample(self, node: Node, count: int) -> bool:
        """Whether the node is a list of `count` entries of one kind, rather than fields such as (features, edges)."""
        if not _is_list(node) or len(node) - 2 != count:
            return False
        if node is self._tree and (node[0] == "tuple" or count <= 2):
            return False
        kinds = {_kind(child) for child in node[2:]} - {None}
        tensors = [self._tensors[child[1]] for child in node[2:] if _kind(child) == "tensor"]
        alike = len(kinds) <= 1 and len({(tensor.dtype, tensor.dim()) for tensor in tensors}) <= 1
        return alike or not self._holds_tensors(node)

    def _is_ambiguous(self, node: Node, count: int) -> bool:
        if _kind(node) in (None, "tensor"):
            return False
        children = node[2:]
        if node[0] == "item" and type(children[0]) is int:
            return children[0] == count  # the integer may be the batch size
        if not self._is_per_sample(node, count):
            return any(self._is_ambiguous(child, count) for child in children)
        if not self._holds_tensors(node):
            return count <= LONGEST_SHAPE and all(isinstance(child, int | float) for child in children)
        is_pair = count == 2 and _kind(children[0]) == "tensor"
        return is_pair or all(self._fits(child, count) for child in children)


def _kind(node: Node) -> str | None:
    return node[0] if isinstance(node, list) else None


def _is_list(node: Node) -> bool:
    return _kind(node) in ("list", "tuple", "array")
