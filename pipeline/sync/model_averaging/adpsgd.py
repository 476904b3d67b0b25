r"""AD-PSGD: replicas average their weights in random pairs, asynchronously, while they keep computing.

Lian, Zhang, Zhang, Liu, "Asynchronous Decentralized Parallel Stochastic Gradient Descent", ICML 2018, algorithm 1: an
active replica swaps weights with a random passive one, and each adds half of the difference as a correction.

    active    0     2     4        x_i <- x_i + (x_j - x_i) / 2
              | \ / | \ / |        x_j <- x_j + (x_i - x_j) / 2     with the x that were swapped: the corrections
    passive   1     3              cancel, so the mean is preserved whatever was added to either meanwhile

The graph is bipartite and only active replicas initiate, so there is no deadlock, for any number of replicas. The
synchronous variant is SDPipe's: a seeded perfect matching of all replicas after every update.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from torch import Tensor
from typing_extensions import override

from pipeline.core.peers import Group
from pipeline.core.stateless_rng import draw
from pipeline.core.topologies.matchings import sides
from pipeline.sync.comm_ops import SWAP, CommGenerator, Payload, locate, swap, unless_broken
from pipeline.sync.model_averaging.group_mean import GroupMean
from pipeline.sync.protocol import BaseSynchroniser, Partners
from pipeline.sync.timing import Timing


def passive_neighbours(live: Sequence[int], pipeline: int) -> tuple[int, ...]:
    """Return the peers that this pipeline may swap with: every second live one, or none if it is passive or lost."""
    active, passive = sides(live)
    return passive if pipeline in active else ()


def correction(mine: Tensor, theirs: Tensor) -> Tensor:
    """Return what each side adds to its weights after a swap; `theirs` may be on the host while `mine` is on a GPU."""
    return (theirs.to(mine.device) - mine).mul_(0.5)


@dataclass(frozen=True, kw_only=True)
class AdPsgd(BaseSynchroniser):
    """Asynchronous AD-PSGD: one background swap with a random passive neighbour per update."""

    seed: int = 0
    partners: Partners = "none"
    timing: Timing = "background"
    serves: frozenset[str] = frozenset({SWAP})

    @override
    def mix(self, x: Tensor, step: int, group: Group | None, *, learning_rate: float = 1.0) -> CommGenerator[Tensor]:
        return unless_broken(self._swap(x, step), x)

    def _swap(self, x: Tensor, step: int) -> CommGenerator[Tensor]:
        stage, pipeline, live, *_ = yield from locate()
        passive = passive_neighbours(live, pipeline)
        if not passive:
            return x
        theirs = yield from swap(passive[draw(self.seed, stage, pipeline, step) % len(passive)], x)
        return x if theirs is None else x + correction(x, theirs)

    @override
    def answer(self, x: Tensor, payload: Payload, stream: str) -> tuple[Payload, Tensor]:
        """Serve a swap on the passive side: reply with x, and move half-way to the peer's weights."""
        return (x,), correction(x, payload[0])


@dataclass(frozen=True, kw_only=True)
class MatchedAdPsgd(GroupMean):
    """Synchronous AD-PSGD over the coordinator's perfect matching; an unmatched replica skips the step's average."""

    partners: Partners = "matching"
    equal_batches: bool = True
    borrows_weights = mix_is_mean = True
