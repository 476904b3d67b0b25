"""Teams: neighbouring replicas that average gradients before every update, and are one replica to all others.

    pipeline     0   1 | 2   3 | 4   5       teams of two
    gradients    0 = 1   2 = 3   4 = 5       before every update
    weights      0 ─── 2 ─── 4               as the algorithm has it: each with those of its own place
                     1 ─── 3 ─── 5

What is told in the two rows is the same, so mates stay equal bit for bit, and nobody has to tell the other what came of
it. With a part of a batch each, they do what one replica does with all of it.

A team is lost as a whole, and comes back as a whole. In the step in which that happens one row may hear of it, and the
other have all that it wants to know. So when others are named, all take the weights of the first of their team:

    groups   012345   012345   0145    0145         2 and 3 are lost in the second step, in which 0 may have heard 2,
    weights                    1 <- 0               and 1 waits for 3 in vain
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

import torch
from torch import Tensor

from pipeline.core.peers import Group
from pipeline.errors import UserError
from pipeline.sync.comm_ops import CommGenerator, Payload, exchange, locate
from pipeline.sync.protocol import ActsOn, FullSynchroniser


class HierarchicalSynchroniser:
    """A synchroniser of teams of `size`; whatever is not said here is as `sync` has it."""

    def __init__(self, sync: FullSynchroniser, size: int) -> None:
        self._sync, self._size = sync, size
        self.acts_on: frozenset[ActsOn] = sync.acts_on | {"gradients"}
        self.joins = sync.joins or "gradients" not in sync.acts_on  # mates know each other without a coordinator
        self._named: object = None  # who was in the last group, and in which life of each
        self._told: dict[tuple[int, str], int] = {}  # how often mates exchanged what, in each life of the team

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sync, name)

    def says(self, stages: int, pipelines: int) -> str:
        teams = pipelines // self._size
        said = self._sync.says(stages, teams)
        return f"{teams} teams of {self._size}" + (f", {said}" if said else "")

    def mix(self, x: Tensor, step: int, group: Group | None, *, learning_rate: float = 1.0) -> CommGenerator[Tensor]:
        row = yield from self._row(group)
        named = None if group is None else (group.members, dict(group.generations or {}))
        if named != self._named:
            x = yield from self._firsts(x)
            self._named = named
        return (yield from self._sync.mix(x, step, row, learning_rate=learning_rate))

    def combine(self, gradient: Tensor, step: int, group: Group | None) -> CommGenerator[Tensor]:
        mean = yield from self._mean(gradient)
        row = yield from self._row(group)
        return (yield from self._sync.combine(mean, step, row))

    def mean_of_counts(self, counts: Tensor) -> CommGenerator[Tensor]:
        """The mean over the team of the loss's normalisers, (counts,)."""
        _, mates = yield from self._team()
        told = yield from self._tell(dict.fromkeys(mates, (counts,)), "counts")
        return torch.stack([told[mate][0].to(counts) for mate in mates]).mean(0)

    def _row(self, group: Group | None) -> CommGenerator[Group | None]:
        """Of those in a group the ones who have the same place in their teams."""
        if group is None:
            return None
        mine = (yield from locate()).pipeline
        return group._replace(members=tuple(other for other in group.members if (other - mine) % self._size == 0))

    def _mean(self, x: Tensor) -> CommGenerator[Tensor]:
        """The mean of the team's x, equal bit for bit: each member adds up a piece, and tells it to all."""
        mine, mates = yield from self._team()
        pieces = dict(zip(mates, x.tensor_split(self._size), strict=True))
        came = yield from self._tell({mate: (piece,) for mate, piece in pieces.items()}, "pieces of a gradient")
        total = torch.zeros_like(pieces[mine])
        for mate in mates:
            total += came[mate][0].to(total)
        mean = total / self._size
        told = yield from self._tell(dict.fromkeys(mates, (mean,)), "means of a gradient")
        return torch.cat([told[mate][0].to(mean) for mate in mates])

    def _firsts(self, x: Tensor) -> CommGenerator[Tensor]:
        """The x of the first of the team, in new memory."""
        mine, mates = yield from self._team()
        told = yield from self._tell(dict.fromkeys(mates, (x,) if mine == mates[0] else ()), "weights")
        return told[mates[0]][0].to(x, copy=True)

    def _team(self) -> CommGenerator[tuple[int, range]]:
        """This pipeline, and all of its team."""
        mine = (yield from locate()).pipeline
        first = mine - mine % self._size
        return mine, range(first, first + self._size)

    def _tell(self, payloads: Mapping[int, Payload], what: str) -> CommGenerator[Mapping[int, Payload]]:
        """Gives every mate its payload, and itself its own; raises as `exchange`.

        It is counted when all have come. So whoever comes back begins as a mate that was never here.
        """
        standing = yield from locate()
        mine, life = standing.pipeline, sum(standing.generations.get(mate, 0) for mate in payloads)
        count = self._told.get((life, what), 0) + 1
        others = {mate: payload for mate, payload in payloads.items() if mate != mine}
        came = yield from exchange(others, f"{what} of a team", (life << 32) + count)
        self._told[life, what] = count
        return {mine: payloads[mine], **{mate: payload for mate, payload in came.items() if payload is not None}}


def make_hierarchical(sync: FullSynchroniser, size: int, *, name: str) -> FullSynchroniser:
    """The same algorithm between teams of `size`; `name` is what it is called.

    Raises:
        UserError: one in which a replica does not meet all others in every step.
    """
    if size == 1:
        return sync
    if not sync.even or sync.partners != "all" or sync.uses_servers:
        raise UserError(
            f"--team {size} with --sync {name}: mates have to make the same steps; choose one where all do, as d_psgd"
        )
    return cast(FullSynchroniser, HierarchicalSynchroniser(sync, size))
