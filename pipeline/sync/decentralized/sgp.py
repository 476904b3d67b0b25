"""SGP, stochastic gradient push: gossip over graphs in which nobody has to take as much as it gives.

Assran, Loizou, Ballas, Rabbat, "Stochastic Gradient Push for Distributed Deep Learning", ICML 2019, algorithm 1:

    x_i <- sum_j a_ij (x_j - lr d_j(z_j)) ;  w_i <- sum_j a_ij w_j ;  z_i <- x_i / w_i          at first w = 1

Columns of A sum to 1, so the sums of x and of w are kept, whatever the rows do:

    0 > 1 > 2 > 0, and 0 > 2      x_2 comes to a larger part of the sum than x_1, w_2 to the same part of n, and all
                                  z to the mean

Replicas train and keep z. Where rows sum to 1 as well, as in all graphs of the table, w stays 1, and this is D-PSGD.
Whoever begins afresh does so with x = z.

OSGP, its overlapped form (algorithm 2), pushes beside the next tau updates, and adds what these did to what has come:

    tau = 2    U1 U2 U3 U4 U5 U6      x_i <- sum_j a_ij x_j - lr (d_i of U3 + d_i of U4), and is pushed on
                  '-----'-----'

There it is taken up as soon as it comes; here by all after the same update, so that a run can be repeated.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

import torch
from torch import Tensor

from pipeline.core.peers import Group
from pipeline.core.topologies.matrices import Trait
from pipeline.core.topologies.topology import Topology
from pipeline.sync.comm_ops import CommGenerator, ReplicaContext
from pipeline.sync.config import SyncConfig
from pipeline.sync.decentralized.base import Gossip, Neighbours, topology_of
from pipeline.sync.protocol import Part
from pipeline.sync.timing import Timing

PUSHED = "pushed_weights"  # z


class Sgp(Gossip):
    """Pushes x and w to those who hear it.

    Args:
        overlap: tau, the updates that are made meanwhile; 0: they wait.
    """

    needs: ClassVar[frozenset[Trait]] = frozenset()
    paper: ClassVar[str] = "SGP"
    remembers: frozenset[str] = frozenset({PUSHED})

    def __init__(self, topology: Topology, *, overlap: int = 0) -> None:
        super().__init__(topology)
        self.timing: Timing = "alongside" if overlap else "blocking"
        self.every = max(1, overlap)
        self._weights: int | None = None  # among the numbers that are pushed
        self._start_afresh()

    def _start_afresh(self) -> None:
        self._w = 1.0
        self._z: Tensor | None = None  # (weights,), as the last gossip made them; None: w is 1, and x is z

    def begin(self, x: Tensor, parts: Sequence[Part] = (), standing: ReplicaContext | None = None) -> None:
        super().begin(x, parts, standing)
        self._weights, self._count = self._count, None  # what goes with the weights is pushed too, and divided by w

    def notes(self) -> Mapping[str, float]:
        return {"push_weight": self._w}

    def gossip(self, x: Tensor, near: Neighbours, learning_rate: float) -> CommGenerator[Tensor]:
        if near.first:
            self._start_afresh()
        pushed = self._pushed(x)
        theirs = yield from near.tell((pushed, torch.tensor(self._w, dtype=torch.float64)))
        w = near.own * self._w + sum(a * float(theirs[peer][1]) for peer, a in near.takes.items())
        z = near.weighted(pushed, lambda peer: theirs[peer][0]).div_(w)
        if self._whole:
            self._w, self._z = w, None if w == 1 else z[: self._weights].clone()
        return z

    def _pushed(self, z: Tensor) -> Tensor:
        """x: w times what the last gossip made, and in full what updates have added since.

        What goes with the weights counts w times as it is: so a mean of squares stays one.
        """
        if self._z is None:
            return z
        x = z * self._w
        x[: self._weights].add_(z[: self._weights] - self._z, alpha=1 - self._w)
        return x

    def settle(self, x: Tensor, group: Group) -> CommGenerator[Tensor]:
        """sum_i x_i / sum_i w_i."""
        means = yield from super().settle(torch.cat([self._pushed(x), x.new_tensor([self._w])]), group)
        return means[:-1] / means[-1]

    def known(self) -> Mapping[str, Tensor]:
        return {} if self._z is None else {PUSHED: self._z}

    def know(self, known: Mapping[str, Tensor]) -> None:
        self._z = known[PUSHED]

    def numbers(self) -> Mapping[str, Any]:
        return {"push_weight": self._w}

    def load_values(self, values: Mapping[str, Any]) -> None:
        super().load_values(values)
        if self._resumed:
            self._w = values["push_weight"]
        else:
            self._start_afresh()


def sgp(settings: SyncConfig) -> Sgp:
    return Sgp(topology_of(settings))


def osgp(settings: SyncConfig) -> Sgp:
    return Sgp(topology_of(settings), overlap=settings.overlap_steps)
