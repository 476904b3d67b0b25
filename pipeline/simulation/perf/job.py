"""A job that is there to be timed: what work and messages cost is known; nobody is lost but by --hetero."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from pipeline.core.actions import Op
from pipeline.models.profile_file import SharedCores
from pipeline.schedules.pipeline_spec import PipelineSpec, TieLink
from pipeline.simulation.events.job import VirtualJob
from pipeline.simulation.perf.network import LinkSpeed

NO_TIMEOUT_S = 1e6
AT_ONCE = LinkSpeed(0.0, float("inf"))


@dataclass(frozen=True, kw_only=True)
class TimedJob(VirtualJob):
    """A job and what everything in it costs.

    Args:
        seconds: by host, of each stage of the model: those of a micro-batch, by operation, and of an update.
        seconds_by_worker: (pipeline, worker) -> the same, of a device that is not like the others of its host; several numbers
            are those of one micro-batch after another, over and over.
        activation_bytes: of what each stage of the model gives the next one for a micro-batch.
        weight_bytes: of each worker's weights. link_bytes: of the tied parameters that one worker lends another.
        vectors: as large as the weights that are mixed at once.
        hosts: [stage][pipeline]. server_hosts: those of servers that keep weights, and of the coordinator.
        pace: (from, to) -> how long messages take between these hosts.
        recompute: a backward runs its forward again, on stages where that saves memory.
        cores: host -> what its workers lose by sharing them.
        fixed: whether replicas share gradients by an all-reduce; else they go through the coordinator.
        early: whether gradients are there when the backward begins, as on emulated devices.
        alike: whether a synchroniser needs nothing later on of what it makes of the last answer in a group of all.
    """

    seconds: Mapping[str, Sequence[Mapping[Op, float]]]
    hosts: tuple[tuple[str, ...], ...]
    activation_bytes: tuple[int, ...]
    weight_bytes: tuple[int, ...]
    link_bytes: Mapping[TieLink, int] = field(default_factory=dict)
    seconds_by_worker: Mapping[tuple[int, int], Sequence[Mapping[Op, float | Sequence[float]]]] = field(
        default_factory=dict
    )
    vectors: int = 1
    server_hosts: tuple[str, ...] = ()
    pace: Callable[[str, str], LinkSpeed] = lambda source, to: AT_ONCE
    recompute: bool = False
    cores: Mapping[str, SharedCores] = field(default_factory=dict)
    fixed: bool = False
    early: bool = False
    alike: bool = False
    timeout_s: float = NO_TIMEOUT_S

    def shape(self, **more: Any) -> PipelineSpec:
        return super().shape(ties=tuple(self.link_bytes), **more)
