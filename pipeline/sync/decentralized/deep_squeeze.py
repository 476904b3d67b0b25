"""DeepSqueeze: gossip with compressed weights, in which what the compression left out is added to the next ones.

Tang, Lian, Qiu, Yuan, Zhang, Zhang, Liu, "DeepSqueeze: Decentralization Meets Error-Compensated Compression", 2019,
with an error e_i per replica, and no copies of anybody:

    x_i <- x_i - lr d_i ;  v_i <- x_i + e_i ;  e_i <- v_i - C(v_i) ;  x_i <- x_i + gamma (sum_j w_ij C(v_j) - C(v_i))

With no compression and gamma 1 this is D-PSGD. Compressors that are right on average have no error, as in `ef_sgd`.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import sqrt
from typing import ClassVar

from torch import Tensor

from pipeline.core.topologies.matrices import Trait
from pipeline.core.topologies.topology import Topology
from pipeline.sync.comm_ops import CommGenerator
from pipeline.sync.compression import make_compressor
from pipeline.sync.compression.error_feedback import ErrorFeedbackCodec, is_biased
from pipeline.sync.compression.protocol import Compressor
from pipeline.sync.config import SyncConfig
from pipeline.sync.decentralized.base import Gossip, Neighbours, topology_of
from pipeline.sync.decentralized.neighbor_estimates import default_stepsize, fixed_stepsize
from pipeline.sync.protocol import ERROR

SWAY = 1 / 64  # of their size, by which errors may move weights


class DeepSqueeze(Gossip):
    """Tells its weights, as well as that can be done in a few bits.

    Args:
        stepsize: gamma; None: what suits the compressor.
    """

    needs: ClassVar[frozenset[Trait]] = frozenset({"balanced", "symmetric", "static"})
    paper: ClassVar[str] = "DeepSqueeze"

    def __init__(self, topology: Topology, compressor: Compressor, *, stepsize: float | None = None) -> None:
        super().__init__(topology)
        self._compressor = compressor
        self._stepsize = cautious_stepsize(compressor) if stepsize is None else stepsize
        self._coder: ErrorFeedbackCodec | None = None
        self._error: Tensor | None = None  # e_i, before there is a coder
        self.remembers = frozenset({ERROR}) if is_biased(compressor) else frozenset()

    def says(self, stages: int, pipelines: int) -> str:
        said = super().says(stages, pipelines)
        return f"{said}, consensus step size {self._stepsize:g}" if said else ""

    def known(self) -> Mapping[str, Tensor]:
        error = self._error if self._coder is None else self._coder.error()
        return {} if error is None else {ERROR: error}

    def know(self, known: Mapping[str, Tensor]) -> None:
        self._coder, self._error = None, known.get(ERROR)

    def gossip(self, x: Tensor, near: Neighbours, learning_rate: float) -> CommGenerator[Tensor]:
        if near.first:
            self.know({})
        coder = self._coder = self._coder or ErrorFeedbackCodec(
            self._compressor, x, self._parts, error=self._error, seed=near.seed
        )
        payload = coder.encode(x)
        theirs = yield from near.tell(payload)
        own = coder.decode(payload, x)
        mixed = near.weighted(own, lambda peer: coder.decode(theirs[peer], x))
        return x + self._stepsize * (mixed - own)


def cautious_stepsize(compressor: Compressor) -> float:
    """A consensus step size with which errors move weights by a 64th of their size: 0.01 for the sign.

    It is the weights that are compressed here, and not small differences, so |e| <= r / (1 - r) |x| wherever training
    is, with r = |C(x) - x| / |x|: the steps of CHOCO-SGD would shake them.
    """
    usual = default_stepsize(compressor)  # (1 - r^2) / (1 + r^2)
    r = sqrt((1 - usual) / (1 + usual))
    return min(1.0, float(f"{SWAY * (1 - r) / r:.2g}")) if r else 1.0


def deep_squeeze(settings: SyncConfig) -> DeepSqueeze:
    compressor = make_compressor(settings.compressor or "sign", settings)
    return DeepSqueeze(topology_of(settings), compressor, stepsize=fixed_stepsize(settings))
