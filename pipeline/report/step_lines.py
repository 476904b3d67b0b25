"""The lines of `--log-style steps`, which count in optimiser steps and number epochs from 1.

step 40/320, epoch 1/8: loss 1.2345, acc 0.51, lr 0.05, 1,234 samples/s, 2m 10s left
step 40/320, epoch 1/8: eval_loss 0.91234, eval_acc 0.72
"""

import math
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from pipeline.loading.epochs import StepSchedule
from pipeline.report.log_format import metrics_text
from pipeline.report.utilisation import utilisation_text

RECENT_LINES = 10  # the speed over this many lines predicts the time left


class _Mark(NamedTuple):
    """The batches done and the seconds trained at a line, and the time on the clock."""

    batches: int
    trained_s: float
    clock_s: float


class TimeLeft:
    """Predicts a run's remaining time from its recent speed and the share of time in validations and checkpoints.

    The first window includes warming up, so it counts only until there is a second.
    """

    def __init__(self, total_batches: int, clock: Callable[[], float]) -> None:
        self._total_batches = total_batches
        self._clock = clock
        self._first: _Mark | None = None
        self._recent = deque[_Mark](maxlen=RECENT_LINES + 1)

    def after_window(self, batches: int, *, trained_s: float, window_batches: int, window_s: float) -> float:
        """Return the seconds left after a window; `batches` and `trained_s` are the whole job's totals."""
        now = _Mark(batches, trained_s, self._clock())
        self._first = self._first or now
        self._recent.append(now)
        oldest = self._recent[0]
        batches_left = self._total_batches - batches
        if batches <= oldest.batches or trained_s <= self._first.trained_s:
            return batches_left * window_s / max(1, window_batches)
        batch_s = (trained_s - oldest.trained_s) / (batches - oldest.batches)
        with_pauses = (now.clock_s - self._first.clock_s) / (trained_s - self._first.trained_s)
        return batches_left * batch_s * max(1.0, with_pauses)


class StepLines:
    """Formats the progress and the validations of a run.

    Args:
        extra_updates: returns how many more updates than steps the job has made because pipelines were missing.
        only_evaluates: the run has no length, since it reads no training data.
    """

    def __init__(
        self,
        schedule: StepSchedule,
        clock: Callable[[], float],
        extra_updates: Callable[[], int] = lambda: 0,
        *,
        only_evaluates: bool = False,
    ) -> None:
        self._schedule = schedule
        self._only_evaluates = only_evaluates
        self._extra_updates = extra_updates
        self._time_left = TimeLeft(schedule.total_batches, clock)
        self._last_step = schedule.made

    def position(self, step: int) -> str:
        """Return the start of a line, as in "step 40/320, epoch 1/8"."""
        if self._only_evaluates:
            return f"step {step:,}"
        schedule = self._schedule
        text = f"step {step:,}/{schedule.total_updates:,}"
        if extra := self._extra_updates():
            text += f" ({step + extra:,} updates)"
        epochs = math.ceil(schedule.total_batches / schedule.batches_per_epoch)
        if epochs > 1:
            epoch = max(1, math.ceil(schedule.batch_after(step) / schedule.batches_per_epoch))
            text += f", epoch {epoch}/{epochs}"
        return text

    def progress(self, step: int, means: Mapping[str, float], values: Mapping[str, Any], *, trained_s: float) -> str:
        """Return the line of a window with these `values`; "" if a faster pipeline has logged its step already."""
        if step <= self._last_step:
            return ""
        self._last_step = step
        left_s = self._time_left.after_window(
            self._schedule.batch_after(step),
            trained_s=trained_s,
            window_batches=self._schedule.accumulate,
            window_s=values["step_s"],
        )
        parts = [metrics_text(means, digits=4), f"lr {values['lr']:.4g}"]
        if "grad_norm" in values:
            parts.append(f"grad norm {values['grad_norm']:.3g}")
        if "loss_scale" in values:
            parts.append(f"loss scale {values['loss_scale']:g}, {values['skipped_updates']} skipped")
        parts.append(f"{_speed(values['samples_per_s'])} samples/s")
        if "tokens_per_s" in values:
            parts.append(f"{_speed(values['tokens_per_s'])} tokens/s")
        if utilisation := utilisation_text(values):
            parts.append(utilisation)
        parts.append(f"{short_duration(left_s)} left")
        return f"{self.position(step)}: {', '.join(parts)}"

    def metrics(self, step: int, metrics: Mapping[str, object]) -> str:
        """Return the line of a validation, or of any other metrics."""
        return f"{self.position(step)}: {metrics_text(metrics)}"


def _speed(per_s: float) -> str:
    return f"{per_s:,.0f}" if per_s >= 100 else f"{per_s:.3g}"


def short_duration(seconds: float) -> str:
    """Format a duration in its two largest units.

    >>> [short_duration(seconds) for seconds in (9.6, 130, 3900, 200000)]
    ['10s', '2m 10s', '1h 05m', '2d 07h']
    """
    minutes, seconds = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    if days:
        return f"{days}d {hours:02}h"
    if hours:
        return f"{hours}h {minutes:02}m"
    if minutes:
        return f"{minutes}m {seconds:02}s"
    return f"{seconds}s"
