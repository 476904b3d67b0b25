"""A user's sampler as the order of each epoch, the same on all ranks.

One rank draws the orders and sends them to the others, and a checkpoint keeps the current epoch's order. Beyond
`SHARED_INDICES`, every rank draws for itself under the same seeds, so the sampler must then be repeatable.
"""

import base64
import copy
import math
import zlib
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor

from pipeline.core.stateless_rng import draw
from pipeline.errors import UserError
from pipeline.loading.seeding import generator_lock, seeded_for_loading

SHARED_INDICES = 1 << 21  # most indices sent, over all epochs; the coordinator keeps them for pipelines that join later
_MESSAGE_CHARACTERS = 1 << 19  # half of what the coordinator accepts
_CHANCE = 0.01  # two ranks' disjoint draws count as shards if their probability is below this
_SEED_STREAM = 2  # seed streams 0 and 1 belong to the two splits
UNSHARDED = "the pipelines divide the samples among themselves, so pass a sampler over the whole data set"


class SamplerOrder:
    """The `EpochOrder` of a sampler over `samples` samples.

    Its entries are keys: the k-th repeat of index i in an epoch is i + k * samples, and so gets other random numbers.

    Args:
        multiple: an epoch is cut to a multiple of this, as by `drop_last`.
        first_epoch: the epoch of the sampler's first iteration. Skipped epochs are drawn too, in case it has state.

    Attributes:
        untrimmed_size: the number of indices that the sampler yields.
        size: the length of an epoch.
    """

    def __init__(
        self, sampler: Any, samples: int, *, seed: int, multiple: int | None = None, first_epoch: int = 0
    ) -> None:
        self._sampler = sampler
        self._samples = samples
        self._seed = seed
        self._next = first_epoch
        self._name = type(sampler).__name__
        self._fixed: dict[int, Tensor] = {}  # orders that are shared between the ranks, or restored
        self._drawn: dict[int, Tensor] = {}  # the latest few orders drawn here, by epoch
        self._length = len(sampler) if hasattr(sampler, "__len__") else None
        self._length = len(self._draw(first_epoch)) if self._length is None else self._length
        self._multiple = multiple or 1
        self.drops_last = multiple is not None
        self.untrimmed_size = self._length
        self.size = self.samples_after(0)

    def samples_after(self, done: int) -> int:
        """Return how many samples an epoch trains after its first `done`, which need not be whole batches."""
        return max(0, self.untrimmed_size - done) // self._multiple * self._multiple

    def __call__(self, size: int, *, epoch: int, seed: int) -> Tensor:
        return self._fixed[epoch] if epoch in self._fixed else self._draw(epoch)

    def _draw(self, epoch: int) -> Tensor:
        with generator_lock():
            if epoch not in self._drawn:
                for drawn_epoch in range(min(self._next, epoch), epoch + 1):
                    self._drawn = dict(list(self._drawn.items())[-3:])
                    self._drawn[drawn_epoch] = self._iterate(drawn_epoch)
                    self._next = max(self._next, drawn_epoch + 1)
            return self._drawn[epoch]

    def _iterate(self, epoch: int) -> Tensor:
        with seeded_for_loading(draw(self._seed, _SEED_STREAM, epoch)):
            getattr(self._sampler, "set_epoch", lambda epoch: None)(epoch)
            drawn = list(self._sampler)
        try:
            indices = np.array([index.__index__() for index in drawn], dtype=np.int64)
        except AttributeError, TypeError:
            raise UserError(
                f"{self._name} yields {drawn[0]!r:.40}; expected indices; if it is a batch sampler, "
                "pass it to a DataLoader as batch_sampler="
            ) from None
        if self._length not in (None, len(indices)):
            raise UserError(
                f"{self._name} yields {len(indices)} indices in epoch {epoch + 1}, not {self._length}; "
                "every epoch must have the same length"
            )
        if len(outside := indices[(indices < 0) | (indices >= self._samples)]):
            raise UserError(
                f"{self._name} yields index {outside[0]}; the data set's indices are 0 to {self._samples - 1}"
            )
        by_index = indices.argsort(kind="stable")
        indices[by_index] += (
            np.arange(len(indices)) - indices[by_index].searchsorted(indices[by_index])
        ) * self._samples
        return torch.from_numpy(indices)

    # --- between the ranks, and in checkpoints

    def stored(self, epoch: int) -> str | None:
        """Return an epoch's order as text, unless it is too long to keep."""
        return _encoded([self(self.size, epoch=epoch, seed=0)]) if self.size <= SHARED_INDICES else None

    def restore(self, epoch: int, text: str | None) -> None:
        """Continue an epoch in its `stored` order."""
        if text is not None and len(order := _decoded(text)) == self._length:
            self._fixed[epoch] = order

    def share(self, epochs: range, *, draws: bool, from_drawer: Callable[[Any], Any]) -> bool:
        """Give all ranks the orders of the rank that `draws`; return False if that rank was lost meanwhile.

        Args:
            from_drawer: a collective that returns the drawing rank's string, or raises its `UserError`.
        """
        shared = epochs[: SHARED_INDICES // max(1, self.size)]
        parts: list[Any] = [None]
        if draws:
            try:
                text = _encoded([self(self.size, epoch=epoch, seed=0) for epoch in shared])
            except UserError as error:
                from_drawer(error)
                raise
            parts = [text[n : n + _MESSAGE_CHARACTERS] for n in range(0, len(text), _MESSAGE_CHARACTERS)]
        count = from_drawer(str(len(parts)) if draws else None)
        received = [from_drawer(parts[n] if draws else None) for n in range(int(count or 0))]
        if count is None or None in received:
            return False
        orders = _decoded("".join(received))
        self._fixed = dict(zip(shared, orders.view(len(shared), -1) if shared else (), strict=True))
        return True

    def problem(self, epochs: range, *, ranks: int, reference: Callable[[Any], Any]) -> str | None:
        """Return why this rank cannot use the sampler, after `share`; `reference` returns one rank's value on all."""
        if unshared := [epoch for epoch in epochs[-1:] if epoch not in self._fixed]:
            first = next(epoch for epoch in epochs if epoch not in self._fixed)
            digest = zlib.crc32(self._draw(first).numpy().data)
            if reference(digest) != digest:
                return (
                    f"{self._name} draws a different order on each rank, and {(unshared[0] + 1) * self.size:,} indices "
                    "are too many to broadcast; seed its generator identically on all ranks, and do not shard by rank"
                )
        elif epochs and 2 * self.size <= self._samples + 1 and (self.size + 1) * ranks > self._samples:
            mine = self._draw(epochs[0])
            theirs = self._fixed[epochs[0]]
            are_disjoint = max(mine.max(), theirs.max()) < self._samples and not torch.isin(mine, theirs).any()
            by_chance = math.prod(max(0.0, 1 - self.size / (self._samples - n)) for n in range(self.size))
            if are_disjoint and by_chance < _CHANCE:
                return f"{self._name} yields different samples on each rank, so it shards the data by rank; {UNSHARDED}"
        return None


def preview(sampler: Any, data: Any) -> list[int] | None:
    """Return an order that a sampler over `data` can draw; None if it cannot be copied, since it may have state."""
    shared = {}
    while data is not None and id(data) not in shared:  # also the data set below a Subset
        shared[id(data)] = data
        data = getattr(data, "dataset", None)
    try:
        twin = copy.deepcopy(sampler, shared)
    except Exception:  # the error depends on what the sampler holds
        return None
    with seeded_for_loading(0):
        return [int(index) for index in twin]


def _encoded(orders: list[Tensor]) -> str:
    data = b"".join(order.numpy().astype("<i8").tobytes() for order in orders)
    return base64.b64encode(zlib.compress(data, 1)).decode()


def _decoded(text: str) -> Tensor:
    return torch.from_numpy(np.frombuffer(zlib.decompress(base64.b64decode(text)), dtype="<i8").astype(np.int64))
