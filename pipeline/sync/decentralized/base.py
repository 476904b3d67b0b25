"""Gossip: after every update a replica exchanges with its neighbours, and nobody ever talks to all.

    x_i <- sum_j W[i][j] x_j          W: the mixing matrix of a topology (`pipeline.core.topologies`)

The coordinator names all who live before every step, in the same words to everybody. So all use the same matrix in the
same step, and when another name comes up, or an old one in a new life, W is made anew and all begin afresh:

    groups   0123   0123   0123   023    023          the third breaks: whoever missed a message keeps its weights until
    W        ring   ring   ring   ring   ring         all begin afresh, and goes on saying what the others need of it
    age      0      1      2      0      1

Those who have more batches than others before a stop are named without them. Only they know, and say it at the stop.
What replicas know of each other is in each one's own checkpoint: where all have theirs again, nobody begins afresh.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor

from pipeline.core.peers import Group, Peer
from pipeline.core.stateless_rng import draw
from pipeline.core.topologies.matrices import Matrix, Trait, is_uniform, traits
from pipeline.core.topologies.registry import TOPOLOGIES
from pipeline.core.topologies.static import Matrices
from pipeline.core.topologies.topology import Topology, read_topology
from pipeline.errors import CoordinatorLost, Fenced, GroupBroken, UserError
from pipeline.sync.comm_ops import CommGenerator, Payload, ReplicaContext, average, exchange, locate, run_all
from pipeline.sync.config import SyncConfig
from pipeline.sync.model_averaging.local_sgd import LocalSteps
from pipeline.sync.protocol import BaseSynchroniser, Part, Partners

NEEDED: Mapping[Trait, str] = {
    "balanced": "a graph in which all take as much as they give",
    "symmetric": "a graph whose edges go both ways",
    "static": "a graph that stays the same",
    "tree": "a tree",
}
EXACT = 1e-9


@dataclass(frozen=True)
class Neighbours:
    """One replica among those who live, in one step.

    place: its row of the matrix. age: steps since all began afresh. step: of the whole run.
    """

    group: Group
    matrix: Matrix
    place: int
    age: int
    step: int

    @property
    def first(self) -> bool:
        """Nobody knows anything of anybody yet."""
        return self.age == 0

    @property
    def seed(self) -> int:
        """Of what a compressor that begins now draws: as in no other step, and as no other replica."""
        return draw(self.step, self.place)

    @property
    def own(self) -> float:
        """w_ii."""
        return self.matrix[self.place].get(self.place, 0.0)

    @property
    def takes(self) -> Mapping[Peer, float]:
        """w_ij of all neighbours that it hears."""
        return {self.group.members[at]: weight for at, weight in self.matrix[self.place].items() if at != self.place}

    @property
    def gives(self) -> frozenset[Peer]:
        """Who hears it."""
        members = self.group.members
        return frozenset(members[at] for at, row in enumerate(self.matrix) if self.place in row and at != self.place)

    def tell(self, payload: Payload, stream: str = "gossip") -> CommGenerator[Mapping[Peer, Payload]]:
        """Gives its payload to all who hear it; those of whomever it hears. Once a step for each stream.

        Raises:
            GroupBroken: a neighbour was lost meanwhile.
        """
        return self.tell_each(dict.fromkeys(self.gives, payload), stream)

    def tell_each(
        self, payloads: Mapping[Peer, Payload], stream: str = "gossip"
    ) -> CommGenerator[Mapping[Peer, Payload]]:
        """The same with a payload for each."""
        takes = self.takes
        given = {peer: payloads.get(peer, ()) for peer in sorted({*payloads, *takes})}
        if not given:
            return {}
        theirs = yield from exchange(given, stream, self.group.round, generations=self.group.generations)
        return {peer: payload for peer in takes if (payload := theirs[peer]) is not None}

    def mixed(self, x: Tensor, stream: str = "gossip") -> CommGenerator[Tensor]:
        """sum_j w_ij x_j, in new memory; raises as `tell`."""
        theirs = yield from self.tell((x,), stream)
        return self.weighted(x, lambda peer: theirs[peer][0])

    def weighted(self, own: Tensor, theirs: Callable[[Peer], Tensor]) -> Tensor:
        """w_ii own + sum_j w_ij theirs(j) in new memory, added up in float32 at least; one of theirs at a time."""
        total = own.to(torch.promote_types(own.dtype, torch.float32)) * self.own
        for peer, weight in self.takes.items():
            total.add_(theirs(peer).to(total), alpha=weight)
        return total.to(own.dtype)


class Gossip(BaseSynchroniser, ABC):
    """One stage of a replica that gossips after every update.

    Args:
        topology: whom with.

    Attributes:
        needs: of the topology. paper: what it is called there.
        remembers: what `known` gives.
    """

    partners: Partners = "all"
    even: bool = True
    at_stops: Literal["average", "keep"] = "keep"
    remembers: frozenset[str] = frozenset()
    needs: ClassVar[frozenset[Trait]] = frozenset({"balanced"})
    paper: ClassVar[str]

    def __init__(self, topology: Topology) -> None:
        self._topology = topology
        self._local = LocalSteps(local_steps=1)
        self._count: int | None = None  # weights among the numbers of x
        self._parts: Sequence[Part] = ()
        self._named: tuple[Sequence[int], Mapping[int, int]] | None = None  # who gossips, and in which life of each
        self._matrices: Matrices = ()
        self._pipeline: int | None = None
        self._resumed = 0  # replicas, who may go on with what an earlier run knew
        self._steps = 0  # since all began afresh
        self._fewer = False  # whether some of them were missing since the last stop
        self._whole = True  # all has been heard since

    @abstractmethod
    def gossip(self, x: Tensor, near: Neighbours, learning_rate: float) -> CommGenerator[Tensor]:
        """The weights to go on with, (weights,) in new memory, after an update that has made x.

        Raises:
            GroupBroken: a neighbour was lost; what others need to know of this replica is true all the same.
        """

    def known(self) -> Mapping[str, Tensor]:
        """What must be there before the next step, besides the weights: (weights,) each."""
        return {}

    def numbers(self) -> Mapping[str, Any]:
        """What else must be there, as JSON; `load_values` gets it."""
        return {}

    def know(self, known: Mapping[str, Tensor]) -> None:
        """Takes that over; compressors draw anew."""

    def says(self, stages: int, pipelines: int) -> str:
        if pipelines == 1:
            return ""
        matrices, name = self._topology.of(pipelines), self._topology.name
        lacking = sorted(self.needs - traits(matrices))
        if lacking:
            fit = ", ".join(other for other in TOPOLOGIES if self.needs <= _traits_of(other, pipelines))
            needed = " and ".join(NEEDED[trait] for trait in lacking)
            raise UserError(f"--topology {name}: {self.paper} needs {needed}; of {pipelines} replicas there are {fit}")
        return f"{name} of {pipelines}: {quality(matrices)}"

    def go_local(self, steps: LocalSteps) -> None:
        """It gossips after some updates only."""
        self._local, self.every = steps, steps.every

    def scope(self, step: int) -> str | None:
        return "" if self._local.after(step) else None

    def begin(self, x: Tensor, parts: Sequence[Part] = (), standing: ReplicaContext | None = None) -> None:
        self._count, self._parts = x.numel(), parts
        self._pipeline = self._pipeline if standing is None else standing.pipeline

    def mix(self, x: Tensor, step: int, group: Group | None, *, learning_rate: float = 1.0) -> CommGenerator[Tensor]:
        assert group is not None, "the coordinator names all who live"
        if len(group.members) == 1:
            self._named, self._fewer = None, True
            return x
        near = self._look((yield from locate()).pipeline, group, step)
        weights, rest = x[: self._count], x[x.numel() if self._count is None else self._count :]
        exchanges = [self.gossip(weights, near, learning_rate)]
        if rest.numel():
            exchanges.append(near.mixed(rest, "gossip of the rest"))
        try:
            parts = yield from run_all(exchanges)
        except (GroupBroken, Fenced, CoordinatorLost):  # it goes on with updates, and knows nothing of this step
            self._whole = False
            return x
        if not self._whole:
            return x
        return torch.cat(parts) if rest.numel() else parts[0]

    def settle(self, x: Tensor, group: Group) -> CommGenerator[Tensor]:
        said = x.new_tensor([self._fewer or not self._whole])
        mean = yield from average(group, torch.cat([x, said]))
        if mean[-1] > 0:
            self._named, self._resumed = None, 0
        self._fewer = False
        return mean[:-1]

    @property
    def differs(self) -> frozenset[str]:
        return self.remembers

    @property
    def _knows(self) -> bool:
        return self._whole and (self._named is not None or self._resumed > 0)

    def state(self) -> dict[str, Tensor]:
        return dict(self.known()) if self._knows else {}

    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        if self.remembers <= tensors.keys():
            self.know({name: tensors[name].clone() for name in self.remembers})

    def values(self) -> Mapping[str, Any]:
        if not self._knows:
            return {}
        replicas = len(self._named[0]) if self._named is not None else self._resumed
        return {"pipeline": self._pipeline, "replicas": replicas, "steps": self._steps, **self.numbers()}

    def load_values(self, values: Mapping[str, Any]) -> None:
        """Of another replica's state nothing is true of this one."""
        own = bool(values) and values["pipeline"] == self._pipeline
        self._named, self._whole = None, True
        self._resumed, self._steps = (values["replicas"], values["steps"]) if own else (0, 0)

    def _look(self, pipeline: int, group: Group, step: int) -> Neighbours:
        """Where it stands in this step; makes W anew for other members."""
        members, lives = group.members, dict(group.generations or {})
        if (members, lives) != self._named:
            if self._named is not None or len(members) != self._resumed or any(lives.values()):
                self._steps = 0  # not all of them know what they knew
            before = self._resumed if self._named is None else len(self._named[0])
            self._fewer = self._fewer or len(members) < before
            self._named, self._matrices = (members, lives), self._topology.among(members)
            self._resumed, self._whole, self._pipeline = 0, True, pipeline
        age, self._steps = self._steps, self._steps + 1
        matrix = self._matrices[age % len(self._matrices)]
        return Neighbours(group, matrix, members.index(pipeline), age, step)


def topology_of(settings: SyncConfig) -> Topology:
    """Raises `UserError`, as `read_topology`."""
    return read_topology(settings.topology or "ring")


def quality(matrices: Matrices) -> str:
    """How fast replicas come to agree, in words.

    >>> quality(read_topology("ring").of(8)), quality(read_topology("base-k").of(5))
    ('spectral gap 0.195', 'all agree after 5 steps')
    """
    steps = len(matrices)
    if is_uniform(matrices[0]) and steps == 1:
        return "all agree after every step"
    product = torch.eye(len(matrices[0]), dtype=torch.float64)
    for matrix in matrices:
        product = _dense(matrix) @ product
    if float((product - product.mean(0)).abs().max()) < EXACT:
        return f"all agree after {steps} steps"
    second = float(torch.linalg.eigvals(product).abs().sort().values[-2])
    return f"spectral gap {1 - second:.3g}" + (f" in {steps} steps" if steps > 1 else "")


def _dense(matrix: Matrix) -> Tensor:
    whole = torch.zeros(len(matrix), len(matrix), dtype=torch.float64)
    for node, row in enumerate(matrix):
        for other, weight in row.items():
            whole[node, other] = weight
    return whole


def _traits_of(name: str, pipelines: int) -> frozenset[Trait]:
    """Of a topology of the table; none where there is none of so many."""
    try:
        return traits(read_topology(name).of(pipelines))
    except UserError:
        return frozenset()
