"""The description of a timed job: the costs of its computation and messages. Only --hetero causes lost pipelines."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, NamedTuple, override

from pipeline.core.actions import Op
from pipeline.core.launch_costs import LaunchCosts
from pipeline.models.profile_file import SharedCores
from pipeline.placement import Place
from pipeline.planning.all_reduce_time import (
    AllReduceCost,
    Backend,
    BlockGradients,
    all_reduce_cost,
    exact_share_in_rounds,
    exact_share_of,
    widening_of,
)
from pipeline.replicas.parameter_server import sharding
from pipeline.schedules.pipeline_spec import PipelineSpec, TieLink
from pipeline.simulation.events.spec import VirtualJob
from pipeline.simulation.perf.network import LinkSpeed
from pipeline.sync.compression.rounded_weights import WeightRounding

NO_TIMEOUT_S = 1e12  # never reached; nor is a heartbeat due, which would cancel a `TimedClient`'s group requests
AT_ONCE = LinkSpeed(0.0, float("inf"))


class PipelineCosts(NamedTuple):
    """The fields of a `TimedJob` that differ between unequal pipelines."""

    microbatches: int
    seconds: Mapping[str, Sequence[Mapping[Op, float]]]
    activation_bytes: tuple[int, ...]
    remote_activation_bytes: tuple[int, ...]
    link_bytes: Mapping[TieLink, int]
    launch_s: tuple[float, ...] = ()


@dataclass(frozen=True, kw_only=True)
class TimedJob(VirtualJob):
    """A simulated job with costs.

    Args:
        seconds: host -> for each model stage, the time of each operation on a micro-batch, and of an update.
        seconds_by_worker: the same by (pipeline, worker), for a device that differs from the others of its host. A
            sequence gives the times of successive micro-batches, and repeats.
        activation_bytes: the size of each stage's output for one micro-batch.
        remote_activation_bytes: that size between two hosts, where the output may be compressed; empty if it is not.
        weight_bytes: the size of each section's weights. Equal pipelines have one section per worker.
        exchange_s: for each section, the recorded time of an exchange among replicas; else the links decide it.
        gradients: the gradient sizes of each section's blocks; by default, a section is one block.
        backend: the backend of a static all-reduce.
        codec: how all-reduce rounds gradients between hosts, or elastic replicas their weights.
        compression_s: for each section, the time in which a synchroniser compresses an update's gradients.
        link_bytes: the size of the tied parameters that one worker sends to another.
        batch_shares: each pipeline's batch size as a fraction of `batch_size`, which scales its forwards, backwards
            and samples; empty if all have `batch_size`.
        vectors: how many weight-sized vectors are mixed at once.
        hosts: the host of each section in each pipeline, as [section][pipeline].
        by_pipeline: each pipeline's own costs, if their partitions or numbers of micro-batches differ.
        server_hosts: the hosts of the parameter servers and of the coordinator.
        server_balance: how the weights are sharded over the servers, as --server-balance says.
        speed_between: (from, to) -> the speed of the link between two hosts.
        extra_in_flight, in_flight, predicts_weights, waits_for_transfers: as in `PipelineSpec`.
        launch_costs: given if the workers are GPUs that send over NCCL, and so run the ordered program.
        nccl_duplex: whether each direction between two such GPUs has its own communicator.
        launch_s: for each model stage, the host's time to launch the kernels of a micro-batch.
        graphs: whether those GPUs replay CUDA graphs. They then take `copy_byte_s` to copy each byte of a message.
        gpu_peak_bytes: each rank's peak GPU memory, if any; corrections beyond a share of it are uploaded at an update.
        shares_counts: whether a static all-reduce of the loss normalisers begins every update.
        recompute: whether a backward reruns its forward.
        cores: host -> the slowdown of workers that share its cores.
        fixed: whether replicas use a static all-reduce instead of the coordinator.
        early: whether gradients are ready when the backward begins, as on emulated devices.
        alike: whether the synchroniser keeps no state from the last reply of a round, so that it can be memoised.
    """

    seconds: Mapping[str, Sequence[Mapping[Op, float]]]
    hosts: tuple[tuple[str, ...], ...]
    activation_bytes: tuple[int, ...]
    weight_bytes: tuple[int, ...]
    exchange_s: tuple[float, ...] = ()
    gradients: tuple[tuple[BlockGradients, ...], ...] = ()
    backend: Backend = "gloo"
    codec: str = ""
    compression_s: tuple[float, ...] = ()
    remote_activation_bytes: tuple[int, ...] = ()
    link_bytes: Mapping[TieLink, int] = field(default_factory=dict)
    seconds_by_worker: Mapping[tuple[int, int], Sequence[Mapping[Op, float | Sequence[float]]]] = field(
        default_factory=dict
    )
    batch_shares: tuple[float, ...] = ()
    by_pipeline: tuple[PipelineCosts, ...] = ()
    vectors: int = 1
    server_hosts: tuple[str, ...] = ()
    server_balance: str = "even"
    speed_between: Callable[[str, str], LinkSpeed] = lambda source, to: AT_ONCE
    extra_in_flight: int = 0
    in_flight: int = 0
    predicts_weights: bool = False
    waits_for_transfers: bool = False
    launch_costs: LaunchCosts | None = None
    nccl_duplex: bool = False
    graphs: bool = False
    copy_byte_s: float = 0.0
    launch_s: tuple[float, ...] = ()
    gpu_peak_bytes: tuple[int, ...] = ()
    shares_counts: bool = False
    recompute: bool = False
    cores: Mapping[str, SharedCores] = field(default_factory=dict)
    fixed: bool = False
    early: bool = False
    alike: bool = False
    timeout_s: float = NO_TIMEOUT_S

    @override
    def shape(self, pipeline: int = 0, **more: Any) -> PipelineSpec:
        spec = super().shape(
            pipeline,
            ties=tuple(self.link_bytes),
            extra_in_flight=self.extra_in_flight,
            in_flight=self.in_flight,
            predicts_weights=self.predicts_weights,
            waits_for_transfers=self.waits_for_transfers,
            **more,
        )
        if self.launch_costs is None or spec.workers == 1:
            return spec
        return replace(spec, ordered=True, by_section=bool(self.partitions))

    def of(self, pipeline: int) -> TimedJob:
        """Return the job with one pipeline's own costs."""
        return self._own_jobs[pipeline] if self.by_pipeline else self

    @cached_property
    def _own_jobs(self) -> list[TimedJob]:
        return [replace(self, by_pipeline=(), **costs._asdict()) for costs in self.by_pipeline]

    @cached_property
    def replica_hosts(self) -> tuple[tuple[str, ...], ...]:
        """`hosts` as the replicas see them: behind the links of --hetero, every worker is a host of its own."""
        if not self.hetero.replica_links:
            return self.hosts
        return tuple(tuple(map(_own_host, places)) for places in self._holders)

    @cached_property
    def linked_workers(self) -> Mapping[str, Place]:
        """The workers behind the links of --hetero, by their names in `replica_hosts`."""
        if not self.hetero.replica_links:
            return {}
        return {_own_host(place): place for places in self._holders for place in places}

    @cached_property
    def _holders(self) -> list[list[Place]]:
        """The worker that holds each section in each pipeline."""
        holders = []
        for number, hosts in enumerate(self.hosts):
            stages = self.sections[number].workers if self.sections else [number] * len(hosts)
            holders.append([Place(pipeline, stages[pipeline], host) for pipeline, host in enumerate(hosts)])
        return holders

    def real_host(self, name: str) -> str:
        """Return the host that a name in `hosts` or `replica_hosts` stands for."""
        place = self.linked_workers.get(name)
        return name if place is None else place.host

    def peak_speed(self, source: str, to: str) -> LinkSpeed:
        """Return `speed_between`, also for the names in `replica_hosts`."""
        latency_s, bytes_per_s = self.speed_between(self.real_host(source), self.real_host(to))
        worker = self.linked_workers.get(source, self.linked_workers.get(to))
        if worker is not None and source != to:
            bytes_per_s = min(bytes_per_s, self.hetero.replica_bandwidth(worker))
        return LinkSpeed(latency_s, bytes_per_s)

    def link_time(self, source: str, to: str) -> tuple[float, float]:
        """Return a link's seconds for the first byte, and per byte."""
        latency_s, bytes_per_s = self.peak_speed(source, to)
        return latency_s, 1 / bytes_per_s

    @cached_property
    def _exact_share(self) -> float:
        return exact_share_of([block for blocks in self.gradients for block in blocks])

    @cached_property
    def _exact_in_rounds(self) -> float:
        return exact_share_in_rounds([block for blocks in self.gradients for block in blocks], self.codec)

    def vector_bytes(self, section: int) -> int:
        """Return the size of a section's weights as elastic replicas exchange them: 16-bit weights as float32."""
        blocks = self.gradients[section] if self.gradients else ()
        return round(self.weight_bytes[section] * widening_of(blocks))

    @override
    def rounding(self, weights: int) -> WeightRounding | None:
        rounded = round(weights * (1 - self._exact_in_rounds))
        return WeightRounding(self.codec, [slice(0, rounded)]) if self.codec and rounded else None

    def balanced_shares(self, section: int) -> tuple[float, ...] | None:
        """Return the servers' fractions of a section under `server_balance`; None if the layout does not allow it."""
        workers = [host for hosts in self.hosts for host in hosts]
        servers = self.server_hosts
        return sharding.shares(self.server_balance, servers=servers, stage=self.hosts[section], workers=workers)

    @override
    def server_shares(self, section: int) -> tuple[float, ...]:
        shares = self.balanced_shares(section) if self.server_hosts else None
        return shares or super().server_shares(section)

    def all_reduce(self, section: int) -> AllReduceCost:
        """Return the cost of a section's static all-reduce."""
        exact_share = self._exact_share
        hosts = self.replica_hosts[section]
        return all_reduce_cost(hosts, self.link_time, backend=self.backend, codec=self.codec, exact_share=exact_share)

    def row(self, pipeline: int) -> list[Place]:
        """Return the workers of a pipeline."""
        stages = [section.workers[pipeline] for section in self.sections] or range(self.stages)
        hosts = {stage: hosts[pipeline] for stage, hosts in zip(stages, self.hosts, strict=True)}
        return [Place(pipeline, stage, host) for stage, host in hosts.items()]


def _own_host(place: Place) -> str:
    return f"{place.host}/{place.stage}/{place.pipeline}"
