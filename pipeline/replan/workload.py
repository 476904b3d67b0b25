"""What the workers of a job with --replan tell the launcher, so that it can plan without a profile from the user.

Both reports come from other hosts as JSON, and are checked when they are read.
"""

import json
from dataclasses import asdict, dataclass, fields, replace
from functools import partial
from typing import Any, NamedTuple

from pipeline.core.all_reduce_codecs import CODECS
from pipeline.core.io.formatting import plural
from pipeline.core.io.records import PositiveFloat, PositiveInt, Share, read_record
from pipeline.core.io.safe_parse import parse_json
from pipeline.core.limits import MAX_WORKERS, quoted
from pipeline.errors import UserError
from pipeline.models.memory_terms import NO_SCRATCH, StepScratch
from pipeline.models.profile_file import Profile, parse_profile_values, profile_values
from pipeline.planning.problem import Strategy
from pipeline.schedules.config import MAX_IN_FLIGHT
from pipeline.schedules.orders import SCHEDULES

# The keys under which workers publish the two reports.
WORKLOAD = "workload"
DEVICE = "device report"
MAX_MICROBATCHES = 1 << 20
_UNREAD_KEYS = (  # the keys of a strategy that re-planning does not use
    *("stages_per_worker", "min_stages", "options", "uses_servers", "in_waves", "zero_staleness"),
    "allows_early_backwards",  # in the stored jobs of 0.4.0 and 0.5.0
)


class Layout(NamedTuple):
    """The blocks per stage and the micro-batches per batch of each pipeline, and the schedule.

    Without `batch_sizes`, `microbatches` are also the proportions of the pipelines' batches; under a schedule that does
    not split batches, they are only proportions. A job's first layout has no `batch_sizes`.
    """

    partitions: tuple[tuple[int, ...], ...]
    microbatches: tuple[PositiveInt, ...]
    schedule: str
    stages_per_worker: PositiveInt = 1
    batch_sizes: tuple[int, ...] = ()

    @property
    def shares(self) -> tuple[int, ...]:
        """The proportions of the pipelines' batches."""
        return self.batch_sizes or self.microbatches

    @property
    def depths(self) -> tuple[int, ...]:
        """The number of workers in each pipeline."""
        return tuple(len(counts) // self.stages_per_worker for counts in self.partitions)


class DeviceReport(NamedTuple):
    """A worker's share of its device's memory, and the device's FLOP/s in a matrix product of the job's precision.

    Attributes:
        free_bytes: the memory that other programs leave free on a GPU that the worker does not share.
    """

    memory_bytes: PositiveFloat
    speed: PositiveFloat
    is_gpu: bool
    free_bytes: PositiveFloat | None = None

    def to_json(self) -> str:
        return json.dumps(self._asdict())

    @staticmethod
    def from_json(text: str) -> DeviceReport:
        """The inverse of `to_json`; raises `ValueError` for other text."""
        return read_record(DeviceReport, parse_json(text), "device report")


@dataclass(frozen=True, kw_only=True)
class Workload:
    """A job as its first attempt has measured it.

    Attributes:
        profile: the costs of a micro-batch on the leader's device, the tied parameters, and any measured links.
        speed: that device's benchmark; 0 for an emulated model, which is equally fast everywhere.
        layout, memory_bytes: the first attempt's layout, and the memory of each of its ranks.
        fits: whether that layout is known to fit that memory.
        strategy: the synchroniser's properties; `layout` replaces its schedule.
        other_schedule: a flushed schedule that the planner may change to, or "" if the user has chosen the schedule.
        samples: the global batch; if pipelines run at their own speeds, the batch of one pipeline.
        first_pipelines: how many such batches a pipeline trains at once if it is the only pipeline left.
        least_samples: the smallest micro-batch that the planner may choose.
        least_share: under a schedule that splits batches, the smallest micro-batch that a share in samples may lead to;
            0 if all pipelines must have micro-batches of one size.
        overhead: the share of the measured passes' time that does not depend on the samples.
        input_bytes: the bytes of one sample's input.
        bandwidth: --bandwidth, or 0.
        relay_host: as in `Problem`. The launcher adds it, so it is not in the JSON.
    """

    profile: Profile
    speed: float
    layout: Layout
    memory_bytes: tuple[PositiveFloat, ...]
    strategy: Strategy
    samples: PositiveInt
    first_pipelines: PositiveInt
    fits: bool = True
    other_schedule: str = ""
    least_samples: PositiveInt = 1
    least_share: int = 0
    overhead: Share = 0.0
    moments: float = 1.0
    scratch: StepScratch = NO_SCRATCH
    input_bytes: int = 0
    recompute: bool = False
    accumulate: PositiveInt = 1
    bandwidth: float = 0.0
    activation_compression: str | None = None
    min_replicas: PositiveInt = 1
    relay_host: str | None = None

    def to_json(self) -> str:
        values = {field.name: getattr(self, field.name) for field in fields(self)}
        del values["relay_host"]
        parts = {"profile": profile_values(self.profile), "layout": self.layout._asdict()}
        return json.dumps(values | parts | {"strategy": asdict(self.strategy)})

    @staticmethod
    def from_json(text: str) -> Workload:
        """The inverse of `to_json`; raises `ValueError` for other text."""
        try:
            workload = read_record(
                Workload,
                parse_json(text),
                "workload",
                profile=parse_profile_values,
                layout=partial(read_record, Layout, where="layout"),
                strategy=_read_strategy,
            )
            workload.profile.costs[0].sent_bytes(workload.activation_compression)
        except (UserError, KeyError) as error:
            raise ValueError(f"workload: {error}") from None
        _check(workload)
        return replace(workload, layout=workload.layout._replace(batch_sizes=()), relay_host=None)


def _check(workload: Workload) -> None:
    """Raise `ValueError` if the parts of a workload do not fit together."""
    layout = workload.layout
    blocks = len(workload.profile.costs)
    per_worker = layout.stages_per_worker
    for name in (layout.schedule, workload.strategy.schedule, workload.other_schedule or layout.schedule):
        if name not in SCHEDULES:  # never FILE.py:NAME, which would be run
            raise ValueError(f"workload: {quoted(name)} is not a built-in schedule")
    shares = layout.microbatches
    if not 0 < len(layout.partitions) == len(shares) <= MAX_WORKERS or sum(shares) > MAX_MICROBATCHES:
        raise ValueError("layout: expected a partition and a number of micro-batches for every pipeline")
    if any(sum(counts) != blocks or 0 in counts or len(counts) % per_worker for counts in layout.partitions):
        raise ValueError(
            f"layout: expected partitions of {blocks} blocks, with {plural(per_worker, 'stage')} per worker"
        )
    if len(workload.memory_bytes) != sum(layout.depths):
        raise ValueError("workload: expected a memory size for every worker")
    if not workload.profile.conditions.batch:
        raise ValueError("workload: the costs were measured on zero samples")


def _read_strategy(raw: Any) -> Strategy:
    if isinstance(raw, dict):
        raw = {key: value for key, value in raw.items() if key not in _UNREAD_KEYS}
    strategy = read_record(Strategy, raw, "strategy")
    if strategy.codec and strategy.codec not in CODECS:
        raise ValueError(f"strategy: codec is {quoted(strategy.codec)}, expected {' or '.join(CODECS)}")
    if 0 in (strategy.microbatches, strategy.local_steps, strategy.fragments):
        raise ValueError("strategy: microbatches, local_steps and fragments must be positive")
    return replace(strategy, in_flight=min(strategy.in_flight, MAX_IN_FLIGHT))
