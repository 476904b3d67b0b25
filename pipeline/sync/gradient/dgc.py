"""Deep Gradient Compression: replicas send the largest numbers of their momenta, and collect the rest.

Lin, Han, Mao, Wang, Dally, "Deep Gradient Compression: Reducing the Communication Bandwidth for Distributed Training",
ICLR 2018, section 3, with u_i and v_i of each of N replicas:

    g_i <- g_i min(1, N^-1/2 c / |g_i|)                         if a norm c is given: local gradient clipping
    u_i <- m u_i + g_i ;  v_i <- v_i + u_i                      Nesterov's: v_i <- v_i + m u_i + g_i
    d <- mean(C(v_i)) ;  u_i, v_i <- 0 where C(v_i) took something
    x <- x - lr d

Here the optimiser has a momentum too, b <- m b + g, and that must not act twice. So it is given d - m b, which makes b
d; where it goes by m b + g, as Nesterov, it is given (d - m^2 b) / (1 + m), and goes by d. Weight decay is the
optimiser's, and has its momentum. Whoever misses a step, because a member was lost, has nothing for its optimiser, and
sends what it has later.

In the warm-up C leaves out 75 %, then 93.75 %, 98.4 % and 99.6 %, as long as that is less than in the end. The paper
takes an epoch for each.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from pipeline.core.peers import Group
from pipeline.core.stateless_rng import draw
from pipeline.errors import GroupBroken, UserError
from pipeline.sync.all_gather import all_gather
from pipeline.sync.comm_ops import CommGenerator, ReplicaContext, locate
from pipeline.sync.compression import make_compressor
from pipeline.sync.compression.per_parameter import PerParameterCodec, buckets
from pipeline.sync.compression.sparsification import RandomK, TopK
from pipeline.sync.config import SyncConfig
from pipeline.sync.protocol import GradientSynchroniser, Part

STREAM = "largest momenta"
MOMENTUM, COLLECTED, LAST = "dgc_momentum", "dgc_collected", "dgc_last"  # u, v, b
WARM_UP = (1 / 4, 1 / 16, 1 / 64, 1 / 256)  # parts that are sent


class Dgc(GradientSynchroniser):
    """Gives the optimiser, which is SGD with this `momentum`, what makes it go along d.

    chosen: sends a few numbers as they are, which are those that it takes. seed: of what it draws.
    warm_up: updates before it is so few. at_first: the parts that are sent until then.
    clip: c, of the gradient of this stage; None: any. masks: whether u_i becomes 0 where v_i does.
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
        self._chosen, self._momentum, self._nesterov, self._seed = chosen, momentum, nesterov, seed
        self._warm_up, self._at_first, self._clip, self._masks = warm_up, at_first, clip, masks
        self._part = chosen.part  # that the coder sends
        self._parts: Sequence[Part] = ()
        self._coder: PerParameterCodec | None = None
        self._vectors: Mapping[str, Tensor] = {}  # (weights,) each; what is absent is 0

    @property
    def remembers(self) -> frozenset[str]:
        return frozenset({MOMENTUM, COLLECTED, LAST})

    @property
    def differs(self) -> frozenset[str]:
        return frozenset({MOMENTUM, COLLECTED})

    def begin(self, x: Tensor, parts: Sequence[Part] = (), standing: ReplicaContext | None = None) -> None:
        self._parts, self._coder, self._vectors = parts, None, {}

    def combine(self, gradient: Tensor, step: int, group: Group | None) -> CommGenerator[Tensor]:
        assert group is not None, "the coordinator forms the group"
        g = gradient.to(torch.promote_types(gradient.dtype, torch.float32))
        if self._clip is not None:
            g = clipped(g, self._clip / len(group.members) ** 0.5)
        u, v, b = (self._vectors.get(name, torch.zeros_like(g)) for name in (MOMENTUM, COLLECTED, LAST))
        m = self._momentum
        u = m * u + g
        v = v + (m * u + g if self._nesterov else u)
        if len(group.members) == 1:  # nobody needs it small, and this is SGD with momentum
            d, v = v, torch.zeros_like(v)
        else:
            try:
                d, taken = yield from self._mean(v, step, group)
                u, v = u.masked_fill(taken, 0.0) if self._masks else u, v.masked_fill(taken, 0.0)
            except GroupBroken:
                d = torch.zeros_like(v)
        given = (d - m * m * b) / (1 + m) if self._nesterov else d - m * b
        self._vectors = {MOMENTUM: u, COLLECTED: v, LAST: m * b + given if self._nesterov else d}
        return given.to(gradient.dtype)

    def _mean(self, v: Tensor, step: int, group: Group) -> CommGenerator[tuple[Tensor, Tensor]]:
        """The mean of the members' C(v), added up in the same order by all, and where this one's took something."""
        mine = (yield from locate()).pipeline
        part = density_after(step - 1, self._chosen.part, warm_up=self._warm_up, at_first=self._at_first)
        if self._coder is None or part != self._part:
            self._coder, self._part = self._begun(v, part, draw(self._seed, group.members.index(mine), step)), part
        coder = self._coder
        payload = coder.encode(v)
        total = torch.zeros_like(v)
        for given in (yield from all_gather(group, payload, STREAM, mine=mine)):
            coder.add(given, total)
        return total.div_(len(group.members)), coder.decode(payload, v) != 0

    def _begun(self, v: Tensor, part: float, seed: int) -> PerParameterCodec:
        parts = self._parts or (Part("x", v.shape, 0),)
        return PerParameterCodec(replace(self._chosen, part=part), v, buckets(parts), seed=seed, named=parts)

    def state(self) -> dict[str, Tensor]:
        return dict(self._vectors)

    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        self._vectors = {name: tensors[name].clone() for name in self.remembers if name in tensors}


def density_after(updates: int, wanted: float, *, warm_up: int, at_first: Sequence[float] = WARM_UP) -> float:
    """The part of all numbers that is sent after so many updates.

    >>> [density_after(updates, 0.01, warm_up=6) for updates in (0, 1, 2, 4, 5, 6)]
    [0.25, 0.25, 0.0625, 0.015625, 0.015625, 0.01]
    """
    larger = [part for part in at_first if part > wanted]
    return larger[updates * len(larger) // warm_up] if larger and updates < warm_up else wanted


def clipped(g: Tensor, longest: float) -> Tensor:
    """g, or in its direction what is so long; in new memory if it is shorter than g."""
    length = float(g.norm())
    return g * (longest / length) if length > longest else g


def dgc(settings: SyncConfig) -> Dgc:
    chosen = make_compressor(settings.compressor or "top-k", settings)
    if not (isinstance(chosen, TopK | RandomK) and chosen.biased):
        raise UserError(
            f"--compressor {settings.compressor} with --sync dgc: it sends a few numbers as they are, and collects the "
            "rest; give top-k:PART or random-k:PART"
        )
    layered = settings.optimizer == "lbsgd" and settings.warmup_strategy == "lars"
    if settings.optimizer not in ("sgd", "lbsgd") or layered:
        rule = "--warmup-strategy lars" if layered else f"--optimizer {settings.optimizer}"
        raise UserError(f"{rule} with --sync dgc: it sends the momentum of sgd; give --optimizer sgd, or --sync ef_sgd")
    if settings.clip_grad_norm:
        raise UserError(
            "--clip-grad-norm with --sync dgc: it would change momenta that were sent; give --clip-local-norm"
        )
    return Dgc(
        chosen,
        momentum=settings.momentum,
        nesterov=settings.nesterov,
        seed=settings.seed,
        warm_up=settings.compress_warmup,
        at_first=settings.compress_warmup_parts or WARM_UP,
        clip=settings.clip_local_norm,
        masks=not settings.unmasked_momentum,
    )
