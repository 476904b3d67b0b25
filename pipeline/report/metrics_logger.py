"""Log each training event once, to the console and to every writer; collect metric sums without waiting for the device.

    window = Window();  window.add(loss=loss_sum, correct=hits, samples=64)        # in the hot path: no .item()
    sums = window.take().sums()                                                    # when a line is due
    log.window(epoch=0, batch=20, update=20, sums=..., samples=1280, seconds=1.5, lr=0.1)

Sums, not means, are added over replicas, so unequal shards and short last batches are weighted correctly.
"""

import math
from collections.abc import Callable, Collection, Iterable, Mapping
from datetime import datetime
from string import Formatter
from typing import Any, NamedTuple

import torch
from torch import Tensor

from pipeline.core.log import get_logger
from pipeline.models.criterion import Criterion
from pipeline.report.job_totals import Totals
from pipeline.report.log_format import Sums, add_sums, metrics_line, speed_line, training_line
from pipeline.report.step_lines import StepLines
from pipeline.report.writers import ScalarWriter

logger = get_logger(__name__)


class WindowValues(NamedTuple):
    """Values read from the device: for each name, one number per `Window.add`."""

    columns: Mapping[str, list[float]]

    def sums(self) -> dict[str, float]:
        """Return the correctly rounded sum of each column."""
        return {name: math.fsum(column) for name, column in self.columns.items()}

    def each(self) -> list[dict[str, float]]:
        """Return one dict per `Window.add`."""
        return [dict(zip(self.columns, row, strict=True)) for row in zip(*self.columns.values(), strict=True)]


class Window:
    """Collects scalars without reading them from the device until `take`.

    A tensor must not be overwritten between `add` and `take`; it is detached, not copied. Every `add` of one window
    gives the same names.
    """

    def __init__(self, *, limit: int = 1024) -> None:
        self._limit = limit
        self._waiting: dict[str, list[Tensor | float]] = {}
        self._read: dict[str, list[float]] = {}

    def add(self, **values: Tensor | float) -> None:
        """Add one batch's sums: numbers, or tensors of one element on any device."""
        if not self._waiting:
            self._waiting = {name: [] for name in values}
        for name, value in values.items():
            self._waiting[name].append(value.detach() if isinstance(value, Tensor) else value)
        if len(self._waiting[name]) >= self._limit:
            self._read_waiting()

    def take(self) -> WindowValues:
        """Return everything added since the last call. Waits for the device once per name."""
        self._read_waiting()
        read = self._read
        self._read = {}
        return WindowValues(read)

    def _read_waiting(self) -> None:
        for name, values in self._waiting.items():
            self._read.setdefault(name, []).extend(_to_floats(values))
        self._waiting = {}


def run_name(name: str, *, now: datetime) -> str:
    """Return the name of the run's directory in --runs: the given name, or the time."""
    return name or now.strftime("%Y-%m-%d_%H-%M-%S")


MAX_POINTS = 4096  # points of the loss curve; every checkpoint stores the curve, at about 2 kB of memory a point


class Losses:
    """The loss curve, from the sums of all pipelines, some of which report late.

    Beyond `MAX_POINTS` updates, it keeps every second point, then every fourth and so on, and the last `open_updates`.

    >>> losses = Losses(lambda sums: {"loss": sums["loss"] / sums["samples"]})
    >>> losses.add(1, {"loss": 2.0, "samples": 1.0})
    >>> losses.add(1, {"loss": 0.0, "samples": 3.0})
    >>> losses.points()
    [(1, 0.5)]
    """

    def __init__(self, means: Callable[[Sums], Mapping[str, float]], *, open_updates: int = 1024) -> None:
        self._means = means
        self._most = open_updates
        self._settled: list[tuple[float, float]] = []
        self._open: dict[float, dict[str, float]] = {}  # update -> sums that may still grow
        self._stride = 1  # updates between two settled points
        self.last: float | None = None

    def add(self, update: float, sums: Sums) -> None:
        """Add the sums of one or more pipelines for this update."""
        self._open[update] = add_sums(self._open.get(update, {}), sums)
        self.last = self._means(self._open[update])["loss"]
        while len(self._open) > self._most:
            oldest = min(self._open)
            self._settle(oldest, self._means(self._open.pop(oldest))["loss"])

    def _settle(self, update: float, loss: float) -> None:
        while update > MAX_POINTS * self._stride:
            self._stride *= 2
            self._settled = [point for point in self._settled if (point[0] - 1) % self._stride == 0]
        if (update - 1) % self._stride == 0:
            self._settled.append((update, loss))

    def points(self) -> list[tuple[float, float]]:
        """Return (update, loss) pairs in order."""
        recent = [(update, self._means(sums)["loss"]) for update, sums in self._open.items()]
        return sorted((*self._settled, *recent), key=lambda point: point[0])

    def restore(self, points: Iterable[tuple[float, float]]) -> None:
        """Continue from the points of a checkpoint."""
        self._settled = list(points)
        self._open = {}
        self._stride = 1


class Traffic(NamedTuple):
    """Bytes sent between replicas by all workers until `update`: in total, and the tensor payload alone."""

    bytes: float = 0.0
    payload_bytes: float = 0.0
    update: int = 0


class MetricsLogger:
    """Logs each event as a console line and to every writer, and keeps the curves for the report.

    `validations` holds (update, loss), and `reached` (bytes sent between replicas, accuracy), for each validation.
    `extra` values (bubble, memory_bytes ...) go only to the writers. With `sdpipe`, the lines have SDPipe's words
    and count epochs from 0; otherwise from 1, as the progress bar does. The writers always count from 0. Every
    record also has what `totals` returns. With `step_lines`, its lines are printed instead, and an epoch gets no line.
    """

    def __init__(
        self,
        criterion: Criterion,
        *,
        is_logging_rank: Callable[[], bool] = lambda: True,
        writers: tuple[ScalarWriter, ...] = (),
        sdpipe: bool = True,
        totals: Callable[[], Totals] | None = None,
        step_lines: StepLines | None = None,
    ) -> None:
        self._step_lines = step_lines
        self._totals = totals
        self._criterion = criterion
        self._sdpipe = sdpipe
        self._first_epoch = 0 if sdpipe else 1
        self._is_logging_rank = is_logging_rank
        self._writers = writers
        self._update = 0
        self.losses = Losses(criterion.means)
        self.validations: list[tuple[float, float]] = []
        self.sent = Traffic()
        self.reached: list[tuple[float, float]] = []
        self.timed: list[tuple[float, float, float | None]] = []  # training time, loss and accuracy of this attempt

    @property
    def curve(self) -> list[tuple[float, float]]:
        """The loss by update, over all pipelines; a long run's curve is thinned."""
        return self.losses.points()

    def start(self, epochs: int, iterations: int, *, begun_epochs: int | None = None, **extra: Any) -> None:
        """Log the start of the run; for a run that ends before `epochs`, the line gives `begun_epochs`."""
        if self._step_lines is None:
            self.info(training_line(begun_epochs or epochs, iterations, sdpipe=self._sdpipe))
        self._write("start", {"epochs": epochs, "iterations": iterations, **extra})

    def settings(self, values: Mapping[str, Any], *, batches: int) -> None:
        """Log the run's settings, at its start or resumption after `batches` batches, to the writers only."""
        self._write("settings", {"batches": batches, **values})

    def go_on(self, update: int) -> None:
        """Set the update from which the next window is counted."""
        self._update = update

    def window(
        self,
        *,
        epoch: int,
        batch: int,
        update: int,
        sums: Sums,
        samples: float,
        seconds: float,
        lr: float,
        printed: Collection[str] = (),
        **extra: Any,
    ) -> dict[str, Any]:
        """Log and return the values of a window that ends at `batch` of the epoch and `update` of the run.

        All pipelines together trained `samples` in its `seconds`; `sums` has the metrics reported so far. The line
        also shows the values of `extra` that are named in `printed`.
        """
        means = self._criterion.means(sums)
        speed = samples / seconds if seconds > 0 else 0.0
        values = {"samples_per_s": speed, "step_s": seconds / max(1, update - self._update), **means, "lr": lr}
        values["samples"] = sums.get("samples", 0.0)  # the samples behind the means
        shown = self._criterion.log_format.window.format(**means)
        if shown and self._step_lines is not None:
            trained_s = 0.0 if self._totals is None else self._totals().trained_s
            self.info(self._step_lines.progress(update, means, values | extra, trained_s=trained_s))
        elif shown:
            shown += "".join(f"\t{name}={extra[name]:.6g}" for name in printed)
            self.info(speed_line(epoch + self._first_epoch, batch, samples_per_s=speed, shown=shown))
        self._write("window", {"epoch": epoch, "batch": batch, "update": update, **values, **extra})
        self._update = update
        return values | extra

    def epoch(self, *, epoch: int, update: int, sums: Sums, lr: float, seconds: float, **extra: Any) -> None:
        """Log the end of an epoch; `sums` covers all its batches on all replicas."""
        means = self._criterion.means(sums)
        if self._step_lines is None:
            number = epoch + self._first_epoch
            self.info(self._criterion.log_format.train.format(epoch=number, lr=lr, seconds=seconds, **means))
            self._print_others(self._criterion.log_format.train, means, prefix="train", update=update)
        values = {"epoch": epoch, "update": update, **means, "lr": lr, "seconds": seconds}
        self._write("train", {**values, "samples": sums.get("samples", 0.0), **extra})

    def traffic(self, *, epoch: int, update: int, more: Traffic) -> None:
        """Log the bytes that all replicas have sent each other since the last call."""
        if not more.bytes:
            return
        updates = max(1, update - self.sent.update)
        self.sent = Traffic(self.sent.bytes + more.bytes, self.sent.payload_bytes + more.payload_bytes, update)
        per_update = {
            "bytes_per_update": more.bytes / updates,
            "payload_bytes_per_update": more.payload_bytes / updates,
        }
        self._write("sent", {"epoch": epoch, **self.sent._asdict(), **per_update})

    def validation(
        self, *, epoch: int, update: int, sums: Sums, trained_epochs: float | None = None, **extra: Any
    ) -> None:
        """Log a validation. `sums` covers the whole validation set; `extra`, if given, has all metrics to print."""
        means = self._criterion.means(sums)
        line_format = self._criterion.log_format.validation
        if self._step_lines is None:
            self.info(line_format.format(epoch=epoch + self._first_epoch, **means))
        if extra:
            self.info(self.metrics_line(update, extra))
        elif self._step_lines is None:
            self._print_others(line_format, means, prefix="eval", update=update)
        elif line_format:
            self.info(self.metrics_line(update, {f"eval_{name}": value for name, value in means.items()}))
        self.validations.append((update, means["loss"]))
        if self._totals is not None:
            self.timed.append((self._totals().trained_s, means["loss"], means.get("acc")))
        if self.sent.bytes and "acc" in means:
            self.reached.append((self.sent.bytes, means["acc"]))
        values = {"epoch": epoch, "update": update, **means, "samples": sums.get("samples", 0.0), **extra}
        if trained_epochs is not None:
            values["trained_epochs"] = trained_epochs
        self._write("validation", values)

    def metrics_line(self, update: int, metrics: Mapping[str, object]) -> str:
        """Return a line of metrics in this log's style."""
        if self._step_lines is None:
            return metrics_line(update, metrics)
        return self._step_lines.metrics(update, metrics)

    def _print_others(self, line_format: str, means: Mapping[str, float], *, prefix: str, update: int) -> None:
        """Print the metrics that a criterion's line has no field for, unless that line is suppressed."""
        fields = {name for _, name, _, _ in Formatter().parse(line_format)}
        others = {f"{prefix}_{name}": value for name, value in means.items() if name not in fields}
        if line_format and others:
            self.info(metrics_line(update, others))

    def info(self, line: str) -> None:
        """Log a line on the logging rank, unless it is empty."""
        if line and self._is_logging_rank():
            logger.info(line)

    def event(self, event: str, values: Mapping[str, Any]) -> None:
        """Log any other event, to the writers only."""
        self._write(event, values)

    def close(self) -> None:
        """Close every writer."""
        for writer in self._writers:
            writer.close()

    def _write(self, event: str, values: Mapping[str, Any]) -> None:
        if self._totals is not None:
            values = {**values, **self._totals()._asdict()}
        for writer in self._writers:
            writer.write(event, values)


def _to_floats(values: list[Tensor | float]) -> list[float]:
    tensors = [value.reshape(()) for value in values if isinstance(value, Tensor)]
    if len(tensors) < len(values):
        return [float(value) for value in values]
    read: list[float] = torch.stack(tensors).double().tolist()
    return read
