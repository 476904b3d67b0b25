"""Deep Gradient Compression: replicas send the largest entries of their accumulated momentum, and keep the rest.

Lin, Han, Mao, Wang, Dally, "Deep Gradient Compression: Reducing the Communication Bandwidth for Distributed Training",
ICLR 2018, section 3, with u_i and v_i on each of N replicas:

    g_i <- g_i min(1, N^-1/2 c / |g_i|)                         if a norm c is given: local gradient clipping
    u_i <- m u_i + g_i ;  v_i <- v_i + u_i                      Nesterov: v_i <- v_i + m u_i + g_i
    d <- mean(C(v_i)) ;  u_i, v_i <- 0 at the entries that C sent
    x <- x - lr d

The optimiser's own momentum, b <- m b + g, must not be applied on top. So the optimiser is given d - m b, which makes
b = d; with Nesterov momentum it is given (d - m^2 b) / (1 + m), which makes its step d. Weight decay stays in the
optimiser, and passes through its momentum. If a member is lost during a step, d = 0 and v_i is sent later.

The warm-up's sparsities are 75 %, 93.75 %, 98.4 % and 99.6 %, as far as they are below the final sparsity. The paper
spends one epoch on each sparsity.

Unlike ChocoSGD's DGC, this module applies weight decay outside the compression, and masks momentum as the paper does.

Where it runs: `replicas/synchroniser_reducer.py` drives `combine`. Every replica gathers all payloads, and combines
them here.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import override

import torch
from torch import Tensor

from pipeline.core.peers import Group
from pipeline.core.stateless_rng import draw
from pipeline.errors import GroupBroken, UserError
from pipeline.sync.comm_ops import CommGenerator, ReplicaContext, all_gather, locate
from pipeline.sync.compression import make_compressor
from pipeline.sync.compression.per_parameter import PerParameterCodec, buckets
from pipeline.sync.compression.sparsification import RandomK, TopK
from pipeline.sync.config import SyncConfig
from pipeline.sync.protocol import GradientSynchroniser, Part

STREAM = "largest momenta"
MOMENTUM = "dgc_momentum"  # u
COLLECTED = "dgc_collected"  # v
LAST = "dgc_last"  # b
WARM_UP = (1 / 4, 1 / 16, 1 / 64, 1 / 256)  # densities


class Dgc(GradientSynchroniser):
    """Returns the gradient that makes SGD with this `momentum` step along d.

    Args:
        chosen: the sparsifier; it must send the selected entries unscaled.
        seed: seeds a random sparsifier.
        warm_up: updates until the final density is reached.
        at_first: the densities during the warm-up.
        clip: the norm c, for this stage's gradient; None disables clipping.
        masks: whether u_i is zeroed together with v_i (momentum factor masking).
    """

    def __init__(
        self,
        chosen: TopK | RandomK,
        *,
        momentum: float,
        nesterov: bool = False,
        seed: int = 0,
        warm_up: int = 0,
        at_first: Sequence[float] = WARM_UP,
        clip: float | None = None,
        masks: bool = True,
    ) -> None:
        self._sparsifier = chosen
        self._momentum = momentum
        self._nesterov = nesterov
        self._seed = seed
        self._warm_up = warm_up
        self._warm_up_densities = at_first
        self._clip = clip
        self._masks = masks
        self._density = chosen.part  # the codec's density
        self._parts: Sequence[Part] = ()
        self._codec: PerParameterCodec | None = None
        self._vectors: Mapping[str, Tensor] = {}  # u, v and b, (weights,) each; a missing vector is 0

    @property
    @override
    def state_keys(self) -> frozenset[str]:
        return frozenset({MOMENTUM, COLLECTED, LAST})

    @property
    @override
    def per_replica_keys(self) -> frozenset[str]:
        return frozenset({MOMENTUM, COLLECTED})

    @property
    @override
    def residual_keys(self) -> frozenset[str]:
        return self.per_replica_keys

    @override
    def begin(self, x: Tensor, parts: Sequence[Part] = (), context: ReplicaContext | None = None) -> None:
        self._parts = parts
        self._codec = None
        self._vectors = {}

    @override
    def combine(self, gradient: Tensor, step: int, group: Group | None) -> CommGenerator[Tensor]:
        assert group is not None, "the coordinator forms the group"
        g = gradient.to(torch.promote_types(gradient.dtype, torch.float32))
        if self._clip is not None:
            g = clipped(g, self._clip / len(group.members) ** 0.5)
        u, v, b = (self._vectors.get(name, torch.zeros_like(g)) for name in (MOMENTUM, COLLECTED, LAST))
        m = self._momentum
        u = m * u + g
        v = v + (m * u + g if self._nesterov else u)
        if len(group.members) == 1:  # no compression: this is SGD with momentum
            d = v
            v = torch.zeros_like(v)
        else:
            try:
                d, sent = yield from self._mean(v, step, group)
                u = u.masked_fill(sent, 0.0) if self._masks else u
                v = v.masked_fill(sent, 0.0)
            except GroupBroken:
                d = torch.zeros_like(v)
        for_optimizer = (d - m * m * b) / (1 + m) if self._nesterov else d - m * b
        self._vectors = {MOMENTUM: u, COLLECTED: v, LAST: m * b + for_optimizer if self._nesterov else d}
        return for_optimizer.to(gradient.dtype)

    def _mean(self, v: Tensor, step: int, group: Group) -> CommGenerator[tuple[Tensor, Tensor]]:
        """Return the members' mean of C(v), summed in member order, and a mask of the entries this replica sent."""
        mine = (yield from locate()).pipeline
        part = density_after(step - 1, self._sparsifier.part, warm_up=self._warm_up, at_first=self._warm_up_densities)
        if self._codec is None or part != self._density:
            self._codec = self._make_codec(v, part, draw(self._seed, group.members.index(mine), step))
            self._density = part
        codec = self._codec
        payload = codec.encode(v)
        total = torch.zeros_like(v)
        for received in (yield from all_gather(group, payload, STREAM, mine=mine)):
            codec.add(received, total)
        return total.div_(len(group.members)), codec.decode(payload, v) != 0

    def _make_codec(self, v: Tensor, part: float, seed: int) -> PerParameterCodec:
        parts = self._parts or (Part("x", v.shape, 0),)
        return PerParameterCodec(replace(self._sparsifier, part=part), v, buckets(parts), seed=seed, named=parts)

    @override
    def state(self) -> dict[str, Tensor]:
        return dict(self._vectors)

    @override
    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        self._vectors = {name: tensors[name].clone() for name in self.state_keys if name in tensors}


def density_after(updates: int, wanted: float, *, warm_up: int, at_first: Sequence[float] = WARM_UP) -> float:
    """Return the fraction of entries that is sent after this many updates.

    >>> [density_after(updates, 0.01, warm_up=6) for updates in (0, 1, 2, 4, 5, 6)]
    [0.25, 0.25, 0.0625, 0.015625, 0.015625, 0.01]
    """
    larger = [part for part in at_first if part > wanted]
    return larger[updates * len(larger) // warm_up] if larger and updates < warm_up else wanted


def clipped(g: Tensor, max_norm: float) -> Tensor:
    """Return g, or a scaled copy if its L2 norm exceeds `max_norm`."""
    norm = float(g.norm())
    return g * (max_norm / norm) if norm > max_norm else g


def dgc(settings: SyncConfig) -> Dgc:
    sparsifier = make_compressor(settings.compressor or "top-k", settings)
    if not (isinstance(sparsifier, TopK | RandomK) and sparsifier.biased):
        raise UserError(
            f"--compressor {settings.compressor} is not supported with --sync dgc, which needs a sparsifier that sends "
            "entries unscaled; use top-k:FRACTION or random-k:FRACTION"
        )
    layer_wise = settings.optimizer == "lbsgd" and settings.warmup_strategy == "lars"
    if settings.optimizer not in ("sgd", "lbsgd") or layer_wise:
        rule = "--warmup-strategy lars" if layer_wise else f"--optimizer {settings.optimizer}"
        raise UserError(
            f"{rule} is not supported with --sync dgc, which compresses SGD's momentum; "
            "use --optimizer sgd, or --sync ef_sgd"
        )
    if settings.clip_grad_norm:
        raise UserError(
            "--clip-grad-norm cannot be used with --sync dgc: it would change momentum that has already been sent; "
            "use --clip-local-norm"
        )
    return Dgc(
        sparsifier,
        momentum=settings.momentum,
        nesterov=settings.nesterov,
        seed=settings.seed,
        warm_up=settings.compress_warmup,
        at_first=settings.compress_warmup_parts or WARM_UP,
        clip=settings.clip_local_norm,
        masks=not settings.unmasked_momentum,
    )
