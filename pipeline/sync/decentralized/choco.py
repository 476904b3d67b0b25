"""CHOCO-SGD: gossip with compressed messages, overlapped with the next forward and backward.

Koloskova, Stich, Jaggi, "Decentralized Stochastic Optimization and Gossip Algorithms with Compressed Communication",
ICML 2019; Koloskova, Lin, Stich, Jaggi, "Decentralized Deep Learning with Arbitrary Communication Compression", ICLR
2020, algorithm 1, with y for the estimate x^ and s_i = sum_j w_ij y_j:

    x_i <- x_i - lr d_i + gamma (s_i - y_i)          y_i <- y_i + C(x_i - y_i), sent to the neighbours meanwhile

With no compression and gamma 1 this is D-PSGD with gradients that are one step stale: x_i <- sum_j w_ij x_j - lr d_i.

Unlike ChocoSGD, this module sends the first message uncompressed, and applies pending gossip at the end of an epoch.

Where it runs: `Mixer` (`replicas/mixers.py`) drives this file's arithmetic, through the `mix` of `base.py`.
"""

from collections.abc import Mapping
from typing import Any, ClassVar, override

from torch import Tensor

from pipeline.core.topologies.matrices import Trait
from pipeline.core.topologies.topology import NamedTopology, Topology
from pipeline.sync.comm_ops import CommGenerator, broadcast, run_all
from pipeline.sync.compression.protocol import Compressor
from pipeline.sync.config import SyncConfig
from pipeline.sync.decentralized.base import Neighbours, topology_of
from pipeline.sync.decentralized.neighbor_estimates import (
    EstimatingGossip,
    NeighbourEstimates,
    contractive_compressor,
    default_stepsize,
)
from pipeline.sync.decentralized.stepsize_tuning import best_stepsize, distances_by_stepsize
from pipeline.sync.timing import Timing

TUNING_BUDGET = 400  # rounds times replicas per candidate step size: a few seconds in all


class Choco(EstimatingGossip):
    """Sends the compressed difference between its weights and the neighbours' estimate of them.

    Args:
        stepsize: gamma. None derives it from the compressor; "auto" searches for it whenever the graph changes.
    """

    needs: ClassVar[frozenset[Trait]] = frozenset({"balanced", "symmetric", "static"})
    paper: ClassVar[str] = "CHOCO-SGD"
    timing: Timing = "alongside"

    def __init__(self, topology: Topology, compressor: Compressor, *, stepsize: float | str | None = None) -> None:
        super().__init__(topology, compressor)
        self._auto_tune = stepsize == "auto"
        self._stepsize = default_stepsize(compressor) if stepsize in (None, "auto") else float(stepsize)

    @override
    def describe(self, stages: int, pipelines: int) -> str:
        text = super().describe(stages, pipelines)
        stepsize = "to be tuned" if self._auto_tune else f"{self._stepsize:g}"
        return f"{text}, consensus step size {stepsize}" if text else ""

    @override
    def numbers(self) -> Mapping[str, Any]:
        return {"stepsize": self._stepsize}

    @override
    def load_values(self, values: Mapping[str, Any]) -> None:
        super().load_values(values)
        if self._auto_tune:
            self._stepsize = values.get("stepsize", self._stepsize)

    @override
    def gossip(self, x: Tensor, near: Neighbours, learning_rate: float) -> CommGenerator[Tensor]:
        if near.first:
            self._copies = NeighbourEstimates(self._compressor, self._parts)
        operations: list[CommGenerator[Any]] = [near.exchange(self._copies.advance(x, near))]
        if near.first and self._auto_tune:
            operations.append(self._tune_stepsize(x, near))
        theirs, *tuned = yield from run_all(operations)
        self._copies.receive(theirs, near)
        if tuned:
            self._stepsize = tuned[0]
        return (self._copies.heard - self._copies.own).mul_(self._stepsize).add_(x)

    def _tune_stepsize(self, x: Tensor, near: Neighbours) -> CommGenerator[float]:
        """Search for the best gamma on this graph; the first replica broadcasts it, so all get the same bits."""
        best = self._stepsize
        replicas = len(near.matrix)
        if near.place == 0:
            topology_now = NamedTopology(self._topology.name, lambda _: (near.matrix,))
            distances = distances_by_stepsize(
                lambda gamma: Choco(topology_now, self._compressor, stepsize=gamma),
                replicas,
                rounds=max(20, TUNING_BUDGET // replicas),
            )
            best = best_stepsize(distances) or best
        return float((yield from broadcast(near.group, near.group.members[0], x.new_tensor([best]))))


def parallel_choco(settings: SyncConfig) -> Choco:
    topology = topology_of(settings)
    return Choco(topology, contractive_compressor(settings), stepsize=settings.consensus_stepsize)
