"""Public copies: what neighbours know of a vector that a replica tells them in small pieces.

    q_i = C(x_i - y_i) ;  y_i <- y_i + q_i ;  s_i <- s_i + sum_j w_ij q_j    y: known to all who hear x_i; papers say x^

So s_i = sum_j w_ij y_j, and two vectors do for any number of neighbours. Where all begin afresh q_i is x_i, in full.
Once in a thousand steps y_i itself is told, since a sum of so many rounded numbers drifts away from what it stands for.
(Not x_i: what compression has left out is spread evenly by then, and replicas that forget it come apart again.)
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from pipeline.core.peers import Peer
from pipeline.core.topologies.topology import Topology
from pipeline.errors import UserError
from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression import make_compressor
from pipeline.sync.compression.per_parameter import PerParameterCodec
from pipeline.sync.compression.protocol import Compressor
from pipeline.sync.config import SyncConfig
from pipeline.sync.decentralized.base import Gossip, Neighbours
from pipeline.sync.protocol import Part

FULL_EVERY = 1000  # steps
OWN, HEARD = "public_copy", "heard_copies"  # y_i and s_i in checkpoints


class NeighbourEstimates:
    """The copies of one vector, (n,), on one replica; `tell` before every exchange, `hear` after it.

    Attributes:
        own: y_i. heard: s_i.
    """

    own: Tensor
    heard: Tensor

    def __init__(self, compressor: Compressor, parts: Sequence[Part] = ()) -> None:
        self._compressor, self._parts = compressor, parts
        self._coder: PerParameterCodec | None = None
        self._sent: Tensor  # q_i of this step

    def known(self, of: str = "") -> dict[str, Tensor]:
        """As `Gossip.known`, if these copies are of that."""
        return {OWN + of: self.own, HEARD + of: self.heard}

    @classmethod
    def as_known(
        cls, known: Mapping[str, Tensor], compressor: Compressor, parts: Sequence[Part], of: str = ""
    ) -> NeighbourEstimates:
        """Those that `known` gave."""
        copies = cls(compressor, parts)
        copies.own, copies.heard = known[OWN + of], known[HEARD + of]
        return copies

    def tell(self, x: Tensor, near: Neighbours) -> Payload:
        """What all who hear this replica must get now: from here on they count on it."""
        if near.first:
            self.own = self._sent = x.clone()
            return (x,)
        coder = self._coder = self._coder or PerParameterCodec(self._compressor, x, self._parts, seed=near.seed)
        payload = coder.encode(x - self.own)
        self._sent = coder.decode(payload, x)
        self.own = self.own + self._sent
        if near.age % FULL_EVERY == 0:
            self._sent = self.own
            return (self.own,)
        return payload

    def hear(self, theirs: Mapping[Peer, Payload], near: Neighbours) -> None:
        """Takes in what the neighbours have told in this step."""
        sent, coder = self._sent, self._coder
        del self._sent  # a whole vector, which nobody needs again
        if near.age % FULL_EVERY == 0:
            self.heard = near.weighted(sent, lambda peer: theirs[peer][0])
            return
        assert coder is not None, "it has told something itself"
        self.heard = near.weighted(sent, lambda peer: coder.decode(theirs[peer], sent)).add_(self.heard)


class EstimatingGossip(Gossip):
    """The part of those whose neighbours know copies of their weights."""

    remembers: frozenset[str] = frozenset({OWN, HEARD})

    def __init__(self, topology: Topology, compressor: Compressor) -> None:
        super().__init__(topology)
        self._compressor = compressor
        self._copies = NeighbourEstimates(compressor)

    def known(self) -> Mapping[str, Tensor]:
        return self._copies.known()

    def know(self, known: Mapping[str, Tensor]) -> None:
        self._copies = NeighbourEstimates.as_known(known, self._compressor, self._parts)


def default_stepsize(compressor: Compressor) -> float:
    """A consensus step size that suits a compressor: w / (2 - w), where w is the part of a vector that it keeps.

    That is 1 without compression, 0.46 for the sign, and 0.05 for one number in a hundred: near the best for rings of 4
    to 16 replicas, and far from where they diverge.
    """
    kept = contraction_factor(compressor)
    return float(f"{kept / (2 - kept) or 0.01:.2g}")


def contraction_factor(compressor: Compressor) -> float:
    """w in |C(x) - x|^2 = (1 - w) |x|^2, measured on a matrix of normal numbers.

    0 where C(x) is no nearer to x than 0 is.
    """
    matrix = torch.randn(64, 64, generator=torch.Generator().manual_seed(0))
    x = matrix.flatten()
    payload, _ = compressor.encode(x, compressor.init(matrix))
    lost = float((compressor.decode(payload, x) - x).square().sum() / x.square().sum())
    return max(0.0, 1 - lost)


def contractive_compressor(settings: SyncConfig) -> Compressor:
    """The one that was chosen, or the sign.

    Raises:
        UserError: copies would run away from the weights: |x - y|^2 grows by C's error, whatever the step size.
    """
    name = settings.compressor or "sign"
    compressor = make_compressor(name, settings)
    if not contraction_factor(compressor):
        raise UserError(
            f"--compressor {name}: what neighbours know of a replica would run away from it, since C(x) is no nearer "
            "to x than 0 is; give one that only leaves out, such as sign, top-k:0.01 or qsgd-biased:4"
        )
    return compressor


def fixed_stepsize(settings: SyncConfig) -> float | None:
    """The one that was given, for algorithms for which none can be tried; None: none was given."""
    given = settings.consensus_stepsize
    if isinstance(given, str):
        raise UserError(f"--consensus-stepsize {given}: that is tried for --sync parallel_choco; give a number")
    return given
