"""RelaySGD: replicas relay sums of weights along a tree, so that all have equal weight whatever their distance.

Vogels, He, Koloskova, Lin, Karimireddy, Stich, Jaggi, "RelaySum for Decentralized Deep Learning on Heterogeneous Data",
NeurIPS 2021, algorithm 1, with n replicas, and m_ki as received in the previous step:

    m_ij <- x_i + sum_{k != j} m_ki        1 ── 2 ── 3        m_23 = x_2 + m_12, and m_12 = x_1, a step older
    c_ij <- 1 + sum_{k != j} c_ki
    x_i  <- ((n - sum_j c_ji) x_i + sum_j m_ji) / n

After as many steps as the tree's diameter, x_i is a mean over all replicas, each delayed by its distance. With several
trees (their section 5), each carries an equal part of the weights.

For replicas that it has not heard from, a replica uses its own weights; the authors' code uses the initial weights.

Where it runs: `Mixer` (`replicas/mixers.py`) drives this file's arithmetic, through the `mix` of `base.py`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, ClassVar, NamedTuple, override

import torch
from torch import Tensor

from pipeline.core.peers import Peer
from pipeline.core.topologies.matrices import Trait
from pipeline.core.topologies.topology import Topology, read_topology
from pipeline.sync.comm_ops import CommGenerator, run_all
from pipeline.sync.config import GossipConfig
from pipeline.sync.decentralized.base import Gossip, Neighbours
from pipeline.sync.registry import DEFAULT_TREE

RELAYED = "relayed_sums"  # state key; the neighbour's number is appended


class Relayed(NamedTuple):
    """The message on one edge: the sum of the weights in the subtree behind it, and that subtree's size."""

    weights: Tensor
    replicas: int


class RelaySum(Gossip):
    """Relays sums along trees; its state is the last message received on each edge."""

    needs: ClassVar[frozenset[Trait]] = frozenset({"balanced", "symmetric", "tree"})
    paper: ClassVar[str] = "RelaySGD"
    state_keys: frozenset[str] = frozenset({RELAYED})

    def __init__(self, topology: Topology) -> None:
        super().__init__(topology)
        self._received: Sequence[Mapping[Peer, Relayed]] = ()  # last messages, per tree
        self._sums: Sequence[Tensor] = ()  # loaded sums, kept between `load_state` and `load_values`

    @override
    def gossip(self, x: Tensor, near: Neighbours, learning_rate: float) -> CommGenerator[Tensor]:
        trees = [replace(near, matrix=matrix) for matrix in self._matrices]
        before = [{} for _ in trees] if near.first else self._received
        chunks = x.tensor_split(len(trees))
        parts = []
        relays = enumerate(zip(chunks, before, trees, strict=True))
        received = yield from run_all(
            [_relay(part, last, tree, f"tree {number}") for number, (part, last, tree) in relays]
        )
        for part, theirs in zip(chunks, received, strict=True):
            total, count = _sum(part, 1, theirs)
            n = len(near.group.members)
            parts.append(total.add_(part, alpha=n - count).div_(n))
        self._received = received
        return torch.cat(parts)

    @override
    def state(self) -> dict[str, Tensor]:
        return {f"{RELAYED}-{number}": sums for number, sums in enumerate(self._vectors())} if self._has_state else {}

    def _vectors(self) -> Sequence[Tensor]:
        """Return one vector, (weights,), per neighbour number, joined across the trees; zeros where a tree has none."""
        by_tree = [[received[peer].weights for peer in sorted(received)] for received in self._received]
        most = max(map(len, by_tree), default=0)
        return [
            torch.cat([sums[number] if number < len(sums) else torch.zeros_like(sums[0]) for sums in by_tree])
            for number in range(most)
        ]

    @override
    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        self._sums = [tensors[f"{RELAYED}-{number}"].clone() for number in range(len(tensors))]

    @override
    def numbers(self) -> Mapping[str, Any]:
        return {
            "behind": [[(peer, received[peer].replicas) for peer in sorted(received)] for received in self._received]
        }

    @override
    def load_values(self, values: Mapping[str, Any]) -> None:
        super().load_values(values)
        behind = values.get("behind", ())
        parts = [sums.tensor_split(len(behind)) for sums in self._sums] if behind else []
        self._received = [
            {peer: Relayed(parts[number][tree], count) for number, (peer, count) in enumerate(neighbours)}
            for tree, neighbours in enumerate(behind)
        ]
        self._sums = ()  # frees one vector per neighbour


def _relay(
    x: Tensor, last: Mapping[Peer, Relayed], tree: Neighbours, stream: str
) -> CommGenerator[Mapping[Peer, Relayed]]:
    """Send each neighbour the sum without that neighbour's contribution, and return the neighbours' messages."""
    total, count = _sum(x, 1, last)
    outgoing = {peer: _without(total, count, last.get(peer)) for peer in tree.gives}
    theirs = yield from tree.exchange_each({peer: (m, torch.tensor(c)) for peer, (m, c) in outgoing.items()}, stream)
    return {peer: Relayed(m.to(x), int(c)) for peer, (m, c) in theirs.items()}


def _without(total: Tensor, count: int, received: Relayed | None) -> Relayed:
    return Relayed(total, count) if received is None else Relayed(total - received.weights, count - received.replicas)


def _sum(x: Tensor, count: int, received: Mapping[Peer, Relayed]) -> tuple[Tensor, int]:
    total = x.clone()
    for weights, others in received.values():
        total.add_(weights)
        count += others
    return total, count


def relaysum(settings: GossipConfig) -> RelaySum:
    return RelaySum(read_topology(settings.topology or DEFAULT_TREE))
