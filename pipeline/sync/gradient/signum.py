"""Signum with majority vote: replicas send one sign bit per weight, and all step in the majority's direction.

Bernstein, Wang, Azizzadenesheli, Anandkumar, "signSGD: Compressed Optimisation for Non-Convex Problems", ICML 2018;
Bernstein, Zhao, Azizzadenesheli, Anandkumar, "signSGD with Majority Vote is Communication Efficient and Fault
Tolerant", ICLR 2019, algorithm 1, with a momentum m_i per replica:

    m_i <- beta m_i + (1 - beta) g_i ;  x <- x - lr sign(sum_i sign(m_i))          a tie leaves a weight unchanged

ChocoSGD's sign_sgd uses the mean of the votes by default: x <- x - lr mean_i(sign(m_i)).

One bit cannot encode 0, so where m is 0 a replica alternates its vote, and weights without a gradient barely move. If a
member is lost during a vote, a replica uses its own sign; all replicas then heal (`pipeline.replicas.healing`).

Where it runs: `replicas/synchroniser_reducer.py` drives `combine`. Every replica gathers all payloads, and combines
them here.
"""

from collections.abc import Callable, Mapping, Sequence
from math import isfinite
from operator import ge, gt
from typing import override

import torch
from torch import Tensor

from pipeline.core.config.optimizer import OptimizerConfig
from pipeline.core.peers import Group
from pipeline.errors import GroupBroken
from pipeline.sync.comm_ops import CommGenerator, ReplicaContext, all_gather, locate
from pipeline.sync.compression.ops.bit_packing import flags, pack, unpack
from pipeline.sync.compression.ops.chunking import pieces
from pipeline.sync.compression.per_parameter import check_finite
from pipeline.sync.protocol import GradientSynchroniser, Part

Tally = Callable[[Sequence[Tensor], Tensor], Tensor]
MOMENTUM = "vote_momentum"
STREAM = "votes"


class Signum(GradientSynchroniser):
    """All-gathers the sign bits, and tallies them on every replica.

    Args:
        momentum: beta.
        afterwards: the optimiser's own momentum, which is applied to the result of the vote; only reported.
        count: tallies the votes; `majority` by default.
    """

    one_vote_each: bool = True  # votes are not weighted by the number of samples

    def __init__(self, *, momentum: float = 0.9, afterwards: float = 0.0, count: Tally | None = None) -> None:
        self._beta = momentum
        self._optimizer_momentum = afterwards
        self._count = count or majority
        self._parts: Sequence[Part] = ()
        self._m: Tensor | None = None  # (weights,); None: 0

    @property
    @override
    def state_keys(self) -> frozenset[str]:
        return frozenset({MOMENTUM})

    @property
    @override
    def per_replica_keys(self) -> frozenset[str]:
        return self.state_keys

    @override
    def describe(self, stages: int, pipelines: int) -> str:
        text = f"sign votes use momentum {self._beta:g}, and each update moves every weight by the learning rate"
        if self._optimizer_momentum:
            momentum = self._optimizer_momentum
            text += f", or {1 / (1 - momentum):.3g} times as far with --momentum {momentum:g}; pass --momentum 0"
        return text

    @override
    def begin(self, x: Tensor, parts: Sequence[Part] = (), context: ReplicaContext | None = None) -> None:
        self._parts = parts
        self._m = None

    @override
    def combine(self, gradient: Tensor, step: int, group: Group | None) -> CommGenerator[Tensor]:
        assert group is not None, "the coordinator forms the group"
        m = self._next_momentum(gradient)
        self._m = m
        if len(group.members) == 1:
            return m.sign()
        mine = (yield from locate()).pipeline
        vote = votes(m, undecided=(step + group.members.index(mine)) % 2 == 0)
        try:
            payloads = yield from all_gather(group, (vote,), STREAM, mine=mine)
        except GroupBroken:
            return m.sign()
        return self._count([votes for (votes,) in payloads], gradient)

    def _next_momentum(self, gradient: Tensor) -> Tensor:
        """Return m after this gradient."""
        if not isfinite(gradient.sum()):
            check_finite(gradient, self._parts or (Part("x", gradient.shape, 0),))
        before = torch.zeros_like(gradient) if self._m is None else self._m.to(gradient)
        return before.lerp_(gradient, 1 - self._beta)

    @override
    def state(self) -> dict[str, Tensor]:
        return {} if self._m is None else {MOMENTUM: self._m}

    @override
    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        m = tensors.get(MOMENTUM)
        self._m = None if m is None else m.clone()


def votes(m: Tensor, *, undecided: bool) -> Tensor:
    """Pack one bit per element, (ceil(n / 8),) uint8: whether it is positive, or `undecided` where it is 0."""
    compare = ge if undecided else gt
    return pack((flags(compare, piece, 0.0) for piece in pieces(m)), 1, m)


def majority(votes: Sequence[Tensor], like: Tensor) -> Tensor:
    """Return the majority vote per element, (n,) like `like`: 1, -1, or 0 for a tie.

    >>> ayes = [torch.tensor([bits], dtype=torch.uint8) for bits in (0b011, 0b001)]
    >>> majority(ayes, torch.zeros(3)).tolist()
    [1.0, 0.0, -1.0]
    """
    return _balance(votes, like).sign_()


def mean(votes: Sequence[Tensor], like: Tensor) -> Tensor:
    """Return the mean vote per element, from -1 to 1, (n,) like `like`."""
    return _balance(votes, like).div_(len(votes))


def _balance(votes: Sequence[Tensor], like: Tensor) -> Tensor:
    """Return the positive votes minus the negative ones, per element."""
    total = torch.zeros_like(like)
    for vote in votes:
        for piece, ayes in zip(pieces(total), unpack(vote, 1, total), strict=True):
            piece.add_(ayes)
    return total.mul_(2).sub_(len(votes))


def signum(settings: OptimizerConfig) -> Signum:
    return Signum(afterwards=_optimizer_momentum(settings))


def sign_sgd(settings: OptimizerConfig) -> Signum:
    return Signum(afterwards=_optimizer_momentum(settings), count=mean)


def _optimizer_momentum(settings: OptimizerConfig) -> float:
    return settings.momentum if settings.optimizer == "sgd" else 0.0
