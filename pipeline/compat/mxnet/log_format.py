"""Reproduce MXNet's log lines from training events.

    update 0 1 2 ... 20 │ 21 ... 40 │ 41 ...          disp_batches 20
    speed    └── clock ─┘└── clock ─┘                 an epoch's first batch only starts the clock,
    accuracy └───── 21 ─┘└──── 20 ──┘└── Train-...    but counts for accuracy; the remainder is logged at the end

All figures except the validation metrics are local to this process.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from pipeline.core.config.optimizer import LearningRateConfig
from pipeline.report.log_format import io_line, speed_line
from pipeline.report.metrics_logger import Window
from pipeline.report.writers import ScalarWriter

PREFIX = "INFO:root:"


class FanOutWriter:
    """Writer that forwards every event to several writers."""

    def __init__(self, *writers: ScalarWriter) -> None:
        self._writers = writers

    def write(self, event: str, values: Mapping[str, Any]) -> None:
        for writer in self._writers:
            writer.write(event, values)

    def close(self) -> None:
        for writer in self._writers:
            writer.close()


def large_batch_lines(settings: LearningRateConfig, *, scale: int, batches_per_epoch: int) -> list[str]:
    """Return lbsgd's opening lines; `scale` is the number of batches, over all workers, in one update."""
    warmup = settings.warmup_epochs or 0
    details = f"Batch_scale={scale:f}, warmup_epochs={warmup:g}, warmup_strategy={settings.warmup_strategy}"
    return ["Running Large-Batch SGD Algorithm", f"({details}, updates_per_epoch={batches_per_epoch})"]


def io_benchmark_lines(
    batches: Iterable[object], *, batch_size: int, disp_batches: int, now: Callable[[], float]
) -> Iterator[str]:
    """Consume `batches` and yield the speed lines of --test-io, which count batches from 0."""
    since = now()
    for count, _ in enumerate(batches, start=1):
        if count % disp_batches == 0:
            time = now()
            yield io_line(count - 1, samples_per_s=disp_batches * batch_size / max(time - since, 1e-9))
            since = time


class MxLogger:
    """Writer that turns one process's training events into MXNet's log lines.

    Args:
        say: prints a line.
        now: returns the time in seconds.
        metrics: (MXNet's name, heturun's name) of each metric to log.
        means: converts summed statistics to metrics.
        first_epoch: epochs completed by the run that this one resumes.
        tells_rate: whether to log learning-rate changes; turn it off for schedules that change at every update.
    """

    def __init__(
        self,
        *,
        say: Callable[[str], None],
        now: Callable[[], float],
        metrics: Sequence[tuple[str, str]],
        means: Callable[[Mapping[str, float]], Mapping[str, float]],
        batch_size: int,
        disp_batches: int,
        first_epoch: int = 0,
        tells_rate: bool = True,
    ) -> None:
        self._print = say
        self._now = now
        self._metrics = metrics
        self._means = means
        self._batch_size = batch_size
        self._every = disp_batches
        self._first_epoch = first_epoch
        self._logs_lr = tells_rate
        self._sums = Window()  # statistics summed since the last line
        self._last: int | None = None  # index of the last batch, from 0
        self._since = (0, 0.0)  # (batch, time) at which the clock started
        self._lr: float | None = None

    def write(self, event: str, values: Mapping[str, Any]) -> None:
        if event == "update":
            self._updated(values)
        elif event == "train":
            self._epoch_ended(self._first_epoch + values["epoch"], seconds=values["seconds"])
        elif event == "validation":
            epoch = self._first_epoch + values["epoch"]
            for name, value in self._named(values):
                self._print(f"Epoch[{epoch}] Validation-{name}={value:f}")

    def close(self) -> None:
        return None

    def _updated(self, values: Mapping[str, Any]) -> None:
        self._log_lr_change(values["update"], values["lr"])
        self._sums.add(**values["sums"])
        batch = values["batch"] - 1
        last = self._last
        self._last = batch
        if last is None or batch < last:
            self._since = (batch, self._now())
        elif batch // self._every > last // self._every:
            shown = "\t".join(f"{name}={value:f}" for name, value in self._take_metrics())
            start_batch, since = self._since
            self._since = (batch, self._now())
            speed = (batch - start_batch) * self._batch_size / max(self._since[1] - since, 1e-9)
            epoch = self._first_epoch + values["epoch"]
            self._print(speed_line(epoch, batch - batch % self._every, samples_per_s=speed, shown=shown))

    def _log_lr_change(self, update: int, rate: float) -> None:
        if self._logs_lr and self._lr not in (None, rate):
            self._print(f"Update[{update}]: Change learning rate to {rate:0.5e}")
        self._lr = rate

    def _take_metrics(self) -> list[tuple[str, float]]:
        """Return and reset the metrics since the last line; they are NaN if no batch was seen."""
        return self._named(self._means(self._sums.take().sums()))

    def _named(self, means: Mapping[str, float]) -> list[tuple[str, float]]:
        return [(theirs, means[ours]) for theirs, ours in self._metrics]

    def _epoch_ended(self, epoch: int, *, seconds: float) -> None:
        self._last = None
        for name, value in self._take_metrics():
            self._print(f"Epoch[{epoch}] Train-{name}={value:f}")
        self._print(f"Epoch[{epoch}] Time cost={seconds:.3f}")
