"""SGP, stochastic gradient push: push-sum gossip, which needs only a column-stochastic mixing matrix.

Assran, Loizou, Ballas, Rabbat, "Stochastic Gradient Push for Distributed Deep Learning", ICML 2019, algorithm 1:

    x_i <- sum_j a_ij (x_j - lr d_j(z_j)) ;  w_i <- sum_j a_ij w_j ;  z_i <- x_i / w_i          initially w = 1

The columns of A sum to 1, so the sums of x and of w are preserved, whatever the row sums:

    0 > 1 > 2 > 0, and 0 > 2      x_2 gets a larger share of the sum than x_1, and w_2 the same share of n,
                                  so every z converges to the mean

Replicas train and store the de-biased z. If the rows sum to 1 too, as in all registered topologies, w stays 1 and this
is D-PSGD. A restart sets x = z.

OSGP (algorithm 2) overlaps the push with the next tau updates, and adds those updates to what it receives:

    tau = 2    U1 U2 U3 U4 U5 U6      x_i <- sum_j a_ij x_j - lr (d_i of U3 + d_i of U4), which is pushed next
                  '-----'-----'

The paper applies messages on arrival. Here all replicas apply them after the same update, so runs are reproducible.
The sequence of peers is one step ahead of the sequence in the authors' `GossipDataParallel`.

Where it runs: `Mixer` (`replicas/mixers.py`) drives this file's arithmetic, through the `mix` of `base.py`.
"""

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, override

import torch
from torch import Tensor

from pipeline.core.peers import Group
from pipeline.core.topologies.matrices import Trait
from pipeline.core.topologies.topology import Topology
from pipeline.sync.comm_ops import CommGenerator, ReplicaContext
from pipeline.sync.config import GossipConfig
from pipeline.sync.decentralized.base import Gossip, Neighbours, topology_of
from pipeline.sync.protocol import Part
from pipeline.sync.timing import Timing

PUSHED = "pushed_weights"  # z


class Sgp(Gossip):
    """Pushes x and the push-sum weight w to its out-neighbours.

    Args:
        overlap: tau, the number of updates that overlap with a push; 0 blocks.
    """

    needs: ClassVar[frozenset[Trait]] = frozenset()
    paper: ClassVar[str] = "SGP"
    state_keys: frozenset[str] = frozenset({PUSHED})

    def __init__(self, topology: Topology, *, overlap: int = 0) -> None:
        super().__init__(topology)
        self.timing: Timing = "alongside" if overlap else "blocking"
        self.every = max(1, overlap)
        self._weights: int | None = None  # how many leading pushed elements are weights
        self._restart()

    def _restart(self) -> None:
        self._w = 1.0
        self._z: Tensor | None = None  # z after the last round, (weights,); None: w is 1 and x is z

    @override
    def begin(self, x: Tensor, parts: Sequence[Part] = (), context: ReplicaContext | None = None) -> None:
        super().begin(x, parts, context)
        self._weights = self._count
        self._count = None  # the rest of x is pushed and de-biased too

    @override
    def notes(self) -> Mapping[str, float]:
        return {"push_weight": self._w}

    @override
    def gossip(self, x: Tensor, near: Neighbours, learning_rate: float) -> CommGenerator[Tensor]:
        if near.first:
            self._restart()
        pushed = self._pushed(x)
        theirs = yield from near.exchange((pushed, torch.tensor(self._w, dtype=torch.float64)))
        w = near.own * self._w + sum(a * float(theirs[peer][1]) for peer, a in near.takes.items())
        z = near.weighted(pushed, lambda peer: theirs[peer][0]).div_(w)
        if self._whole:
            self._w = w
            self._z = None if w == 1 else z[: self._weights].clone()
        return z

    def _pushed(self, z: Tensor) -> Tensor:
        """Return x: w times the last round's z, plus the unscaled updates since.

        The entries after the weights are simply scaled by w, so that second moments stay non-negative.
        """
        if self._z is None:
            return z
        x = z * self._w
        x[: self._weights].add_(z[: self._weights] - self._z, alpha=1 - self._w)
        return x

    @override
    def final_average(self, x: Tensor, group: Group) -> CommGenerator[Tensor]:
        """Return sum_i x_i / sum_i w_i."""
        means = yield from super().final_average(torch.cat([self._pushed(x), x.new_tensor([self._w])]), group)
        return means[:-1] / means[-1]

    @override
    def known(self) -> Mapping[str, Tensor]:
        return {} if self._z is None else {PUSHED: self._z}

    @override
    def know(self, known: Mapping[str, Tensor]) -> None:
        self._z = known[PUSHED]

    @override
    def numbers(self) -> Mapping[str, Any]:
        return {"push_weight": self._w}

    @override
    def load_values(self, values: Mapping[str, Any]) -> None:
        super().load_values(values)
        if self._resumed:
            self._w = values["push_weight"]
        else:
            self._restart()


def sgp(settings: GossipConfig) -> Sgp:
    return Sgp(topology_of(settings))


def osgp(settings: GossipConfig) -> Sgp:
    return Sgp(topology_of(settings), overlap=settings.overlap_steps or 1)
