"""The lines that MXNet's scripts print, made of what a run notes while it goes on.

update 0 1 2 ... 20 │ 21 ... 40 │ 41 ...          disp_batches 20
speed    └── clock ─┘└── clock ─┘                 the first batch of an epoch only starts the clock,
accuracy └───── 21 ─┘└──── 20 ──┘└── Train-...    and counts all the same; what is left is said when the epoch ends

All numbers are those of this process alone, but for the validation.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from pipeline.report.log_format import io_line, speed_line
from pipeline.report.metrics_logger import Window
from pipeline.report.writers import ScalarWriter
from pipeline.settings import Settings

PREFIX = "INFO:root:"


class FanOutWriter:
    """Several who hear what a process notes."""

    def __init__(self, *writers: ScalarWriter) -> None:
        self._writers = writers

    def write(self, event: str, values: Mapping[str, Any]) -> None:
        for writer in self._writers:
            writer.write(event, values)

    def close(self) -> None:
        for writer in self._writers:
            writer.close()


def large_batch_lines(settings: Settings, *, scale: int, batches_per_epoch: int) -> list[str]:
    """What lbsgd says at the start; `scale`: batches of all workers in an update."""
    warmup = settings.warmup_epochs or 0
    told = f"Batch_scale={scale:f}, warmup_epochs={warmup:g}, warmup_strategy={settings.warmup_strategy}"
    return ["Running Large-Batch SGD Algorithm", f"({told}, updates_per_epoch={batches_per_epoch})"]


def io_benchmark_lines(
    batches: Iterable[object], *, batch_size: int, disp_batches: int, now: Callable[[], float]
) -> Iterator[str]:
    """What --test-io says while it reads; batches are counted from 0 there."""
    since = now()
    for count, _ in enumerate(batches, start=1):
        if count % disp_batches == 0:
            time = now()
            yield io_line(count - 1, samples_per_s=disp_batches * batch_size / max(time - since, 1e-9))
            since = time


class MxLogger:
    """Hears what one process notes, and says its lines.

    Args:
        say: prints a line. now: the time in seconds. metrics: (MXNet's name, ours) of what is said of predictions.
        means: from sums to these. first_epoch: how many were made by the run that this one goes on with.
        tells_rate: whether to say when the rate changes; it may do so at every update.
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
        self._say, self._now, self._metrics, self._means = say, now, metrics, means
        self._batch_size, self._every = batch_size, disp_batches
        self._first_epoch, self._tells_rate = first_epoch, tells_rate
        self._sums = Window()  # since the last line
        self._last: int | None = None  # batch, from 0
        self._since = (0, 0.0)  # the batch with which the clock was started, and when
        self._rate: float | None = None

    def write(self, event: str, values: Mapping[str, Any]) -> None:
        if event == "update":
            self._updated(values)
        elif event == "train":
            self._epoch_ended(self._first_epoch + values["epoch"], seconds=values["seconds"])
        elif event == "validation":
            self._say_all(self._first_epoch + values["epoch"], "Validation", values)

    def close(self) -> None:
        return None

    def _updated(self, values: Mapping[str, Any]) -> None:
        self._tell_rate(values["update"], values["lr"])
        self._sums.add(**values["sums"])
        batch, last = values["batch"] - 1, self._last
        self._last = batch
        if last is None or batch < last:
            self._since = (batch, self._now())
        elif batch // self._every > last // self._every:
            shown = "\t".join(f"{name}={value:f}" for name, value in self._taken())
            begun, since = self._since
            self._since = (batch, self._now())
            speed = (batch - begun) * self._batch_size / max(self._since[1] - since, 1e-9)
            epoch = self._first_epoch + values["epoch"]
            self._say(speed_line(epoch, batch - batch % self._every, samples_per_s=speed, shown=shown))

    def _tell_rate(self, update: int, rate: float) -> None:
        if self._tells_rate and self._rate not in (None, rate):
            self._say(f"Update[{update}]: Change learning rate to {rate:0.5e}")
        self._rate = rate

    def _taken(self) -> list[tuple[str, float]]:
        """What was measured since the last line; it is no number where that is nothing."""
        return self._named(self._means(self._sums.take().sums()))

    def _named(self, means: Mapping[str, float]) -> list[tuple[str, float]]:
        return [(theirs, means[ours]) for theirs, ours in self._metrics]

    def _epoch_ended(self, epoch: int, *, seconds: float) -> None:
        self._last = None
        for name, value in self._taken():
            self._say(f"Epoch[{epoch}] Train-{name}={value:f}")
        self._say(f"Epoch[{epoch}] Time cost={seconds:.3f}")

    def _say_all(self, epoch: int, what: str, means: Mapping[str, float]) -> None:
        for name, value in self._named(means):
            self._say(f"Epoch[{epoch}] {what}-{name}={value:f}")
