"""The description of a simulated job."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from itertools import cycle, islice
from typing import Any

from pipeline.core.sections import Partitions, Sections
from pipeline.hetero.slowdowns import Slowdowns
from pipeline.replicas.p2p.slices import MIN_SLICE_BYTES
from pipeline.replicas.parameter_server import sharding
from pipeline.schedules.config import V_SHAPED
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.sync.compression.rounded_weights import WeightRounding
from pipeline.sync.protocol import BaseSynchroniser


@dataclass(frozen=True, kw_only=True)
class VirtualJob:
    """The description of a simulated job: layout, data and stragglers. Times are in seconds.

    Attributes:
        stages: the workers per pipeline; each holds `stages_per_worker` stages of the model.
        partitions: the blocks per worker of each pipeline, if pipelines are unequal; `stages` is then the most workers.
        host_pattern: the hosts of the pipelines, a letter each; it repeats if there are more pipelines.
        team: the number of pipelines that split every batch between them.
        replica_transport: "tcp" or "nccl".
    """

    sync: Callable[[], BaseSynchroniser]
    stages: int = 1
    stages_per_worker: int = 1
    pipelines: int = 2
    partitions: Partitions = ()
    host_pattern: str = "a"
    team: int = 1
    servers: int = 1
    server_replicas: int = 1
    schedule: str = "pipedream"
    microbatches: int = 1
    samples: int = 48
    batch_size: int = 2
    epochs: int = 2
    accumulate: int = 1
    flushes_each_batch: bool = False
    checkpoint_every: int | None = None
    hetero: Slowdowns = field(default_factory=Slowdowns)
    rules: Mapping[str, Any] = field(default_factory=dict)  # overrides of the coordinator's `JobRules`
    delay_s: float = 0.0  # the maximum latency of a message
    norm: bool = False
    lagged_norm: bool = False
    scales_loss: bool = False
    replica_transport: str = "tcp"
    min_slice_bytes: int = MIN_SLICE_BYTES
    seed: int = 0
    timeout_s: float = 60.0

    def __post_init__(self) -> None:
        if self.partitions and (len(self.partitions), max(map(len, self.partitions))) != (self.pipelines, self.stages):
            raise ValueError(f"expected {self.pipelines} partitions of up to {self.stages} stages: {self.partitions}")

    def depth(self, pipeline: int) -> int:
        """Return the number of workers in a pipeline."""
        return len(self.partitions[pipeline]) if self.partitions else self.stages

    @cached_property
    def sections(self) -> Sections:
        """The sections of unequal pipelines; empty if each stage is one section."""
        return Sections.of(self.partitions)

    @cached_property
    def pipeline_hosts(self) -> tuple[str, ...]:
        """The host of each pipeline, according to `host_pattern`."""
        return tuple(islice(cycle(self.host_pattern), self.pipelines))

    def rounding(self, weights: int) -> WeightRounding | None:
        """Return how a codec rounds a vector of this many stand-in weights; None if it is not rounded."""
        return None

    def server_shares(self, section: int) -> tuple[float, ...]:
        """Return the fraction of a section's weights that each parameter server holds."""
        return sharding.even(self.servers or 1)

    def shape(self, pipeline: int = 0, **more: Any) -> PipelineSpec:
        """Return a pipeline's spec; `more` adds the fields that depend on the synchroniser."""
        return PipelineSpec(
            stages=self.depth(pipeline) * self.stages_per_worker,
            stages_per_worker=self.stages_per_worker,
            v_shaped=self.schedule in V_SHAPED,
            microbatches=self.microbatches,
            accumulate=self.accumulate,
            flushes_each_batch=self.flushes_each_batch,
            norm=self.norm,
            lagged_norm=self.lagged_norm,
            scales_loss=self.scales_loss,
            **more,
        )
