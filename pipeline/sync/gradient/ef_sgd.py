"""Error-feedback SGD: replicas send compressed gradients, and add the compression error to the next gradient.

Karimireddy, Rebjock, Stich, Jaggi, "Error Feedback Fixes SignSGD and other Gradient Compression Schemes", ICML 2019,
algorithm 2, with a residual e_i per replica:

    p_i <- g_i + e_i ;  x <- x - lr mean(C(p_i)) ;  e_i <- p_i - C(p_i)

The paper's residual is lr e_i; the two forms differ only when the learning rate changes. If a member is lost during an
exchange, a replica uses g_i and keeps e_i; all replicas then heal (`pipeline.replicas.healing`). Unbiased compressors
need no residual: x <- x - lr mean(C(g_i)), as in QSGD.

With `--momentum-order after` the optimiser applies weight decay and momentum to that mean, as in PowerSGD's code. With
`before`, as in ChocoSGD's ef_sign_sgd, the optimiser applies neither, and each replica compresses its own SGD step:

    d_i <- g_i + decay x ;  u_i <- m u_i + d_i ;  p_i <- u_i + e_i           Nesterov: p_i <- d_i + m u_i + e_i

`combine` is then given d_i (`pipeline.replicas.momentum.DecayFirstReducer`).

In both orders, `--clip-grad-norm` acts on the mean.

Where it runs: `replicas/synchroniser_reducer.py` drives `combine`. Every replica gathers all payloads, and combines
them here.
"""

from collections.abc import Mapping, Sequence
from typing import override

import torch
from torch import Tensor

from pipeline.core.peers import Group
from pipeline.core.stateless_rng import draw
from pipeline.errors import GroupBroken
from pipeline.sync.comm_ops import CommGenerator, ReplicaContext, all_gather, locate
from pipeline.sync.compression.error_feedback import ErrorFeedbackCodec, is_biased
from pipeline.sync.compression.per_parameter import buckets
from pipeline.sync.compression.protocol import Compressor
from pipeline.sync.protocol import ERROR, GradientSynchroniser, Part

STREAM = "compressed gradients"
MOMENTUM = "local_momentum"  # u_i


class EfSgd(GradientSynchroniser):
    """All-gathers compressed gradients; every replica sums them in the same order.

    Args:
        unit: g / unit is what is compressed, and what the residual refers to.
        seed: seeds a random compressor.
        momentum, nesterov: applied before compression; 0 leaves momentum to the optimiser.
    """

    def __init__(
        self, compressor: Compressor, *, unit: float = 1.0, seed: int = 0, momentum: float = 0.0, nesterov: bool = False
    ) -> None:
        self._compressor = compressor
        self._unit = unit
        self._seed = seed
        self._momentum = momentum
        self._nesterov = nesterov
        self._u: Tensor | None = None  # (weights,); None: 0
        self._parts: Sequence[Part] = ()
        self._codec: ErrorFeedbackCodec | None = None
        self._error: Tensor | None = None  # e_i, (weights,), until the codec exists; None: 0

    @property
    @override
    def state_keys(self) -> frozenset[str]:
        return frozenset({ERROR} if is_biased(self._compressor) else ()) | ({MOMENTUM} if self._momentum else set())

    @property
    @override
    def per_replica_keys(self) -> frozenset[str]:
        return self.state_keys

    @override
    def begin(self, x: Tensor, parts: Sequence[Part] = (), context: ReplicaContext | None = None) -> None:
        self._parts = parts
        self._codec = None
        self._error = None
        self._u = None

    @override
    def combine(self, gradient: Tensor, step: int, group: Group | None) -> CommGenerator[Tensor]:
        assert group is not None, "the coordinator forms the group"
        gradient = self._with_momentum(gradient)
        g = gradient if self._unit == 1 else gradient / self._unit
        if len(group.members) == 1:  # nothing is sent, so nothing is compressed
            residual = self.state().get(ERROR)
            self._codec = self._error = None
            p = g if residual is None else g + residual
            return p if self._unit == 1 else p * self._unit
        mine = (yield from locate()).pipeline
        if self._codec is None:
            self._codec = self._make_codec(g, draw(self._seed, group.members.index(mine), step))
        codec = self._codec
        before = codec.memories
        payload = codec.encode(g)
        try:
            payloads = yield from all_gather(group, payload, STREAM, mine=mine)
        except GroupBroken:
            codec.memories = before
            return gradient
        total = torch.zeros_like(g)
        for received in payloads:
            codec.add(received, total)
        return total.mul_(self._unit).div_(len(group.members))

    def _with_momentum(self, gradient: Tensor) -> Tensor:
        if not self._momentum:
            return gradient
        u = gradient.clone() if self._u is None else gradient.add(self._u, alpha=self._momentum)
        self._u = u
        return gradient.add(u, alpha=self._momentum) if self._nesterov else u.clone()

    def _make_codec(self, g: Tensor, seed: int) -> ErrorFeedbackCodec:
        parts = self._parts or (Part("x", g.shape, 0),)
        return ErrorFeedbackCodec(self._compressor, g, buckets(parts), error=self._error, seed=seed, named=parts)

    @override
    def state(self) -> dict[str, Tensor]:
        error = self._error if self._codec is None else self._codec.error()
        return {name: tensor for name, tensor in ((ERROR, error), (MOMENTUM, self._u)) if tensor is not None}

    @override
    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        error = tensors.get(ERROR)
        u = tensors.get(MOMENTUM)
        self._u = None if u is None else u.clone()
        self._codec = None
        self._error = None if error is None else error.clone()
