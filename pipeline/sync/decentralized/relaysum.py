"""RelaySGD: replicas of a tree pass sums of weights on, so that everybody's count as much, however far they have to go.

Vogels, He, Koloskova, Lin, Karimireddy, Stich, Jaggi, "RelaySum for Decentralized Deep Learning on Heterogeneous Data",
NeurIPS 2021, algorithm 1, with n replicas, and m_ji as it came in the step before:

    m_ij <- x_i + sum_{k != j} m_ki        1 ── 2 ── 3        m_23 = x_2 + m_12, and m_12 = x_1, a step older
    c_ij <- 1 + sum_{k != j} c_ki
    x_i  <- ((n - sum_j c_ji) x_i + sum_j m_ji) / n

After as many steps as the tree is wide x_i is a mean over all, of weights that are as old as their way was long.
Where there are several trees, as in their section 5, an equal part of the weights goes along each of them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor

from pipeline.core.peers import Peer
from pipeline.core.topologies.matrices import Trait
from pipeline.core.topologies.topology import Topology, read_topology
from pipeline.sync.comm_ops import CommGenerator, run_all
from pipeline.sync.config import SyncConfig
from pipeline.sync.decentralized.base import Gossip, Neighbours
from pipeline.sync.registry import DEFAULT_TREE

RELAYED = "relayed_sums"  # in checkpoints, with the number of the neighbour behind it


class Relayed(NamedTuple):
    """What came over one edge: the sum of the weights behind it, (weights of the tree,), and of how many replicas."""

    weights: Tensor
    replicas: int


class RelaySum(Gossip):
    """Keeps what came last over each of its edges."""

    needs: ClassVar[frozenset[Trait]] = frozenset({"balanced", "symmetric", "tree"})
    paper: ClassVar[str] = "RelaySGD"
    remembers: frozenset[str] = frozenset({RELAYED})

    def __init__(self, topology: Topology) -> None:
        super().__init__(topology)
        self._came: Sequence[Mapping[Peer, Relayed]] = ()  # of each tree
        self._sums: Sequence[Tensor] = ()  # as `known` gave them

    def gossip(self, x: Tensor, near: Neighbours, learning_rate: float) -> CommGenerator[Tensor]:
        trees = [replace(near, matrix=matrix) for matrix in self._matrices]
        before = [{} for _ in trees] if near.first else self._came
        chunks, parts = x.tensor_split(len(trees)), []
        relays = enumerate(zip(chunks, before, trees, strict=True))
        came = yield from run_all([_relay(part, last, tree, f"tree {number}") for number, (part, last, tree) in relays])
        for part, theirs in zip(chunks, came, strict=True):
            total, count = _sum(part, 1, theirs)
            n = len(near.group.members)
            parts.append(total.add_(part, alpha=n - count).div_(n))
        self._came = came
        return torch.cat(parts)

    def state(self) -> dict[str, Tensor]:
        return {f"{RELAYED}-{number}": sums for number, sums in enumerate(self._vectors())} if self._knows else {}

    def _vectors(self) -> Sequence[Tensor]:
        """What came from the first neighbour in each tree, from the second ..., (weights,) each; 0 where none is."""
        of_trees = [[came[peer].weights for peer in sorted(came)] for came in self._came]
        most = max(map(len, of_trees), default=0)
        return [
            torch.cat([sums[number] if number < len(sums) else torch.zeros_like(sums[0]) for sums in of_trees])
            for number in range(most)
        ]

    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        self._sums = [tensors[f"{RELAYED}-{number}"].clone() for number in range(len(tensors))]

    def numbers(self) -> Mapping[str, Any]:
        return {"behind": [[(peer, came[peer].replicas) for peer in sorted(came)] for came in self._came]}

    def load_values(self, values: Mapping[str, Any]) -> None:
        super().load_values(values)
        behind = values.get("behind", ())
        parts = [sums.tensor_split(len(behind)) for sums in self._sums] if behind else []
        self._came = [
            {peer: Relayed(parts[number][tree], count) for number, (peer, count) in enumerate(neighbours)}
            for tree, neighbours in enumerate(behind)
        ]
        self._sums = ()  # as large as the weights, for every neighbour


def _relay(
    x: Tensor, last: Mapping[Peer, Relayed], tree: Neighbours, stream: str
) -> CommGenerator[Mapping[Peer, Relayed]]:
    """Tells each neighbour of all but what came from there; what they tell."""
    total, count = _sum(x, 1, last)
    told = {peer: _without(total, count, last.get(peer)) for peer in tree.gives}
    theirs = yield from tree.tell_each({peer: (m, torch.tensor(c)) for peer, (m, c) in told.items()}, stream)
    return {peer: Relayed(m.to(x), int(c)) for peer, (m, c) in theirs.items()}


def _without(total: Tensor, count: int, came: Relayed | None) -> Relayed:
    return Relayed(total, count) if came is None else Relayed(total - came.weights, count - came.replicas)


def _sum(x: Tensor, count: int, came: Mapping[Peer, Relayed]) -> tuple[Tensor, int]:
    total = x.clone()
    for weights, others in came.values():
        total.add_(weights)
        count += others
    return total, count


def relaysum(settings: SyncConfig) -> RelaySum:
    return RelaySum(read_topology(settings.topology or DEFAULT_TREE))
