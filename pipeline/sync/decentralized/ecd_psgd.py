"""ECD-PSGD: replicas send compressed extrapolations of their weights, from which neighbours estimate the weights.

Tang, Gan, Zhang, Zhang, Liu, "Communication Compression for Decentralized Training", NeurIPS 2018, algorithm 2, with y
for the estimate x~, and a = t / 2 in step t:

    x_i(t + 1) <- sum_j w_ij y_j - lr d_i
    z_i <- (1 - a) x_i(t) + a x_i(t + 1) ;  y_i <- (1 - 1 / a) y_i + 1 / a C(z_i)

Compression errors decay only if they do not grow with z: bf16 and finer compressors work, coarser ones diverge. x_i is
sent uncompressed (a = 1) after a restart, and every 1000 steps to clear accumulated rounding errors.
ChocoSGD's code compresses those messages too. Here t is one less, and `top-k` changes all coordinates of the estimate.

Where it runs: `Mixer` (`replicas/mixers.py`) drives this file's arithmetic, through the `mix` of `base.py`.
"""

from collections.abc import Mapping
from typing import ClassVar, override

import torch
from torch import Tensor

from pipeline.core.topologies.matrices import Trait
from pipeline.core.topologies.topology import Topology
from pipeline.sync.comm_ops import CommGenerator
from pipeline.sync.compression import make_compressor
from pipeline.sync.compression.cast import Uncompressed
from pipeline.sync.compression.per_parameter import PerParameterCodec
from pipeline.sync.compression.protocol import Compressor
from pipeline.sync.config import SyncConfig
from pipeline.sync.decentralized.base import Gossip, Neighbours, topology_of
from pipeline.sync.decentralized.neighbor_estimates import FULL_EVERY, HEARD

BEFORE = "weights_before"


class EcdPsgd(Gossip):
    """Sends this replica's weights, extrapolated along the last step, to its neighbours."""

    needs: ClassVar[frozenset[Trait]] = frozenset({"balanced", "symmetric", "static"})
    paper: ClassVar[str] = "ECD-PSGD"
    state_keys: frozenset[str] = frozenset({BEFORE, HEARD})

    def __init__(self, topology: Topology, compressor: Compressor) -> None:
        super().__init__(topology)
        self._compressor = compressor
        self._codec: PerParameterCodec | None = None
        self._before: Tensor  # x_i(t), (weights,)
        self._heard: Tensor  # sum_j w_ij y_j

    @override
    def known(self) -> Mapping[str, Tensor]:
        return {BEFORE: self._before, HEARD: self._heard}

    @override
    def know(self, known: Mapping[str, Tensor]) -> None:
        self._codec = None
        self._before = known[BEFORE]
        self._heard = known[HEARD]

    @override
    def gossip(self, x: Tensor, near: Neighbours, learning_rate: float) -> CommGenerator[Tensor]:
        if near.first:
            x = x.clone()
            self._codec = None
            self._before = x
            self._heard = x
        elif self._whole:
            x = x + (self._heard - self._before)
        self._codec = self._codec or PerParameterCodec(self._compressor, x, self._parts, seed=near.seed)
        uncompressed = near.age % FULL_EVERY == 0
        codec, a = (PerParameterCodec(Uncompressed(), x), 1.0) if uncompressed else (self._codec, near.age / 2)
        payload = codec.encode(torch.lerp(self._before, x, a))
        self._before = x
        theirs = yield from near.exchange(payload)
        received = near.weighted(codec.decode(payload, x), lambda peer: codec.decode(theirs[peer], x))
        self._heard = torch.lerp(self._heard, received, 1 / a)
        return x.clone()


def ecd_psgd(settings: SyncConfig) -> EcdPsgd:
    compressor = make_compressor(settings.compressor or "bf16", settings)
    return EcdPsgd(topology_of(settings), compressor)
