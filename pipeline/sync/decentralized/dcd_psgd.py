"""DCD-PSGD: weights change only by the compressed differences that are sent, so neighbours know them exactly.

Tang, Gan, Zhang, Zhang, Liu, "Communication Compression for Decentralized Training", NeurIPS 2018, algorithm 1:

    z_i <- sum_j w_ij x_j - lr d_i - x_i          x_i <- x_i + C(z_i), here and in the neighbours' copies

Without compression this is D-PSGD with the mixing first: x_i <- sum_j w_ij x_j - lr d_i.

Unlike ChocoSGD, this module sends the first message uncompressed.

Where it runs: `Mixer` (`replicas/mixers.py`) drives this file's arithmetic, through the `mix` of `base.py`.
"""

from typing import ClassVar, override

from torch import Tensor

from pipeline.core.topologies.matrices import Trait
from pipeline.sync.comm_ops import CommGenerator
from pipeline.sync.compression import make_compressor
from pipeline.sync.config import SyncConfig
from pipeline.sync.decentralized.base import Neighbours, topology_of
from pipeline.sync.decentralized.neighbor_estimates import EstimatingGossip, NeighbourEstimates


class DcdPsgd(EstimatingGossip):
    """Moves the weights by the compressed sum of the gossip step and the gradient step."""

    needs: ClassVar[frozenset[Trait]] = frozenset({"balanced", "symmetric", "static"})
    paper: ClassVar[str] = "DCD-PSGD"

    @override
    def gossip(self, x: Tensor, near: Neighbours, learning_rate: float) -> CommGenerator[Tensor]:
        if near.first:
            self._copies = NeighbourEstimates(self._compressor, self._parts)
        elif self._whole:  # the estimate equals the weights before the update
            x = x + (self._copies.heard - self._copies.own)
        theirs = yield from near.exchange(self._copies.advance(x, near))
        self._copies.receive(theirs, near)
        return self._copies.own.clone()


def dcd_psgd(settings: SyncConfig) -> DcdPsgd:
    compressor = make_compressor(settings.compressor or "sign", settings)
    return DcdPsgd(topology_of(settings), compressor)
