"""What a plan is looked for among, and what one is: devices, ways to train, and who does what."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import inf

from pipeline.core.memory_footprint import NO_FOOTPRINT, Footprint
from pipeline.models.profile_file import BlockCost, SharedCores, TiedSize
from pipeline.placement import Device
from pipeline.schedules.orders import SCHEDULES

MessageTime = Callable[[str, str, float], float]  # (from this host, to that one, bytes) -> seconds


def free_links(source: str, to: str, num_bytes: float) -> float:
    """Links that cost nothing."""
    return 0.0


@dataclass(frozen=True, kw_only=True)
class DeviceKind:
    """Devices that are alike.

    costs: of each block, by the number of micro-batches that a batch is split into. memory_bytes: inf if nobody said.
    cores: what they lose side by side, if they are a host's.
    """

    name: str
    costs: Mapping[int, tuple[BlockCost, ...]]
    memory_bytes: float = inf
    cores: SharedCores | None = None

    @property
    def batch_s(self) -> float:
        """Seconds of a whole batch on one of them alone."""
        parts = min(self.costs)
        return parts * sum(block.forward_s + block.backward_s for block in self.costs[parts])


@dataclass(frozen=True, order=True)
class Strategy:
    """How pipelines work, and what keeps them together.

    shared: gradients are added up over all before an update, so that everybody goes at the pace of the slowest; else
    each goes at its own, and what counts is the sum of their speeds. footprint: the synchroniser's memory, where
    there are replicas.
    """

    schedule: str
    microbatches: int
    synchroniser: str
    shared: bool
    footprint: Footprint = NO_FOOTPRINT

    @property
    def parts(self) -> int | None:
        """What --microbatches has to say; None where batches stay whole."""
        return self.microbatches if SCHEDULES[self.schedule].splits_batches else None

    def steps(self, stages: int) -> int:
        """How many times as long as its slowest stage with a micro-batch a pipeline takes for a batch.

        M where the pipe stays full; M + S - 1 where it runs empty after each (Huang et al., 2019).
        """
        flushed = SCHEDULES[self.schedule].splits_batches
        return self.microbatches + (stages - 1) * flushed


@dataclass(frozen=True, kw_only=True)
class Problem:
    """Everything that a search is told.

    kinds: of devices; devices: each with the number of its kind. moments: that the optimiser keeps of every weight.
    input_bytes: of a whole batch, as the first stage gets it. recompute: micro-batches wait with their inputs alone.
    """

    kinds: tuple[DeviceKind, ...]
    devices: tuple[tuple[Device, int], ...]
    strategies: tuple[Strategy, ...]
    moments: int = 1
    input_bytes: int = 0
    tied: tuple[TiedSize, ...] = ()
    recompute: bool = False
    message_s: MessageTime = free_links
    ordered: bool = False  # stages may send over NCCL, whose launch order receives messages ahead of their use

    @property
    def num_blocks(self) -> int:
        return len(next(iter(self.kinds[0].costs.values())))

    def kind_of(self, number: int) -> DeviceKind:
        """Of the device of this number."""
        return self.kinds[self.devices[number][1]]


Assignment = tuple[tuple[int, ...], ...]  # [stage][pipeline] -> number of a device


@dataclass(frozen=True)
class Proposal:
    """Who does what: `counts` blocks to each stage; and how many batches a second that is, by the slowest stages."""

    strategy: Strategy
    assignment: Assignment
    counts: tuple[int, ...]
    batches_per_s: float

    @property
    def num_stages(self) -> int:
        return len(self.counts)

    @property
    def num_pipelines(self) -> int:
        return len(self.assignment[0])
