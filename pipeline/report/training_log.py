"""What a run says while it goes on: log lines, scalars, the live progress bar, and the sums behind them.

Only last stages know losses. One of them speaks, the others let it know what they have done:

    in step      all make the same updates: their sums are added up whenever a line is due, which all know
    at will      whoever has done something tells it; a line has what was heard by then

How much the whole job has done is known without that: it has come to such a ticket (`data/batch_assignment.py`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from pathlib import Path
from time import perf_counter
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Protocol

from torch import Tensor

from pipeline.core.io.encoding import finite
from pipeline.core.log import STDOUT, get_logger
from pipeline.data.epochs import StepSchedule
from pipeline.models.criterion import Criterion
from pipeline.report.divergence import DivergenceCheck
from pipeline.report.log_format import add_sums
from pipeline.report.metrics_logger import MetricsLogger, Traffic, Window
from pipeline.report.summary import peak_memory_bytes
from pipeline.report.writers import GROUPS, JsonLines, ScalarWriter, TensorBoard, group_sizes

if TYPE_CHECKING:
    from pipeline.core.config.output import LoggingConfig
    from pipeline.settings import Settings

logger = get_logger(__name__)


Row = tuple[float, Mapping[str, float]]  # the update, counted from 1, and the sums of what went into it
READ_EVERY = 64  # updates whose sums wait on the device at most


def line_due(before: int, after: int, *, every: int, per_epoch: int) -> bool:
    """Whether a line falls due between two numbers of batches: one after every `every` batches of an epoch.

    >>> [line_due(n, n + 3, every=20, per_epoch=50) for n in (15, 18, 21)]
    [False, True, False]
    """

    def lines(batches: int) -> int:
        epoch, within = divmod(batches, per_epoch)
        return epoch * (per_epoch // every) + within // every

    return lines(after) > lines(before)


class MetricsExchange(Protocol):
    """The ways between the last stages of a job.

    Attributes:
        in_step: all of them make the same updates at the same time.
    """

    in_step: bool

    def share(self, own: list[Row]) -> list[Row]:
        """Lets the others know what this one has done; all that is known here thereby, or is heard now."""

    def total(self, sums: dict[str, float]) -> dict[str, float]:
        """The sums over all last stages; all of them call it, and wait."""

    def total_at_logging_rank(self, sums: dict[str, float]) -> dict[str, float]:
        """The same where they speak, {} elsewhere."""


class SynchronousExchange:
    """Where all last stages have made the same updates.

    Args:
        add_up: the sum of each value over all last stages, who all call it.
    """

    in_step = True

    def __init__(self, add_up: Callable[[dict[str, float]], dict[str, float]]) -> None:
        self.total = self.total_at_logging_rank = add_up

    def share(self, own: list[Row]) -> list[Row]:
        flat = {f"{number} {name}": value for number, (_, row) in enumerate(own) for name, value in row.items()}
        rows: list[dict[str, float]] = [{} for _ in own]
        for key, value in self.total(flat).items():
            number, _, name = key.partition(" ")
            rows[int(number)][name] = value
        return [(update, row) for (update, _), row in zip(own, rows, strict=True)]


class Reporter(Protocol):
    """The way to the one that speaks, on which nobody waits."""

    def tell(self, value: Any) -> None:
        """Sends a JSON-able value to whoever speaks."""

    def told(self) -> list[Any]:
        """What has come since the last call, if this is the one."""

    def sum_over_pipelines(self, sums: dict[str, float]) -> dict[str, float]: ...
    def sum_to_logging_rank(self, sums: dict[str, float]) -> dict[str, float]: ...


class AsynchronousExchange:
    """Where every pipeline does as much as it can, and waits for nobody."""

    in_step = False

    def __init__(self, post: Reporter, is_logging_rank: Callable[[], bool]) -> None:
        self._post, self._is_logging_rank = post, is_logging_rank
        self.total, self.total_at_logging_rank = post.sum_over_pipelines, post.sum_to_logging_rank

    def share(self, own: list[Row]) -> list[Row]:
        if not self._is_logging_rank():
            if own:
                self._post.tell([[update, finite(sums)] for update, sums in own])
            return own
        told = (row for rows in self._post.told() for row in rows)
        return own + [(update, {name: _number(value) for name, value in sums.items()}) for update, sums in told]


class TrainingLog:
    """The log of one last stage. A window is what all pipelines have done since the last line.

    Args:
        is_logging_rank: whether this is the one that prints and writes; it may become so later.
        length: samples that the whole job has in a ticket.
        run_name: of TensorBoard's folder, the same whoever speaks.
        own_writer: gets every event on this rank, whoever speaks, and of this pipeline alone `update`, whose sums may
            still be on the device, and `pipeline`: the means of what it has trained in an epoch.
        clock: the time in seconds.
    """

    def __init__(
        self,
        settings: Settings,
        step_schedule: StepSchedule,
        criterion: Criterion,
        *,
        is_logging_rank: Callable[[], bool],
        listeners: MetricsExchange,
        length: Callable[[int], int],
        rate: Callable[[int], float],
        progress: Callable[[int, int, str], object],
        busy_s: Callable[[], float],
        device: str,
        run_name: str,
        resumed: bool = False,
        own_writer: ScalarWriter | None = None,
        clock: Callable[[], float] = perf_counter,
    ) -> None:
        self._settings, self._step_schedule, self._is_logging_rank = settings, step_schedule, is_logging_rank
        self._listeners, self._length = listeners, length
        self._rate, self._clock, self._progress = rate, clock, progress
        self._busy_s, self._device = busy_s, device
        self._names, self._means, self._watch = criterion.names, criterion.means, DivergenceCheck(settings.nan)
        means = tuple(criterion.means({}))
        writers = [
            LoggingRankWriter(
                is_logging_rank, lambda first: _writers(settings, run_name, means, append=resumed or not first)
            )
        ]
        self._own_writer: LoggingRankWriter | None = None
        if own_writer is not None:
            self._own_writer = LoggingRankWriter(lambda: True, lambda first: (own_writer,))
            writers.append(self._own_writer)
        self.log = MetricsLogger(criterion, is_logging_rank=is_logging_rank, writers=tuple(writers))
        self._unread, self._updates = Window(), list[float]()  # sums on the device, and the updates they are of
        self.own_loss: float | None = None  # of this pipeline, when it was read last
        self._own: list[Row] = []  # read, and not yet told to the others
        self._window: list[Row] = []  # of all pipelines, since the last line
        self._epoch_sums: dict[str, float] = {}  # of this pipeline
        self._window_start = self._epoch_start = clock()
        self._window_busy = 0.0
        self._batches = 0
        self._said = 0  # the batch of the last line: the few that others finish after it are no window of their own
        self._since: int | None = None  # the first ticket of the window; None: what the next update begins with
        self._tickets = 0  # that the job is known to have come to
        self._mixed: Mapping[str, float] = {}  # what mixing had done at the end of the last epoch

    def begin(self, batches: int, batch_index: int | None) -> None:
        """Training starts, or goes on, after `batches` batches, with this ticket; None: the others train already."""
        self.log.settings(self._settings.to_values(), batches=batches)
        if batches == 0:
            self.log.start(self._settings.epochs, self._step_schedule.batches_per_epoch)
        self._window_start = self._epoch_start = self._clock()
        self._batches = batches
        self._since = batch_index
        self._tickets = batch_index or 0
        self.log.go_on(self._step_schedule.updates_after(batches))

    def joined(self) -> None:
        """This pipeline has come (back) while the others went on: what they did meanwhile is nobody's speed."""
        self._since, self._window = None, []

    def paused(self, seconds: float) -> None:
        """Time that was not training (validation, a checkpoint) does not count in any speed."""
        self._window_start += seconds
        self._epoch_start += seconds

    def updated(self, batches: int, batch_index: int, sums: dict[str, Tensor]) -> None:
        """An update is made; `sums` are of the batches in it.

        The whole job has come to `batch_index`, and so to the calendar's `batches`.
        """
        due = self._note(batches, sums)
        self._tickets = max(self._tickets, batch_index + 1)
        if self._since is None:
            self._since, self._window_start = self._tickets, self._clock()
            self.log.go_on(self._step_schedule.updates_after(self._batches))
            self._window_busy = self._busy_s()
        ends = self._listeners.in_step and self._ends_epoch(batches)
        if due or ends or (len(self._own) >= READ_EVERY and not self._listeners.in_step):
            self._exchange()
        if (due or ends) and self._tickets > self._since:
            self._end_window(self._batches)
        if ends:
            self._close_epoch(batches)

    def stopped(
        self, batches: int, batch_index: int, mixing: Mapping[str, float], *, pipeline: int, samples: float
    ) -> None:
        """A segment, up to `batch_index`, is over at the calendar's `batches`; all last stages call this.

        Args:
            mixing: what mixing did so far. samples: that this pipeline has trained so far.
        """
        if self._listeners.in_step:
            return  # all was said at the last update
        self._exchange()
        done = self._listeners.total_at_logging_rank({f"samples_of_pipeline_{pipeline}": samples})
        self._exchange()  # what the others have told came before their part of the sum
        self._batches, self._tickets = batches, batch_index
        if self._ends_epoch(batches):
            if self._since is not None and batch_index > self._since and self._window and batches > self._said:
                self._end_window(batches)
            since, self._mixed = mixed_since(self._mixed, mixing), mixing
            self._close_epoch(batches, {**since, **dict(sorted(done.items()))})

    def _ends_epoch(self, batches: int) -> bool:
        return self._step_schedule.ends_epoch(batches) or batches == self._step_schedule.total_batches

    def _note(self, batches: int, sums: dict[str, Tensor]) -> bool:
        """Keeps the sums of an update; whether a line is due."""
        self._unread.add(**sums)
        update = self._step_schedule.updates_after(batches)
        self._updates.append(float(update))
        if self._own_writer is not None:
            epoch, within = divmod(batches - 1, self._step_schedule.batches_per_epoch)
            done = {"epoch": epoch, "batch": within + 1, "update": update, "lr": self._rate(update - 1), "sums": sums}
            self._own_writer.write("update", done)
        if len(self._updates) >= READ_EVERY:
            self._read()
        before, self._batches = self._batches, max(batches, self._batches)
        self._show_progress(self._batches)
        every, per_epoch = self._settings.disp_batches, self._step_schedule.batches_per_epoch
        return line_due(before, self._batches, every=every, per_epoch=per_epoch)

    def _read(self) -> None:
        """Takes what this pipeline has done from the device, for which it waits."""
        rows = self._unread.take()
        sums_read = rows.sums()
        self._epoch_sums = add_sums(self._epoch_sums, sums_read)
        own = list(zip(self._updates, rows.each(), strict=True))
        self._own += own
        self._updates.clear()
        if own:
            self.own_loss = self._means(sums_read)["loss"]
        for update, sums in own:
            if sums.get("samples") == 0:  # all labels were ignored: there is no loss, and nothing has diverged
                continue
            warning = self._watch.see(update, self._means(sums)["loss"])
            if warning is not None:
                self.warning(warning)

    def _exchange(self) -> None:
        """Adds what is known of all pipelines to the window."""
        self._read()
        own, self._own = self._own, []
        for update, sums in self._listeners.share(own):
            self._window.append((update, sums))
            self.log.losses.add(update, sums)

    def _end_window(self, batches: int) -> None:
        assert self._since is not None
        samples = sum(self._length(batch_index) for batch_index in range(self._since, self._tickets))
        self._since, self._said = self._tickets, batches
        self._close_window(batches, samples)

    def _close_window(self, batches: int, samples: float) -> None:
        """A line about all that was done since the last one: `samples`, of all pipelines."""
        now, busy, rows = self._clock(), self._busy_s(), self._window
        seconds, update = now - self._window_start, self._step_schedule.updates_after(batches)
        names = dict.fromkeys(name for _, row in rows for name in row)
        self.log.window(
            epoch=(batches - 1) // self._step_schedule.batches_per_epoch,
            batch=(batches - 1) % self._step_schedule.batches_per_epoch + 1,
            update=update,
            sums={name: math.fsum(row.get(name, 0.0) for _, row in rows) for name in names},
            samples=samples,
            seconds=seconds,
            lr=self._rate(update - 1),
            bubble=max(0.0, 1.0 - (busy - self._window_busy) / seconds) if seconds > 0 else 0.0,
            memory_bytes=peak_memory_bytes(self._device),
        )
        self._window_start, self._window_busy, self._window = now, busy, []

    def _close_epoch(self, batches: int, extra: Mapping[str, float] = MappingProxyType({})) -> None:
        if self._own_writer is not None:
            self._own_writer.write("pipeline", self._means(self._epoch_sums))
        sums = self._listeners.total(self._epoch_sums)
        update = self._step_schedule.updates_after(batches)
        self.log.epoch(
            epoch=(batches - 1) // self._step_schedule.batches_per_epoch,
            update=update,
            sums=sums,
            lr=self._rate(update - 1),
            seconds=self._clock() - self._epoch_start,
            **extra,
        )
        if self._step_schedule.ends_epoch(batches):  # else the run ends here, and a resumed one finishes the epoch
            self._epoch_sums = {}
        self._epoch_start = self._clock()

    def sent(self, batches: int, more: Mapping[str, float]) -> None:
        """What all workers have sent to other replicas since the last stop: `bytes`, and `payload_bytes` among them."""
        epoch, update = (
            (batches - 1) // self._step_schedule.batches_per_epoch,
            self._step_schedule.updates_after(batches),
        )
        self.log.traffic(epoch=epoch, update=update, more=Traffic(more["bytes"], more["payload_bytes"]))

    def validated(self, batches: int, sums: dict[str, float]) -> None:
        """A validation is over; `sums` are those of this pipeline's share."""
        total = self._listeners.total(sums)
        epoch = max(0, batches - 1) // self._step_schedule.batches_per_epoch  # --evaluate may come before any batch
        self.log.validation(epoch=epoch, update=self._step_schedule.updates_after(batches), sums=total)

    def _show_progress(self, batches: int) -> None:
        if self._is_logging_rank():
            epoch = (batches - 1) // self._step_schedule.batches_per_epoch
            text = f"epoch {epoch + 1}/{self._settings.epochs}"
            if self.log.losses.last is not None:
                text += f" loss {self.log.losses.last:.4f}"
            self._progress(batches, self._step_schedule.total_batches, text)

    def gather_state(self) -> dict[str, Any]:
        """What a resumed run needs to go on with the same epoch line and curve; all last stages call this, and wait."""
        self._exchange()
        return {
            "epoch_sums": finite(self._listeners.total(self._epoch_sums)),
            "curve": finite(self.log.curve),
            "validations": finite(self.log.validations),
            "reached": finite(self.log.reached),
            "sent": list(self.log.sent),
        }

    def restore(self, state: dict[str, Any]) -> None:
        """Takes up what `gather_state` of the checkpointed run returned."""
        sums = {name: _number(value) for name, value in state["epoch_sums"].items()}
        if sums:  # what was not measured from the beginning of the epoch says nothing of it
            sums = dict.fromkeys(self._names, math.nan) | sums
        self._epoch_sums = sums if self._is_logging_rank() else {}
        self.log.losses.restore((x, _number(y)) for x, y in state["curve"])
        self.log.validations = [(x, _number(y)) for x, y in state["validations"]]
        self.log.reached = [(x, _number(y)) for x, y in state.get("reached", ())]
        self.log.sent = Traffic(*state.get("sent", ()))

    def close(self) -> None:
        self.log.close()

    def info(self, line: str) -> None:
        """Log a line on the logging rank."""
        self.log.info(line)

    def warning(self, line: str) -> None:
        """Log a warning on the logging rank; by default it is printed among the progress lines."""
        if self._is_logging_rank():
            logger.warning(line, extra=STDOUT)

    def consensus(self, update: int, distance: float) -> None:
        """Record the distance between the replicas at an update."""
        self.log.event("consensus", {"update": update, "distance": distance})

    def curves(self) -> dict[str, list[tuple[float, float]]]:
        """Return the points of the summary's plots; only the logging rank has the training loss of all pipelines."""
        curve = self.log.curve if self._is_logging_rank() else []
        return {"curve": curve, "validations": self.log.validations, "reached": self.log.reached}


class NullTrainingLog:
    """The `TrainingLog` of a stage that has no loss: it records nothing."""

    own_loss = None

    def _ignore(self, *args: Any, **kwargs: Any) -> None:
        return None

    begin = joined = paused = updated = stopped = sent = validated = _ignore
    restore = close = info = warning = consensus = _ignore

    def gather_state(self) -> None:
        return None

    def curves(self) -> dict[str, list[tuple[float, float]]]:
        return {"curve": [], "validations": [], "reached": []}


def _number(value: float | None) -> float:
    """What JSON had no word for is no number."""
    return math.nan if value is None else value


CUMULATIVE = (
    GROUPS,
    "waited_s",
    "mixed_s",
    "replicas_s",
    "mixed_bytes",
    "payload_bytes",
    "broken",
)  # how names begin of what only grows


def mixed_since(before: Mapping[str, float], now: Mapping[str, float]) -> dict[str, float]:
    """What mixing did in between, from what it had done in all; the mean size is that of these groups.

    >>> mixed_since({"groups_of_2": 5, "waited_s": 1.0}, {"groups_of_2": 8, "waited_s": 1.5, "lost": 1})
    {'groups_of_2': 3, 'waited_s': 0.5, 'lost': 1, 'partner': 2.0}
    """
    since = {name: v - before.get(name, 0) if name.startswith(CUMULATIVE) else v for name, v in now.items()}
    sizes = group_sizes(since)
    count = sum(sizes.values())
    return {**since, "partner": sum(size * times for size, times in sizes.items()) / count if count else 0.0}


class LoggingRankWriter:
    """A writer that opens the real ones when this rank has something to write for the first time.

    Args:
        open_writers: whether it is the first event of the run -> the writers.
    """

    def __init__(
        self, is_logging_rank: Callable[[], bool], open_writers: Callable[[bool], tuple[ScalarWriter, ...]]
    ) -> None:
        self._is_logging_rank, self._open = is_logging_rank, open_writers
        self._events = 0
        self._writers: tuple[ScalarWriter, ...] | None = None

    def write(self, event: str, values: Mapping[str, Any]) -> None:
        self._events += 1
        if self._is_logging_rank():
            if self._writers is None:
                self._writers = self._open(self._events == 1)
            for writer in self._writers:
                self._carefully(writer, lambda writer=writer: writer.write(event, values))  # type: ignore[misc]

    def _carefully(self, writer: ScalarWriter, act: Callable[[], object]) -> None:
        """A log that cannot be written any more is no reason to end what it is about."""
        try:
            act()
        except OSError as error:
            self._writers = tuple(other for other in self._writers or () if other is not writer)
            said = f"warning: {type(writer).__name__} of this run ends here: {error.strerror or error}"
            logger.warning(said)

    def close(self) -> None:
        for writer in self._writers or ():
            self._carefully(writer, writer.close)


def _writers(
    settings: LoggingConfig, run_name: str, means: tuple[str, ...], *, append: bool
) -> tuple[ScalarWriter, ...]:
    writers: list[ScalarWriter] = [TensorBoard(Path(settings.runs) / run_name, means=means)]
    if settings.metrics is not None:
        writers.append(JsonLines(Path(settings.metrics), append=append))
    return tuple(writers)
