"""Config of the pipeline schedule."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from typing_extensions import override

from pipeline.core.config.base import FIT
from pipeline.core.config.optimizer import OptimizerConfig
from pipeline.core.config.training import TrainingConfig
from pipeline.core.options.flags import flag
from pipeline.core.plugins import is_plugin
from pipeline.core.registry import FilteredNames
from pipeline.errors import UserError
from pipeline.schedules.orders import SCHEDULES, schedule_of
from pipeline.schedules.pipeline_spec import PipelineSpec

SPLITTING = FilteredNames(SCHEDULES, lambda schedule: schedule.splits_batches)  # into micro-batches, with one update
INTERLEAVING = FilteredNames(SCHEDULES, lambda schedule: schedule.interleaves)
V_SHAPED = FilteredNames(SCHEDULES, lambda schedule: schedule.v_shaped)
ZERO_BUBBLE = FilteredNames(SCHEDULES, lambda schedule: schedule.splits_backward)
FLUSHING = FilteredNames(SCHEDULES, lambda schedule: schedule.flushes)
DEFAULT_MICROBATCHES = 4
STALE_SCHEDULES = ("pipedream", "hetpipe")
RISKY_STALENESS = 3  # updates between a forward and its backward on the first stage
SAFE_MOMENTUM, SAFE_LEARNING_RATE = 0.5, 0.01


@dataclass(frozen=True, kw_only=True)
class ScheduleConfig(TrainingConfig):
    """The pipeline schedule and its micro-batches."""

    pipeline: str = flag("pipedream", "pipeline schedule", group="pipeline schedule", choices=SCHEDULES, plugin=True)
    stages_per_worker: int | None = flag(
        None, "virtual stages per worker, for interleaved and zb-interleaved (default: 2)", metavar="V", ge=1
    )
    microbatches: int | None = flag(
        None,
        "micro-batches per batch, for schedules that split batches (default: 4; fit and Pipeline choose it)",
        metavar="M",
        ge=1,
    )
    batchnorm: str = flag(
        "microbatch",
        "update BatchNorm's running statistics per micro-batch, or once per batch",
        choices=("microbatch", "deferred"),
    )
    norm_rule: str | None = flag(
        None,
        "whether --clip-grad-norm and --amp fp16 wait for all stages' gradient norms, or use the other stages' from as "
        "many updates before as a pipeline has workers (default: lagged under asynchronous schedules, unless the "
        "resumed run was exact)",
        choices=("exact", "lagged"),
    )

    @override
    def __post_init__(self) -> None:
        super().__post_init__()
        may_split = self.pipeline in SPLITTING or is_plugin(self.pipeline)
        if not may_split and self.num_microbatches > 1:
            raise UserError(
                f"--microbatches {self.microbatches} with --pipeline {self.pipeline}, which does not split "
                "batches; choose gpipe or 1f1b, or a smaller --batch-size"
            )
        if self.num_microbatches > self.smallest_batch_size:
            raise UserError(
                f"--microbatches {self.microbatches} from --batch-size {self.batch_size_text}: "
                "a micro-batch needs a sample; give fewer micro-batches"
            )
        fixed, held = (2, "two stages") if self.pipeline in V_SHAPED else (1, "one stage")
        if self.num_stages_per_worker != fixed and self.pipeline not in INTERLEAVING:
            raise UserError(
                f"--stages-per-worker {self.stages_per_worker} with --pipeline {self.pipeline}: a worker holds {held} "
                "there; choose interleaved or zb-interleaved"
            )
        if self.pipeline in FLUSHING:
            self._refuse_lagged_norm()
        if self.batchnorm == "deferred" and not (self.pipeline in FLUSHING or is_plugin(self.pipeline)):
            raise UserError(
                f"--batchnorm deferred with --pipeline {self.pipeline}: it gathers the statistics of "
                "a batch's micro-batches between two flushes; choose gpipe or 1f1b"
            )

    def lags_norm(self, workers: int) -> bool:
        """Return whether a gradient norm, if one is needed, follows the lagged rule; one worker's is always exact."""
        if schedule_of(self.pipeline).flushes:
            self._refuse_lagged_norm()
            return False
        return self.norm_rule != "exact" and workers > 1

    def _refuse_lagged_norm(self) -> None:
        if self.norm_rule == "lagged":
            raise UserError(
                f"--norm-rule lagged with --pipeline {self.pipeline}, whose stages wait for each other after every "
                "batch anyway; leave it out, or choose pipedream or 2bw"
            )

    @property
    def chooses_microbatches(self) -> bool:
        """Whether `fit` or `Pipeline` has yet to choose the number of micro-batches."""
        return self.task == FIT and self.microbatches is None and self.pipeline in SPLITTING

    @property
    def num_microbatches(self) -> int:
        """Micro-batches per batch: as given; else 4 (at most the batch size) if the schedule splits batches, or 1."""
        if self.microbatches is not None:
            return self.microbatches
        return min(DEFAULT_MICROBATCHES, self.smallest_batch_size) if self.pipeline in SPLITTING else 1

    @property
    def num_stages_per_worker(self) -> int:
        """Stages of the model on each worker: as given; else 2 if the schedule is interleaved or V-shaped, or 1."""
        return self.stages_per_worker or (2 if self.pipeline in INTERLEAVING or self.pipeline in V_SHAPED else 1)

    def stage_placement(self, workers: int) -> PipelineSpec:
        """Return a spec that says only which of a pipeline's `workers` holds which stage."""
        each = self.num_stages_per_worker
        return PipelineSpec(stages=workers * each, stages_per_worker=each, v_shaped=self.pipeline in V_SHAPED)


def stored_microbatches(stored: Mapping[str, Any]) -> int | None:
    """Return the micro-batches per batch of a run with these migrated settings; None if it did not split batches."""
    smallest: int = min(stored["batch_sizes"] or [stored["batch_size"]])
    count: int | None = stored["microbatches"]
    return count or (min(DEFAULT_MICROBATCHES, smallest) if stored["pipeline"] in SPLITTING else None)


def staleness_warning(schedule: ScheduleConfig, optimizer: OptimizerConfig, *, stages: int) -> str:
    """Return a warning if SGD's momentum and learning rate are too high for PipeDream's stale gradients, else ""."""
    staleness = (stages - 1) // schedule.accumulate
    if schedule.pipeline not in STALE_SCHEDULES or optimizer.optimizer != "sgd" or staleness < RISKY_STALENESS:
        return ""
    if optimizer.momentum <= SAFE_MOMENTUM or optimizer.learning_rate <= SAFE_LEARNING_RATE:
        return ""
    synchronous = ", or use --pipeline 1f1b" if schedule.pipeline == "pipedream" else ""
    return (
        f"warning: --pipeline {schedule.pipeline} with {stages} stages applies gradients up to {staleness} updates "
        f"late, which can cost much accuracy at momentum {optimizer.momentum:g} and learning rate "
        f"{optimizer.learning_rate:g}; give --momentum {SAFE_MOMENTUM:g} or --learning-rate {SAFE_LEARNING_RATE:g}"
        f"{synchronous}"
    )
