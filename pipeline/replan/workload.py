"""What the workers of a job with --replan tell the launcher, so that it can plan without a profile from the user.

Both reports come from other hosts as JSON, and are checked when they are read.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, fields
from typing import Any, NamedTuple

from pipeline.core.all_reduce_codecs import CODECS
from pipeline.core.io.formatting import plural
from pipeline.core.io.safe_parse import parse_json
from pipeline.core.limits import MAX_WORKERS, quoted
from pipeline.core.memory_footprint import Footprint
from pipeline.errors import UserError
from pipeline.models.memory_terms import NO_SCRATCH, StepScratch
from pipeline.models.profile_file import LARGEST_COUNT, JsonFields, Profile, parse_profile_values, profile_values
from pipeline.planning.problem import Strategy
from pipeline.schedules.config import MAX_IN_FLIGHT
from pipeline.schedules.orders import SCHEDULES

# The keys under which workers publish the two reports.
WORKLOAD = "workload"
DEVICE = "device report"
MAX_MICROBATCHES = 1 << 20


class Layout(NamedTuple):
    """The blocks per stage and the micro-batches per batch of each pipeline, and the schedule.

    Without `batch_sizes`, `microbatches` are also the proportions of the pipelines' batches; under a schedule that does
    not split batches, they are only proportions. A job's first layout has no `batch_sizes`.
    """

    partitions: tuple[tuple[int, ...], ...]
    microbatches: tuple[int, ...]
    schedule: str
    stages_per_worker: int = 1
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

    memory_bytes: float
    speed: float
    is_gpu: bool
    free_bytes: float | None = None

    def to_json(self) -> str:
        return json.dumps(self._asdict())

    @staticmethod
    def from_json(text: str) -> DeviceReport:
        """The inverse of `to_json`; raises `ValueError` for other text."""
        report = JsonFields(parse_json(text), "device report", DeviceReport._fields)
        return DeviceReport(
            memory_bytes=_positive(report, "memory_bytes"),
            speed=_positive(report, "speed"),
            is_gpu=report["is_gpu"] is True,
            free_bytes=_positive(report, "free_bytes") if "free_bytes" in report else None,
        )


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
    memory_bytes: tuple[float, ...]
    strategy: Strategy
    samples: int
    first_pipelines: int
    fits: bool = True
    other_schedule: str = ""
    least_samples: int = 1
    least_share: int = 0
    overhead: float = 0.0
    moments: float = 1.0
    scratch: StepScratch = NO_SCRATCH
    input_bytes: int = 0
    recompute: bool = False
    accumulate: int = 1
    bandwidth: float = 0.0
    activation_compression: str | None = None
    min_replicas: int = 1
    relay_host: str | None = None

    def to_json(self) -> str:
        values = {field.name: getattr(self, field.name) for field in fields(self)}
        del values["relay_host"]
        parts = {"profile": profile_values(self.profile), "layout": self.layout._asdict()}
        return json.dumps(values | parts | {"strategy": asdict(self.strategy)})

    @staticmethod
    def from_json(text: str) -> Workload:
        """The inverse of `to_json`; raises `ValueError` for other text."""
        stored = JsonFields(parse_json(text), "workload", [field.name for field in fields(Workload)])
        with _as_value_error(stored):
            profile = parse_profile_values(stored["profile"])
            compression = stored.text("activation_compression") if "activation_compression" in stored else None
            profile.costs[0].sent_bytes(compression)
            workload = Workload(
                profile=profile,
                speed=stored.number("speed", most=LARGEST_COUNT),
                layout=_read_layout(stored["layout"], blocks=len(profile.costs)),
                memory_bytes=stored.numbers("memory_bytes", most=LARGEST_COUNT),
                fits="fits" not in stored or stored["fits"] is True,
                strategy=_read_strategy(stored["strategy"]),
                other_schedule=stored["other_schedule"] and _schedule(stored, "other_schedule"),
                overhead=stored.number("overhead", most=1),
                scratch=StepScratch(*stored.numbers("scratch", most=LARGEST_COUNT)),
                input_bytes=stored.count("input_bytes"),
                recompute=stored["recompute"] is True,
                activation_compression=compression,
                moments=stored.number("moments", most=LARGEST_COUNT),
                bandwidth=stored.number("bandwidth", most=LARGEST_COUNT),
                samples=_count(stored, "samples"),
                first_pipelines=_count(stored, "first_pipelines"),
                least_samples=_count(stored, "least_samples"),
                least_share=stored.optional_count("least_share") or 0,
                accumulate=_count(stored, "accumulate"),
                min_replicas=_count(stored, "min_replicas"),
            )
        if len(workload.memory_bytes) != sum(workload.layout.depths) or not all(workload.memory_bytes):
            raise stored.error("expected a memory size for every worker")
        if not profile.conditions.batch:
            raise stored.error("the costs were measured on zero samples")
        return workload


@contextmanager
def _as_value_error(given: JsonFields) -> Iterator[None]:
    try:
        yield
    except (UserError, TypeError, KeyError) as error:
        raise given.error(str(error)) from None


def _positive(given: JsonFields, key: str) -> float:
    if not (value := given.number(key, most=LARGEST_COUNT)):
        raise given.error(f"{key} is 0, expected a positive number")
    return value


def _count(given: JsonFields, key: str) -> int:
    _positive(given, key)
    return given.count(key)


def _schedule(given: JsonFields, key: str) -> str:
    if (name := given.text(key)) not in SCHEDULES:  # never FILE.py:NAME, which would be run
        raise given.error(f"{key} is {quoted(name)}, expected a built-in schedule")
    return name


def _read_layout(raw: Any, *, blocks: int) -> Layout:
    layout = JsonFields(raw, "layout", Layout._fields)
    partitions = tuple(
        JsonFields({"counts": counts}, "layout", ["counts"]).counts("counts") for counts in layout["partitions"]
    )
    shares = layout.counts("microbatches")
    per_worker = _count(layout, "stages_per_worker")
    if not 0 < len(partitions) == len(shares) <= MAX_WORKERS or not 0 < min(shares) <= sum(shares) <= MAX_MICROBATCHES:
        raise layout.error("expected a partition and a number of micro-batches for every pipeline")
    if any(sum(counts) != blocks or 0 in counts or len(counts) % per_worker for counts in partitions):
        raise layout.error(f"expected partitions of {blocks} blocks, with {plural(per_worker, 'stage')} per worker")
    return Layout(partitions, shares, _schedule(layout, "schedule"), per_worker)


def _read_strategy(raw: Any) -> Strategy:
    keys = [field.name for field in fields(Strategy)]
    keys.append("allows_early_backwards")  # ignored; the stored jobs of 0.4.0 and 0.5.0 have this key
    strategy = JsonFields(raw, "strategy", keys)
    codec = strategy.text("codec") if "codec" in strategy else ""
    if codec and codec not in CODECS:
        raise strategy.error(f"codec is {quoted(codec)}, expected {' or '.join(CODECS)}")
    return Strategy(
        _schedule(strategy, "schedule"),
        _count(strategy, "microbatches"),
        strategy.text("synchroniser"),
        shared=strategy["shared"] is True,
        footprint=Footprint(*strategy.numbers("footprint", most=LARGEST_COUNT)),
        local_steps=_count(strategy, "local_steps"),
        compressed=strategy["compressed"] is True,
        codec=codec,
        overlap=strategy.count("overlap"),
        in_background="in_background" in strategy and strategy["in_background"] is True,
        combines_hosts="combines_hosts" in strategy and strategy["combines_hosts"] is True,
        extra_in_flight=strategy.optional_count("extra_in_flight") or 0,
        in_flight=min(strategy.optional_count("in_flight") or 0, MAX_IN_FLIGHT),
        predicts_weights="predicts_weights" in strategy and strategy["predicts_weights"] is True,
        predicts_one_step="predicts_one_step" in strategy and strategy["predicts_one_step"] is True,
        shares_counts="shares_counts" in strategy and strategy["shares_counts"] is True,
        nccl_duplex="nccl_duplex" in strategy and strategy["nccl_duplex"] is True,
        waits_for_transfers="waits_for_transfers" in strategy and strategy["waits_for_transfers"] is True,
        is_variant="is_variant" in strategy and strategy["is_variant"] is True,
        has_outer_optimiser="has_outer_optimiser" in strategy and strategy["has_outer_optimiser"] is True,
        has_linear_updates="has_linear_updates" in strategy and strategy["has_linear_updates"] is True,
        compresses_activations="compresses_activations" in strategy and strategy["compresses_activations"] is True,
        fragments=_count(strategy, "fragments"),
        gathered=strategy.number("gathered", most=LARGEST_COUNT),
        allows_shares=strategy["allows_shares"] is True,
        allows_unequal=strategy["allows_unequal"] is True,
    )
