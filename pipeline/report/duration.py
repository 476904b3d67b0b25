"""Estimate how long a run will take, and warn if a failure of the job would lose hours of training."""

from collections.abc import Callable
from time import perf_counter

from pipeline.core.config.output import CheckpointConfig
from pipeline.loading.epochs import StepSchedule
from pipeline.report.step_lines import short_duration

MEASURED_S = 20.0  # how long training is timed, after the first update, which includes warming up
WORTH_TELLING_S = 60.0
LONG_S = 3600.0  # seconds of unsaved work that merit a warning


def steps_line(schedule: StepSchedule) -> str:
    """Return the line that states the length of a run."""
    total = schedule.total_updates
    line = f"the run has {total:,} step{'s' * (total != 1)}, {schedule.updates_per_epoch:,} per epoch"
    if schedule.made:
        line += f"; {total - schedule.made:,} are left"
    return line


class DurationForecast:
    """Times a run's first updates, and then reports once.

    Args:
        info, warning: each logs a line.
        has_recovery: whether recovery checkpoints bound the time between two saves.
    """

    def __init__(
        self,
        schedule: StepSchedule,
        saving: CheckpointConfig,
        *,
        info: Callable[[str], object],
        warning: Callable[[str], object],
        has_recovery: bool = False,
        now: Callable[[], float] = perf_counter,
    ) -> None:
        self._schedule = schedule
        self._saving = saving
        self._info = info
        self._warning = warning
        self._has_recovery = has_recovery
        self._now = now
        self._start: tuple[float, int] | None = None  # the time of the first update, and the batches done then
        self._has_reported = False

    def updated(self, batches: int) -> None:
        """Note that the job has trained `batches` batches of its schedule."""
        if self._has_reported:
            return
        if self._start is None:
            self._start = (self._now(), batches)
        start_s, start_batches = self._start
        elapsed_s = self._now() - start_s
        if elapsed_s >= MEASURED_S and batches > start_batches:
            self._has_reported = True
            self._report(elapsed_s / (batches - start_batches), self._schedule.total_batches - batches)

    def _report(self, batch_s: float, batches_left: int) -> None:
        left_s = batch_s * batches_left
        if left_s >= WORTH_TELLING_S:
            self._info(f"at this speed, training will take another {short_duration(left_s)}")
        schedule = self._schedule
        is_saved_by_time = self._saving.snapshot_every is not None or self._saving.checkpoint_interval_s is not None
        if is_saved_by_time or self._has_recovery or left_s < LONG_S:
            return
        if schedule.checkpoint_every is None:
            self._warning(
                f"warning: this run writes no checkpoint, so a failure loses up to {short_duration(left_s)} of "
                "training; pass --checkpoint DIR --checkpoint-every 30m --resume"
            )
            return
        interval = min(batches_left, schedule.batches_per_epoch)
        if schedule.checkpoint_every:
            interval = min(interval, schedule.checkpoint_every * schedule.accumulate)
        if batch_s * interval >= 2 * LONG_S:
            self._warning(
                f"warning: this run writes a checkpoint only every {short_duration(batch_s * interval)}, so a failure "
                "can lose that much training; pass --checkpoint-every 30m"
            )
