"""Every pipeline has samples of its own, and most often other classes than the others.

    fixed            any samples, drawn once
    sorted           00000111 | 11222223 | ...      all samples by class, cut into equal shares
    dirichlet:0.1    how much a share has of each class is drawn from Dirichlet(0.1, 0.1, ...): the smaller, the fewer
                     classes (Hsu, Qi, Brown, "Measuring the Effects of Non-Identical Data Distribution for Federated
                     Visual Classification", 2019)

The order of an epoch brings everybody its own: batch k of share p stands where `plan.TrainSampler` looks for it.

    shares a, b, c with a batch of 2    a a b b c c  a a b b c c ...       each shuffled anew in every epoch
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from pipeline.core.stateless_rng import draw
from pipeline.errors import UserError

HOW = ("random", "fixed", "sorted", "dirichlet")
FEWEST = 1e-9  # of the weight of a class that a share does not want, and gets when nothing else is left


def parse_data_partition(given: str) -> tuple[str, float]:
    """How data are divided, and Dirichlet's alpha.

    >>> parse_data_partition("sorted"), parse_data_partition("dirichlet:0.1")
    (('sorted', 1.0), ('dirichlet', 0.1))

    Raises:
        UserError: neither of them.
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
    """The samples of each of `count` shares, equally many; at most count - 1 are in none. labels: (size,) classes."""
    name, alpha = parse_data_partition(how)
    size = len(labels) // count
    if name == "fixed":
        order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(draw(seed)))
        return list(order[: size * count].view(count, size))
    if name == "sorted":
        return list(torch.argsort(labels, stable=True)[: size * count].view(count, size))
    _, kinds, sizes = np.unique(labels.numpy(), return_inverse=True, return_counts=True)
    chance = np.random.default_rng(draw(seed))
    free, found = np.ones(len(labels), dtype=bool), []
    for _ in range(count):
        wanted = (chance.dirichlet([alpha] * len(sizes)) + FEWEST) / sizes
        arrival = np.where(free, chance.exponential(size=len(labels)) / wanted[kinds], np.inf)  # who is wanted is early
        chosen = np.argsort(arrival, kind="stable")[:size]
        free[chosen] = False
        found.append(torch.from_numpy(chosen))
    return found


class InterleavedOrder:
    """The order of any epoch: as many batches of everybody as all have, a batch of each share after the other."""

    def __init__(self, shares: Sequence[Tensor], *, batch_size: int) -> None:
        self._shares, self._batch_size = shares, batch_size
        self._last: dict[int, Tensor] = {}  # epoch -> order, of two epochs, for data are read ahead

    def __call__(self, size: int, *, epoch: int, seed: int) -> Tensor:
        """(size,) int64, where `size` is `whole_batches` of all; do not write to it."""
        order = self._last.get(epoch)
        if order is None:
            order = self._made(size // len(self._shares), epoch, seed)
            self._last = {**dict([*self._last.items()][-1:]), epoch: order}
        return order

    def _made(self, each: int, epoch: int, seed: int) -> Tensor:
        rows = []
        for number, share in enumerate(self._shares):
            chance = torch.Generator().manual_seed(draw(seed, epoch, number))
            rows.append(share[torch.randperm(len(share), generator=chance)[:each]])
        return torch.stack(rows).view(len(rows), -1, self._batch_size).transpose(0, 1).reshape(-1)


def whole_batches(size: int, *, together: int) -> int:
    """Samples of an epoch in which everybody makes equally many whole batches, `together` in each round.

    >>> whole_batches(50, together=16)
    48
    """
    return size // together * together or size
