"""Signum by majority vote: replicas send one bit per weight, up or down, and all go where most of them want to go.

Bernstein, Wang, Azizzadenesheli, Anandkumar, "signSGD: Compressed Optimisation for Non-Convex Problems", ICML 2018;
Bernstein, Zhao, Azizzadenesheli, Anandkumar, "signSGD with Majority Vote is Communication Efficient and Fault
Tolerant", ICLR 2019, algorithm 1, with a momentum m_i per replica:

    m_i <- beta m_i + (1 - beta) g_i ;  x <- x - lr sign(sum_i sign(m_i))          a tie leaves a weight where it is

ChocoSGD's sign_sgd goes by the mean of the votes unless it is told to take the majority: x <- x - lr mean_i(sign(m_i)).

A bit has no third value: a replica for which m is 0 votes up and down by turns, so that weights without a gradient stay
about where they are. Whoever misses a vote, because a member was lost, goes by its own; the weights agree again at the
next stop.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from math import isfinite
from operator import ge, gt

import torch
from torch import Tensor

from pipeline.core.peers import Group
from pipeline.errors import GroupBroken
from pipeline.sync.all_gather import all_gather
from pipeline.sync.comm_ops import CommGenerator, ReplicaContext, locate
from pipeline.sync.compression.ops.bit_packing import flags, pack, unpack
from pipeline.sync.compression.ops.chunking import pieces
from pipeline.sync.compression.per_parameter import check_finite
from pipeline.sync.config import SyncConfig
from pipeline.sync.protocol import GradientSynchroniser, Part

Count = Callable[[Sequence[Tensor], Tensor], Tensor]
MOMENTUM = "vote_momentum"
STREAM = "votes"


class Signum(GradientSynchroniser):
    """Every replica tells all others its votes, and counts theirs.

    Args:
        momentum: beta. afterwards: the momentum of the optimiser, which knows only what was voted.
        count: what the votes come to.
    """

    one_vote_each: bool = True  # whatever its batch holds: gradients are not weighted by their samples

    def __init__(self, *, momentum: float = 0.9, afterwards: float = 0.0, count: Count | None = None) -> None:
        self._beta, self._afterwards, self._count = momentum, afterwards, count or majority
        self._parts: Sequence[Part] = ()
        self._m: Tensor | None = None  # (weights,); None: 0

    @property
    def remembers(self) -> frozenset[str]:
        return frozenset({MOMENTUM})

    @property
    def differs(self) -> frozenset[str]:
        return self.remembers

    def says(self, stages: int, pipelines: int) -> str:
        said = f"votes with a momentum of {self._beta:g}, and every weight moves by the learning rate"
        if self._afterwards:
            said += f", {1 / (1 - self._afterwards):.3g} times as far with --momentum {self._afterwards:g}: give 0"
        return said

    def begin(self, x: Tensor, parts: Sequence[Part] = (), standing: ReplicaContext | None = None) -> None:
        self._parts, self._m = parts, None

    def combine(self, gradient: Tensor, step: int, group: Group | None) -> CommGenerator[Tensor]:
        assert group is not None, "the coordinator forms the group"
        m = self._m = self._followed(gradient)
        if len(group.members) == 1:
            return m.sign()
        mine = (yield from locate()).pipeline
        vote = votes(m, undecided=(step + group.members.index(mine)) % 2 == 0)
        try:
            said = yield from all_gather(group, (vote,), STREAM, mine=mine)
        except GroupBroken:
            return m.sign()
        return self._count([each for (each,) in said], gradient)

    def _followed(self, gradient: Tensor) -> Tensor:
        """m after this gradient."""
        if not isfinite(gradient.sum()):
            check_finite(gradient, self._parts or (Part("x", gradient.shape, 0),))
        before = torch.zeros_like(gradient) if self._m is None else self._m.to(gradient)
        return before.lerp_(gradient, 1 - self._beta)

    def state(self) -> dict[str, Tensor]:
        return {} if self._m is None else {MOMENTUM: self._m}

    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        m = tensors.get(MOMENTUM)
        self._m = None if m is None else m.clone()


def votes(m: Tensor, *, undecided: bool) -> Tensor:
    """One bit for every number: whether it is above 0, and `undecided` for 0 itself; (ceil(n / 8),) uint8."""
    compare = ge if undecided else gt
    return pack((flags(compare, piece, 0.0) for piece in pieces(m)), 1, m)


def majority(votes: Sequence[Tensor], like: Tensor) -> Tensor:
    """What most of the votes say of every number: 1, -1, or 0 if there are as many of each; (n,), as `like`.

    >>> ayes = [torch.tensor([bits], dtype=torch.uint8) for bits in (0b011, 0b001)]
    >>> majority(ayes, torch.zeros(3)).tolist()
    [1.0, 0.0, -1.0]
    """
    return _balance(votes, like).sign_()


def mean(votes: Sequence[Tensor], like: Tensor) -> Tensor:
    """What they say on average, from -1 to 1; (n,), as `like`."""
    return _balance(votes, like).div_(len(votes))


def _balance(votes: Sequence[Tensor], like: Tensor) -> Tensor:
    """How many more say up than down."""
    total = torch.zeros_like(like)
    for vote in votes:
        for piece, ayes in zip(pieces(total), unpack(vote, 1, total), strict=True):
            piece.add_(ayes)
    return total.mul_(2).sub_(len(votes))


def signum(settings: SyncConfig) -> Signum:
    return Signum(afterwards=_afterwards(settings))


def sign_sgd(settings: SyncConfig) -> Signum:
    return Signum(afterwards=_afterwards(settings), count=mean)


def _afterwards(settings: SyncConfig) -> float:
    return settings.momentum if settings.optimizer == "sgd" else 0.0
