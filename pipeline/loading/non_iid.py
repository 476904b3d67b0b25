"""Non-IID data partitions: every pipeline keeps its own shard of the samples (`--partition-data`).

    fixed            a random shard, drawn once
    sorted           00000111 | 11222223 | ...      samples sorted by class, then split evenly
    dirichlet:0.1    each shard's class proportions are drawn from Dirichlet(0.1, 0.1, ...); a smaller alpha gives
                     fewer classes (Hsu, Qi, Brown, "Measuring the Effects of Non-Identical Data Distribution for
                     Federated Visual Classification", 2019)

The epoch order interleaves the shards, so that `TrainSampler` gives each pipeline batches of its own shard:

    shards a, b, c with a batch of 2    a a b b c c  a a b b c c ...       each shard is reshuffled in every epoch
"""

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from pipeline.core.stateless_rng import draw
from pipeline.errors import UserError

HOW = ("random", "fixed", "sorted", "dirichlet")
FEWEST = 1e-9  # the smallest class weight, so that a shard can be filled when its classes run out


def parse_data_partition(given: str) -> tuple[str, float]:
    """Return the method and Dirichlet's alpha of a `--partition-data` value.

    >>> parse_data_partition("sorted"), parse_data_partition("dirichlet:0.1")
    (('sorted', 1.0), ('dirichlet', 0.1))

    Raises:
        UserError: an unknown method or an invalid alpha.
    """
    name, colon, text = given.partition(":")
    try:
        alpha = float(text) if colon else 1.0
    except ValueError:
        alpha = 0.0
    if name not in HOW or not 0 < alpha < float("inf") or (colon and name != "dirichlet"):
        raise UserError(
            f"--partition-data {given}: expected random, fixed, sorted or dirichlet:ALPHA, as in dirichlet:0.1"
        )
    return name, alpha


def shares(labels: Tensor, count: int, *, how: str, seed: int) -> list[Tensor]:
    """Split sample indices into `count` equal shards by their `labels`, (size,); at most count - 1 are left out."""
    name, alpha = parse_data_partition(how)
    size = len(labels) // count
    if name == "fixed":
        order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(draw(seed)))
        return list(order[: size * count].view(count, size))
    if name == "sorted":
        return list(torch.argsort(labels, stable=True)[: size * count].view(count, size))
    _, kinds, sizes = np.unique(labels.numpy(), return_inverse=True, return_counts=True)
    rng = np.random.default_rng(draw(seed))
    free = np.ones(len(labels), dtype=bool)
    worker_shares = []
    for _ in range(count):
        weights = (rng.dirichlet([alpha] * len(sizes)) + FEWEST) / sizes
        # exponential race: weighted sampling
        arrival = np.where(free, rng.exponential(size=len(labels)) / weights[kinds], np.inf)
        chosen = np.argsort(arrival, kind="stable")[:size]
        free[chosen] = False
        worker_shares.append(torch.from_numpy(chosen))
    return worker_shares


class InterleavedOrder:
    """An epoch order that takes one batch from each shard in turn."""

    def __init__(self, shares: Sequence[Tensor], *, batch_size: int) -> None:
        self._shares = shares
        self._batch_size = batch_size
        self._last: dict[int, Tensor] = {}  # epoch -> order, for two epochs, because the loader prefetches

    def __call__(self, size: int, *, epoch: int, seed: int) -> Tensor:
        """Return the order, (size,) int64, for a `size` from `whole_batches`. It is cached: do not modify it."""
        order = self._last.get(epoch)
        if order is None:
            order = self._build(size // len(self._shares), epoch, seed)
            self._last = {**dict([*self._last.items()][-1:]), epoch: order}
        return order

    def _build(self, each: int, epoch: int, seed: int) -> Tensor:
        rows = []
        for number, share in enumerate(self._shares):
            rng = torch.Generator().manual_seed(draw(seed, epoch, number))
            rows.append(share[torch.randperm(len(share), generator=rng)[:each]])
        return torch.stack(rows).view(len(rows), -1, self._batch_size).transpose(0, 1).reshape(-1)


def whole_batches(size: int, *, together: int) -> int:
    """Round `size` down to a multiple of the global batch `together`, unless it is smaller than one global batch.

    >>> whole_batches(50, together=16)
    48
    """
    return size // together * together or size
