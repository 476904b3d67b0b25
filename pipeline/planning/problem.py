"""The input and the result of the planner's search."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from math import inf
from typing import NamedTuple

from pipeline.core.memory_footprint import NO_FOOTPRINT, Footprint
from pipeline.models.memory_terms import NO_SCRATCH, StepScratch
from pipeline.models.profile_file import BlockCost, SharedCores, TiedSize
from pipeline.placement import Device, Placement
from pipeline.schedules.orders import Schedule, schedule_of
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.waves import default_wave_length

MessageTime = Callable[[str, str, float], float]  # (source host, destination host, bytes) -> seconds
MIN_GAIN = 1.03  # a smaller predicted speed-up is within the error of the cost model
OUTER_GAIN = 1.15  # gain required of an outer optimiser that the user has not chosen, since it changes the loss
CPU_REDUCE_BYTES_PER_S = 2e9  # default if no profile has measured the rate
LEAST_SAMPLES = 2  # fewest samples in a pass; a model that the planner cannot build may have a BatchNorm
SHORTEST_S = 1e-9  # lower bound of a micro-batch's time; an emulated micro-batch may take no time


def free_links(source: str, to: str, num_bytes: float) -> float:
    """Return 0: the link model that ignores communication."""
    return 0.0


@dataclass(frozen=True, kw_only=True)
class DeviceKind:
    """A set of identical devices.

    Attributes:
        costs: the number of micro-batches per batch -> each block's cost.
        memory_bytes: each device's memory; inf if unknown.
        cores: the slowdown of CPU workers that share a host.
        is_cpu: averaging with other replicas takes time from the forwards and backwards.
    """

    name: str
    costs: Mapping[int, tuple[BlockCost, ...]]
    memory_bytes: float = inf
    cores: SharedCores | None = None
    is_cpu: bool = False

    @property
    def reduce_bytes_per_s(self) -> float:
        """The bytes of an all-reduce that cost the device a second; inf if the device computes meanwhile."""
        if self.cores is not None:
            return self.cores.reduce_bytes_per_s
        return CPU_REDUCE_BYTES_PER_S if self.is_cpu else inf

    @cached_property
    def batch_s(self) -> float:
        """The seconds per batch on one such device alone."""
        parts = min(self.costs)
        return parts * sum(block.forward_s + block.backward_s for block in self.costs[parts])


@dataclass(frozen=True, order=True)
class Strategy:
    """A schedule and a synchroniser.

    Attributes:
        shared: gradients are reduced before each update, so all pipelines run at the speed of the slowest. Otherwise
            their speeds add up.
        footprint: the synchroniser's memory, if there are replicas.
        local_steps: the updates from one exchange between replicas to the next.
        compressed: the exchange sends so little that links do not limit it.
        codec: how gradients or weights are rounded between hosts; "" if they travel exactly.
        min_stages: the fewest workers per pipeline that are worth trying.
        overlap: the updates that run during an exchange. It is 0 for all-reduce, which overlaps the last backward.
        in_background: no update waits for an exchange, which spans as many updates as it needs.
        combines_hosts: a host's replicas combine their weights through its memory, so the weights leave the host once.
        uses_servers: the replicas push to parameter servers, and pull from them.
        in_waves: the replicas push and pull once for every wave of updates.
        extra_in_flight, in_flight, predicts_weights, waits_for_transfers: as in `PipelineSpec`.
        predicts_one_step: a prediction without a trial step only repeats the last step, whatever the delay.
        nccl_duplex: on GPUs, each direction between two stages has its own communicator.
        graphs: GPUs replay their passes as CUDA graphs, where their memory allows.
        shares_counts: replicas that average gradients first average their loss normalisers.
        fragments: the parts of the weights that are exchanged in turn.
        gathered: if not 0, each replica sends this share of its weights' bytes to every other replica, without a ring.
        allows_shares: pipelines may have different numbers of micro-batches.
        allows_unequal: pipelines may have different depths and partitions, as far as the synchroniser is concerned.
        is_variant: the synchroniser has options under which its sample efficiency was not measured.
        has_outer_optimiser: a second optimiser, such as DiLoCo's, applies the replicas' mean change.
        has_linear_updates: averaging the weights after every update would equal averaging the gradients.
        zero_staleness: under HetPipe, no pipeline may be a wave ahead.
        compresses_activations: activations are compressed between stages on different hosts.
        options: the settings for slow links that the planner has chosen, as (field, value).
    """

    schedule: str
    microbatches: int
    synchroniser: str
    shared: bool
    footprint: Footprint = NO_FOOTPRINT
    local_steps: int = 1
    compressed: bool = False
    stages_per_worker: int = 1
    min_stages: int = 1
    overlap: int = 0
    fragments: int = 1
    gathered: float = 0.0
    allows_shares: bool = False
    allows_unequal: bool = False
    options: tuple[tuple[str, float | str], ...] = ()
    in_background: bool = False
    combines_hosts: bool = False
    uses_servers: bool = False
    in_waves: bool = False
    extra_in_flight: int = 0
    in_flight: int = 0
    predicts_weights: bool = False
    predicts_one_step: bool = False
    shares_counts: bool = False
    nccl_duplex: bool = False
    waits_for_transfers: bool = False
    is_variant: bool = False
    has_outer_optimiser: bool = False
    has_linear_updates: bool = False
    zero_staleness: bool = False
    compresses_activations: bool = False
    codec: str = ""
    graphs: bool = False

    @cached_property
    def definition(self) -> Schedule:
        """The schedule itself, which may be a plug-in."""
        return schedule_of(self.schedule)

    @property
    def parts(self) -> int | None:
        """The value of --microbatches, or None if the schedule does not split batches."""
        return self.microbatches if self.definition.splits_batches else None

    def spec(self, workers: int) -> PipelineSpec:
        """Return the spec of one batch on this many workers."""
        microbatches = self.microbatches
        if self.definition.delayed:  # a pipeline that is deeper than the others is only proposed with a larger share
            microbatches = max(microbatches, workers)
        return PipelineSpec(
            stages=workers * self.stages_per_worker,
            stages_per_worker=self.stages_per_worker,
            v_shaped=self.definition.v_shaped and self.stages_per_worker > 1,
            microbatches=microbatches,
            extra_in_flight=self.extra_in_flight,
            in_flight=self.in_flight,
            predicts_weights=self.predicts_weights,
        )

    def by_stage(self, rows: Assignment) -> Assignment:
        """Return the devices of each stage, given the devices of each worker."""
        spec = self.spec(len(rows))
        return tuple(rows[spec.worker_of(stage)] for stage in range(spec.stages))

    def steps(self, stages: int, batches_per_flush: int = 1) -> float:
        """Return a batch's time in units of the slowest stage's time per micro-batch.

        That is M if the pipeline stays full. A flush adds S - 1 (Huang et al., 2019), shared by the flush's batches.
        A split backward hides two thirds of that bubble, or less with fewer micro-batches than stages.
        """
        bubble: float = (stages - 1) * self.definition.flushes
        if self.definition.splits_backward:
            bubble = (stages - 1 + max(0, stages - self.microbatches * batches_per_flush)) / 3
        return self.microbatches + bubble / batches_per_flush

    @property
    def packs(self) -> bool:
        """Whether both the schedule and the synchroniser can run pipelines of unequal depth."""
        schedule = self.definition
        is_plain = self.stages_per_worker == 1 and not schedule.interleaves and self.schedule != "dp"
        return self.allows_unequal and is_plain and (schedule.flushes or self.synchroniser != "allreduce")

    def updates_per_wave(self, stages: int, accumulate: int) -> int:
        """Return the updates that a pipeline pushes to the servers together."""
        return default_wave_length(stages, accumulate) if self.in_waves else 1

    def sent_share(self, replicas: int) -> float:
        """Return the bytes that a replica sends to exchange all weights once, as a share of the weights' bytes."""
        return self.gathered * (replicas - 1) or 2 * (replicas - 1) / replicas

    def most_stages(self, available: int) -> int:
        """Return how many of `available` stages the schedule can use."""
        if self.schedule == "dp":
            return 1
        return min(available, self.microbatches) if self.definition.delayed else available


class GlobalBatch(NamedTuple):
    """The samples per update that every plan must keep.

    Attributes:
        batch_size: the command's batch size for one pipeline; the devices' costs are for its micro-batches.
        keeps_microbatches: the command gives the number of micro-batches.
        keeps_batch_size: the batch size must not change, so plans round the global batch as a job does.
    """

    samples: int
    batch_size: int
    keeps_microbatches: bool = False
    keeps_batch_size: bool = False

    def accumulate(self, total: int) -> int:
        """Return the batches per update that a job takes if one batch of all its pipelines has `total` samples."""
        return max(1, round(self.samples / total))

    def microbatch_size(self, strategy: Strategy) -> int:
        return max(1, self.batch_size // strategy.microbatches)


@dataclass(frozen=True, kw_only=True)
class Problem:
    """The input of the search.

    Attributes:
        devices: each device with the index of its kind.
        moments: the optimiser's state, in copies of the trained weights.
        input_bytes: the bytes of a whole batch at the first stage.
        recompute: whether layers keep only their inputs.
        accumulate: the batches per update.
        flushes_each_batch: as in `PipelineSpec`. Otherwise a layout flushes each batch only if it lacks memory.
        relay_host: under --relay, the host whose link all transfers between hosts share.
        stage_bytes_per_s: a limit on every link between two stages, also inside a host.
        worker_bytes_per_s: (from, to) -> a lasting limit of --hetero on the link between two workers of a pipeline.
        replica_bytes_per_s: for each worker of a pipeline, such a limit on its link to the replicas; empty for none.
        activation_compression: the compression of the messages between stages on different hosts.
        ordered: the stages are GPUs that send over NCCL. Their hosts take time to launch, and receive messages ahead
            of their use.
        max_workers: the most workers that a pipeline may have; by default the number of blocks.
        min_pipelines: the fewest pipelines that a plan may have.
        global_batch: None if every pipeline keeps its batch size and accumulation, however many there are.
        least_samples: the fewest samples that a plan may leave in a pass, unless the command's batch size leaves fewer.
    """

    kinds: tuple[DeviceKind, ...]
    devices: tuple[tuple[Device, int], ...]
    strategies: tuple[Strategy, ...]
    moments: float = 1
    scratch: StepScratch = NO_SCRATCH
    input_bytes: int = 0
    tied: tuple[TiedSize, ...] = ()
    recompute: bool = False
    accumulate: int = 1
    flushes_each_batch: bool = False
    message_s: MessageTime = free_links
    relay_host: str | None = None
    stage_bytes_per_s: float = inf
    worker_bytes_per_s: Mapping[tuple[int, int], float] = field(default_factory=dict)
    replica_bytes_per_s: tuple[float, ...] = ()
    activation_compression: str | None = None
    ordered: bool = False
    max_workers: int | None = None
    min_pipelines: int = 1
    global_batch: GlobalBatch | None = None
    least_samples: int = LEAST_SAMPLES

    @property
    def num_blocks(self) -> int:
        return len(next(iter(self.kinds[0].costs.values())))

    def kind_of(self, number: int) -> DeviceKind:
        """Return the kind of the device with this index."""
        return self.kinds[self.devices[number][1]]

    def speed_of(self, number: int) -> float:
        """Return the batches per second of the device with this index, alone."""
        return 1 / max(self.kind_of(number).batch_s, SHORTEST_S)

    def host_of(self, number: int) -> str:
        """Return the host of the device with this index."""
        return self.devices[number][0].host

    def placement(self, name: str, pipelines: Sequence[PipelinePlan]) -> Placement:
        """Return the layout of these pipelines."""
        return Placement.of_pipelines(name, [[self.devices[index][0] for index in plan.devices] for plan in pipelines])


Assignment = tuple[tuple[int, ...], ...]  # [stage][pipeline] -> device index


class PipelinePlan(NamedTuple):
    """One pipeline: the index of each worker's device, the blocks per stage, and the micro-batches per batch."""

    devices: tuple[int, ...]
    counts: tuple[int, ...]
    microbatches: int = 1


def have_unlike_cuts(pipelines: tuple[PipelinePlan, ...]) -> bool:
    """Return whether these pipelines differ in depth or partition."""
    return len({plan.counts for plan in pipelines}) > 1


@dataclass(frozen=True)
class Proposal:
    """A plan: strategy, devices, blocks per stage (`counts`), and its estimated throughput.

    Attributes:
        batch_sizes: each pipeline's batch size; `batches_per_s` still counts batches of the command's size.
        unequal: the pipelines, if they differ in depth, partition or micro-batches. They replace `assignment` and
            `counts`, which are then empty.
    """

    strategy: Strategy
    assignment: Assignment
    counts: tuple[int, ...]
    batches_per_s: float
    batch_sizes: tuple[int, ...] = ()
    unequal: tuple[PipelinePlan, ...] = ()

    @cached_property
    def pipelines(self) -> tuple[PipelinePlan, ...]:
        columns = zip(*self.assignment, strict=True)
        return self.unequal or tuple(
            PipelinePlan(devices, self.counts, self.strategy.microbatches) for devices in columns
        )

    @staticmethod
    def of(strategy: Strategy, pipelines: tuple[PipelinePlan, ...], batches_per_s: float) -> Proposal:
        """Return the proposal of these pipelines, as a rectangle if it is one."""
        if len({(plan.counts, plan.microbatches) for plan in pipelines}) > 1:
            return Proposal(strategy, (), (), batches_per_s, unequal=pipelines)
        assignment = tuple(zip(*(plan.devices for plan in pipelines), strict=True))
        return Proposal(strategy, assignment, pipelines[0].counts, batches_per_s)

    @property
    def depths(self) -> tuple[int, ...]:
        return tuple(len(plan.devices) for plan in self.pipelines)

    @property
    def devices(self) -> tuple[int, ...]:
        """The index of each rank's device."""
        return tuple(device for plan in self.pipelines for device in plan.devices)

    @property
    def num_stages(self) -> int:
        """The workers of the deepest pipeline. Under an interleaved schedule each holds several stages."""
        return len(self.assignment) or max(self.depths)

    @property
    def num_pipelines(self) -> int:
        return len(self.pipelines)

    @property
    def has_stale_gradients(self) -> bool:
        schedule = self.strategy.definition
        return schedule.delayed or (self.num_stages > 1 and not schedule.flushes)

    @property
    def needed_gain(self) -> float:
        """The gain that makes up for options for slow links, and for pipelines with different cuts or micro-batches."""
        options = dict(self.strategy.options)
        sizes = {size / plan.microbatches for size, plan in zip(self.batch_sizes, self.pipelines, strict=False)}
        has_unlike_sizes = max(sizes, default=0) - min(sizes, default=0) > 1  # a remainder adds one sample to some
        gain = MIN_GAIN if has_unlike_sizes else 1.0
        if have_unlike_cuts(self.pipelines):
            gain *= MIN_GAIN
        if "outer" in options:
            return gain * OUTER_GAIN
        return gain * MIN_GAIN if options else gain
