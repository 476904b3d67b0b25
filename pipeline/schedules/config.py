"""Config of the pipeline schedule."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import ceil
from typing import Any, Self, override

from pipeline.core.config.base import FIT
from pipeline.core.config.training import TrainingConfig
from pipeline.core.io.formatting import plural
from pipeline.core.options.flags import flag
from pipeline.core.options.needs import Need
from pipeline.core.options.value_parsers import parse_microbatches
from pipeline.core.plugins import is_plugin
from pipeline.core.registry import FilteredNames
from pipeline.core.shares import proportional_shares
from pipeline.errors import UserError
from pipeline.schedules.orders import SCHEDULES, schedule_of
from pipeline.schedules.pipeline_spec import PipelineSpec

SPLITTING = FilteredNames(SCHEDULES, lambda schedule: schedule.splits_batches)  # one update for a batch's micro-batches
INTERLEAVING = FilteredNames(SCHEDULES, lambda schedule: schedule.interleaves)
V_SHAPED = FilteredNames(SCHEDULES, lambda schedule: schedule.v_shaped)
ZERO_BUBBLE = FilteredNames(SCHEDULES, lambda schedule: schedule.splits_backward)
FLUSHING = FilteredNames(SCHEDULES, lambda schedule: schedule.flushes)
DEFAULT_MICROBATCHES = 4
MAX_IN_FLIGHT = 128
STALE_SCHEDULES = ("pipedream", "hetpipe")

# What the options need of --pipeline.
_SPLITS = Need(
    "pipeline",
    lambda name: name in SPLITTING or is_plugin(name),
    "{given} cannot be used with --pipeline {other}, which does not split batches",
    "choose gpipe or 1f1b, or a smaller --batch-size",
    unless=(1,),
)
_NO_V = Need(
    "pipeline",
    lambda name: name not in V_SHAPED,
    "{given} cannot be used with --pipeline {other}, under which a worker holds two stages",
    "choose interleaved or zb-interleaved",
    unless=(2,),
)
_SEVERAL_STAGES = Need(
    "pipeline",
    lambda name: name in INTERLEAVING or name in V_SHAPED,
    "{given} cannot be used with --pipeline {other}, under which a worker holds one stage",
    "choose interleaved or zb-interleaved",
    unless=(1,),
)
_STALE = Need.one_of(
    "pipeline",
    STALE_SCHEDULES,
    "{given} cannot be used with --pipeline {other}, which has a fixed number of batches in flight",
    "remove it, or choose pipedream",
)
_PIPEDREAM = Need.one_of(
    "pipeline", STALE_SCHEDULES, "{given} needs --pipeline pipedream or hetpipe, not {other}", "remove it"
)
_FLUSHES = Need(
    "pipeline",
    lambda name: name in FLUSHING or is_plugin(name),
    "{given} cannot be used with --pipeline {other}: the option needs a schedule that splits each batch into "
    "micro-batches and flushes after it",
    "choose gpipe or 1f1b",
)
_NO_FLUSH = Need(
    "pipeline",
    lambda name: name not in FLUSHING,
    "{given} cannot be used with --pipeline {other}, whose stages wait for each other at every update anyway",
    "remove it, or choose pipedream or 2bw",
    unless=("exact",),
)


@dataclass(frozen=True, kw_only=True)
class ScheduleConfig(TrainingConfig):
    """The pipeline schedule and its micro-batches.

    `microbatches` may be given as one count per pipeline. It then holds the largest, and `microbatch_counts` holds all.
    The global batch stays what --batch-size makes it, and `batch_sizes` holds each pipeline's share of it.

    Attributes:
        nominal_microbatches: the micro-batch count, summed over the pipelines, before any relaunch divided the batch.
        flushes_each_batch: as in `PipelineSpec`; start-up decides it.
    """

    pipeline: str = flag(
        "1f1b",
        "pipeline schedule; a script runs pipedream if the command or its preset sets an option that needs it, and "
        "a resumed script keeps its schedule",
        group="pipeline schedule",
        choices=SCHEDULES,
        plugin=True,
    )
    stages_per_worker: int | None = flag(
        None,
        "virtual stages per worker, for interleaved and zb-interleaved (default: 2)",
        metavar="V",
        ge=1,
        needs=(_NO_V, _SEVERAL_STAGES),
    )
    microbatches: int | None = flag(
        None,
        "micro-batches per batch, for schedules that split batches (default: automatic); under all-reduce and local "
        "SGD, you can also list one count per pipeline, such as 24,8, to split the global batch in that ratio",
        convert=parse_microbatches,
        metavar="M",
        ge=1,
        needs=(_SPLITS,),
    )
    microbatch_counts: tuple[int, ...] | None = None
    nominal_microbatches: int | None = None
    flushes_each_batch: bool = False
    extra_in_flight: int = flag(
        0,
        "extra batches in flight beyond one per stage, for pipedream and hetpipe; each one hides the communication at "
        "one more stage boundary, but adds one update of staleness to the gradients of earlier stages",
        metavar="N",
        ge=0,
        needs=(_STALE,),
        replaces=("in_flight",),
    )
    in_flight: int | None = flag(
        None,
        "number of batches in flight on the first stage (at least one per stage), for pipedream and hetpipe; replaces "
        "--extra-in-flight; three or four per stage absorb short stalls, but need more memory and a larger "
        "--accumulate",
        metavar="N",
        ge=1,
        needs=(_STALE,),
        replaces=("extra_in_flight",),
    )
    predict_weights: bool = flag(
        False,
        "under pipedream and hetpipe, use predicted weights for batches that start before the previous update is "
        "applied, at the cost of up to three more copies of the weights; hetpipe also estimates the updates that have "
        "not yet reached its servers (default: on under pipedream without servers, if the optimiser has a momentum of "
        "0.8 or more)",
        needs=(_PIPEDREAM,),
    )
    batchnorm: str = flag(
        "microbatch",
        "update BatchNorm's running statistics per micro-batch, or once per batch",
        choices=("microbatch", "deferred"),
        needs=(_FLUSHES,),
    )
    norm_rule: str | None = flag(
        None,
        "rule for combining the stages' gradient norms for --clip-grad-norm and --amp fp16: exact waits for the "
        "current norms; lagged uses those from N updates earlier, in a pipeline of N workers (default: lagged under "
        "asynchronous schedules, unless resuming a run that used exact)",
        choices=("exact", "lagged"),
        needs=(_NO_FLUSH,),
    )

    @override
    def __post_init__(self) -> None:
        counts: object = self.microbatches
        if isinstance(counts, list):
            counts = tuple(counts)
            object.__setattr__(self, "microbatches", counts)
        super().__post_init__()
        if isinstance(counts, tuple):
            self._divide_batch(counts)
        elif self.microbatch_counts and max(self.microbatch_counts) != counts:  # a single count has replaced the list
            object.__setattr__(self, "microbatch_counts", None)
        if any(
            self.microbatches_of(pipeline) > size
            for pipeline, size in enumerate(self.batch_sizes or (self.batch_size,))
        ):
            raise UserError(
                f"--microbatches {self.microbatches_text} is too many for --batch-size {self.batch_size_text}: "
                "each micro-batch needs at least one sample; use fewer micro-batches",
                options=("microbatches", "batch_size"),
            )
        if self.in_flight and self.in_flight > MAX_IN_FLIGHT:
            raise UserError(f"--in-flight {self.in_flight}: expected at most {MAX_IN_FLIGHT}; try four per stage")

    def _divide_batch(self, counts: tuple[int, ...]) -> None:
        """Give each pipeline its share of the global batch, unless --batch-size lists the shares itself."""
        typed = f"--microbatches {','.join(map(str, counts))}"
        nominal = self.batch_sizes or (self.batch_size,) * len(counts)
        if not counts or len(nominal) != len(counts):
            raise UserError(
                f"{typed} does not match --batch-size {self.batch_size_text}: specify one count per pipeline",
                options=("microbatches", "batch_size"),
            )
        if sum(counts) > sum(nominal):
            raise UserError(
                f"{typed} is too many for --batch-size {self.batch_size_text}, a global batch of {sum(nominal)}: each "
                "micro-batch needs at least one sample; use fewer micro-batches, or --batch-size "
                f"{ceil(sum(counts) / len(counts))} or more",
                options=("microbatches", "batch_size"),
            )
        sizes = self.batch_sizes or proportional_shares(sum(nominal), counts)
        values = {"microbatches": max(counts), "microbatch_counts": counts, "batch_size": max(sizes)}
        values |= {"batch_sizes": sizes, "nominal_batch_sizes": self.nominal_batch_sizes or nominal}
        values |= {"nominal_microbatches": self.nominal_microbatches or sum(counts)}
        for name, value in values.items():
            object.__setattr__(self, name, value)

    @override
    def global_batch_size(self, pipelines: int) -> int:
        if self.microbatch_counts and len(self.microbatch_counts) != pipelines:
            raise UserError(
                f"--microbatches {self.microbatches_text} has {len(self.microbatch_counts)} counts, but the layout has "
                f"{plural(pipelines, 'pipeline')}; use a single count, or one per pipeline"
            )
        return super().global_batch_size(pipelines)

    @property
    def microbatches_text(self) -> str:
        """The value of --microbatches, as it is typed."""
        return ",".join(map(str, self.microbatch_counts or (self.num_microbatches,)))

    @property
    def shares_option(self) -> str:
        """The option, with its value, that gives the pipelines their shares of the global batch."""
        if self.microbatch_counts:
            return f"--microbatches {self.microbatches_text}"
        return f"--batch-size {self.batch_size_text}"

    def microbatches_of(self, pipeline: int) -> int:
        return self.microbatch_counts[pipeline] if self.microbatch_counts else self.num_microbatches

    def relative_microbatch_size(self, pipeline: int) -> float:
        """Return the size of a pipeline's micro-batches, as a multiple of the size that the options ask for."""
        if not self.nominal_batch_sizes or not self.nominal_microbatches:
            return self.batch_size_of(pipeline) / self.batch_size
        size = self.batch_size_of(pipeline) * self.nominal_microbatches
        return size / (self.microbatches_of(pipeline) * sum(self.nominal_batch_sizes))

    def trying_microbatches(self, count: int) -> Self:
        """Return a candidate with this number of micro-batches, to estimate its time or memory."""
        return replace(self, microbatches=count)

    def trying_flushes(self, *, each_batch: bool) -> Self:
        """Return a candidate that flushes after each batch, or once per update, to estimate its memory."""
        return replace(self, flushes_each_batch=each_batch)

    def trying_schedule(self, name: str) -> Self:
        """Return a candidate with this schedule, to estimate its time or memory."""
        return replace(self, pipeline=name)

    def of_pipeline(self, pipeline: int) -> Self:
        """Return the config of a job in which all pipelines have this pipeline's batch size and micro-batches."""
        return self._undivided(self.batch_size_of(pipeline), self.microbatches_of(pipeline))

    def without_shares(self) -> Self:
        """Return the config with one batch size (as typed, or else the largest) and the mean micro-batch count."""
        counts = self.microbatch_counts
        count = min(sum(counts) // len(counts), self.nominal_batch_size) if counts else self.microbatches
        return self._undivided(self.nominal_batch_size, count)

    def _undivided(self, batch_size: int, count: int | None) -> Self:
        unset: dict[str, Any] = dict.fromkeys(("batch_sizes", "nominal_batch_sizes", "nominal_microbatches"))
        return replace(self, batch_size=batch_size, microbatches=count, microbatch_counts=None, **unset)

    def lags_norm(self, workers: int) -> bool:
        """Return whether a gradient norm, if needed, follows the lagged rule; a single worker's norm is exact."""
        if not schedule_of(self.pipeline).flushes:
            return self.norm_rule != "exact" and workers > 1
        if self.norm_rule == "lagged":  # possible with a plug-in, which is not loaded when the options are checked
            problem = _NO_FLUSH.problem.format(given="--norm-rule lagged", other=self.pipeline)
            raise UserError(problem, remedy=_NO_FLUSH.remedy)
        return False

    @property
    def chooses_microbatches(self) -> bool:
        """Whether `fit` or `Pipeline` has yet to choose the number of micro-batches."""
        return self.task == FIT and self.microbatches is None and self.pipeline in SPLITTING

    @property
    def has_script_batch_to_cut(self) -> bool:
        """Whether a script's start-up has yet to choose the number of micro-batches, which is at most the default."""
        return self.task != FIT and self.microbatches is None and self.pipeline in SPLITTING

    @property
    def num_microbatches(self) -> int:
        """The most micro-batches in a batch: as given; else 4 (at most the batch size), or 1 without splitting."""
        if self.microbatches is not None:
            return self.microbatches
        return min(DEFAULT_MICROBATCHES, self.smallest_batch_size) if self.pipeline in SPLITTING else 1

    @property
    def num_stages_per_worker(self) -> int:
        """Stages of the model on each worker: as given; else 2 if the schedule is interleaved or V-shaped, or 1."""
        return self.stages_per_worker or (2 if self.pipeline in INTERLEAVING or self.pipeline in V_SHAPED else 1)

    def stage_placement(self, workers: int) -> PipelineSpec:
        """Return a partial spec: which of a pipeline's `workers` holds which stage, and the batches in flight."""
        return PipelineSpec(
            stages=workers * self.num_stages_per_worker,
            stages_per_worker=self.num_stages_per_worker,
            v_shaped=self.pipeline in V_SHAPED,
            flushes_each_batch=self.flushes_each_batch,
            extra_in_flight=self.extra_in_flight,
            in_flight=self.in_flight or 0,
            predicts_weights=self.predict_weights,
        )


def stored_batch_size(stored: Mapping[str, Any], *, pipelines: int) -> int:
    """Return the samples in one batch of each pipeline together, by a checkpoint's settings."""
    return sum(stored["nominal_batch_sizes"] or stored["batch_sizes"] or [stored["batch_size"]] * pipelines)


def stored_microbatches(stored: Mapping[str, Any]) -> int | None:
    """Return the micro-batches per batch in a checkpoint's settings; None if its run did not split batches."""
    smallest: int = min(stored["batch_sizes"] or [stored["batch_size"]])
    counts = stored.get("microbatch_counts")
    count: int | None = sum(counts) // len(counts) if counts else stored["microbatches"]
    return count or (min(DEFAULT_MICROBATCHES, smallest) if stored["pipeline"] in SPLITTING else None)
