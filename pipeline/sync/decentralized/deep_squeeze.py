"""DeepSqueeze: gossip on compressed weights, with error feedback.

Tang, Lian, Qiu, Yuan, Zhang, Zhang, Liu, "DeepSqueeze: Decentralization Meets Error-Compensated Compression", 2019,
with a residual e_i per replica and no neighbour estimates:

    x_i <- x_i - lr d_i ;  v_i <- x_i + e_i ;  e_i <- v_i - C(v_i) ;  x_i <- x_i + gamma (sum_j w_ij C(v_j) - C(v_i))

With no compression and gamma 1 this is D-PSGD. As in `ef_sgd`, unbiased compressors need no residual.

Where it runs: `Mixer` (`replicas/mixers.py`) drives this file's arithmetic, through the `mix` of `base.py`.
"""

from collections.abc import Mapping
from math import sqrt
from typing import ClassVar, override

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

MAX_PERTURBATION = 1 / 64  # the fraction of the weights' norm by which residuals may move the weights


class DeepSqueeze(Gossip):
    """Sends this replica's compressed weights to its neighbours.

    Args:
        stepsize: gamma; None derives it from the compressor.
    """

    needs: ClassVar[frozenset[Trait]] = frozenset({"balanced", "symmetric", "static"})
    paper: ClassVar[str] = "DeepSqueeze"

    def __init__(self, topology: Topology, compressor: Compressor, *, stepsize: float | None = None) -> None:
        super().__init__(topology)
        self._compressor = compressor
        self._stepsize = cautious_stepsize(compressor) if stepsize is None else stepsize
        self._codec: ErrorFeedbackCodec | None = None
        self._error: Tensor | None = None  # e_i, until the codec exists
        self.state_keys = frozenset({ERROR}) if is_biased(compressor) else frozenset()

    @override
    def describe(self, stages: int, pipelines: int) -> str:
        text = super().describe(stages, pipelines)
        return f"{text}, consensus step size {self._stepsize:g}" if text else ""

    @override
    def known(self) -> Mapping[str, Tensor]:
        error = self._error if self._codec is None else self._codec.error()
        return {} if error is None else {ERROR: error}

    @override
    def know(self, known: Mapping[str, Tensor]) -> None:
        self._codec = None
        self._error = known.get(ERROR)

    @override
    def gossip(self, x: Tensor, near: Neighbours, learning_rate: float) -> CommGenerator[Tensor]:
        if near.first:
            self.know({})
        if self._codec is None:
            self._codec = ErrorFeedbackCodec(self._compressor, x, self._parts, error=self._error, seed=near.seed)
        codec = self._codec
        payload = codec.encode(x)
        theirs = yield from near.exchange(payload)
        decoded = codec.decode(payload, x)
        mixed = near.weighted(decoded, lambda peer: codec.decode(theirs[peer], x))
        return x + self._stepsize * (mixed - decoded)


def cautious_stepsize(compressor: Compressor) -> float:
    """Return a consensus step size at which residuals move the weights by 1/64 of their norm: 0.01 for the sign.

    The weights themselves are compressed, not small differences, so |e| <= r / (1 - r) |x| throughout training, with r
    = |C(x) - x| / |x|. CHOCO-SGD's step sizes would add too much noise.
    """
    choco = default_stepsize(compressor)  # (1 - r^2) / (1 + r^2)
    r = sqrt((1 - choco) / (1 + choco))
    return min(1.0, float(f"{MAX_PERTURBATION * (1 - r) / r:.2g}")) if r else 1.0


def deep_squeeze(settings: SyncConfig) -> DeepSqueeze:
    compressor = make_compressor(settings.compressor or "sign", settings)
    return DeepSqueeze(topology_of(settings), compressor, stepsize=fixed_stepsize(settings))
