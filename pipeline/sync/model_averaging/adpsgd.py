r"""AD-PSGD: replicas average their weights in random pairs, asynchronously, while they keep computing.

Lian, Zhang, Zhang, Liu, "Asynchronous Decentralized Parallel Stochastic Gradient Descent", ICML 2018, algorithm 1: an
active replica swaps weights with a random passive replica, and each adds half of the difference as a correction.

    active    0     2     4        x_i <- x_i + (x_j - x_i) / 2
              | \ / | \ / |        x_j <- x_j + (x_i - x_j) / 2     with the x that were swapped: the corrections
    passive   1     3              cancel, so the mean is preserved whatever was added to either meanwhile

The graph is bipartite and only active replicas initiate, so there is no deadlock, for any number of replicas. The
synchronous variant is SDPipe's: a seeded perfect matching of all replicas after every update.

Where it runs: `Mixer` (`replicas/mixers.py`) drives the active side's `mix` on a thread, and a reader thread of the
transport calls the passive side's `answer`. The synchronous variant runs like a blocking round of `partial_reduce.py`,
with the pairs of `coordination/groups/matching.py`.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import override

import torch
from torch import Tensor

from pipeline.core.peers import Group
from pipeline.core.stateless_rng import draw
from pipeline.core.topologies.matchings import sides
from pipeline.sync.comm_ops import SWAP, CommGenerator, Payload, exchange, locate, swap, unless_broken
from pipeline.sync.compression.rounded_weights import Run, WeightRounding, runs_as_bytes, split_bytes
from pipeline.sync.model_averaging.group_mean import GroupMean
from pipeline.sync.protocol import BaseSynchroniser, Partners
from pipeline.sync.timing import Timing

ROUNDED_SWAP = "rounded swap"  # the stream of a pair on two hosts, under --compressor


def passive_neighbours(live: Sequence[int], pipeline: int) -> tuple[int, ...]:
    """Return the peers that `pipeline` may swap with: every second live one; none if `pipeline` is passive or lost."""
    active, passive = sides(live)
    return passive if pipeline in active else ()


def correction(mine: Tensor, theirs: Tensor) -> Tensor:
    """Return what each side adds to its weights after a swap; `theirs` may be on the host while `mine` is on a GPU."""
    if theirs.device == mine.device:
        return (theirs - mine).mul_(0.5)
    return theirs.to(mine.device).sub_(mine).mul_(0.5)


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
        return (yield from self._swap_with(passive[draw(self.seed, stage, pipeline, step) % len(passive)], x))

    def _swap_with(self, peer: int, x: Tensor) -> CommGenerator[Tensor]:
        theirs = yield from swap(peer, x)
        return x if theirs is None else x + correction(x, theirs)

    @override
    def answer(self, x: Tensor, payload: Payload, stream: str) -> tuple[Payload, Tensor]:
        """Serve a swap on the passive side: reply with x, and move half-way to the peer's weights."""
        return (x,), correction(x, payload[0])


@dataclass(frozen=True, kw_only=True)
class RoundedAdPsgd(AdPsgd):
    """AD-PSGD under --compressor: a pair on two hosts adds half the difference of the rounded weights they sent."""

    rounding: WeightRounding
    is_remote: Callable[[int], bool]
    serves: frozenset[str] = frozenset({SWAP, ROUNDED_SWAP})

    @override
    def _swap_with(self, peer: int, x: Tensor) -> CommGenerator[Tensor]:
        if not self.is_remote(peer):
            return (yield from super()._swap_with(peer, x))
        runs = self.rounding.encode(x)
        replies = yield from exchange({peer: (runs_as_bytes(runs),)}, ROUNDED_SWAP)
        theirs = replies[peer]
        return x if theirs is None else self._correction(x, runs, theirs).add_(x)

    @override
    def answer(self, x: Tensor, payload: Payload, stream: str) -> tuple[Payload, Tensor]:
        if stream == SWAP:
            return super().answer(x, payload, stream)
        runs = self.rounding.encode(x)
        return (runs_as_bytes(runs),), self._correction(x, runs, payload)

    def _correction(self, x: Tensor, runs: Sequence[Run], payload: Payload) -> Tensor:
        received = split_bytes(payload[0].to(x.device), runs)  # the only wait for a GPU
        delta = torch.zeros_like(x)
        for run, theirs in zip(runs, received, strict=True):
            if run.is_rounded:
                self.rounding.add_difference(delta[run.span], theirs, run.sent, 0.5)
            else:
                delta[run.span] = correction(run.sent[0], theirs[0])
        return delta


@dataclass(frozen=True, kw_only=True)
class MatchedAdPsgd(GroupMean):
    """Synchronous AD-PSGD over the coordinator's perfect matching; an unmatched replica skips the step's average."""

    partners: Partners = "matching"
    equal_batches: bool = True
    borrows_weights = mix_is_mean = True
