"""The training log of a last stage: console lines, scalars, the progress bar, and the metric sums behind them.

Only last stages know losses. One of them, the logging rank, prints; the others send it their sums:

    synchronous      all make the same updates, so their sums are all-reduced whenever a line is due
    asynchronous     each sends its sums when it has some; a line shows what has arrived by then

The job's overall progress needs no exchange: it follows from the global batch index (`loading/batch_assignment.py`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from functools import partial
from pathlib import Path
from time import perf_counter
from types import MappingProxyType
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple, Protocol

from torch import Tensor

from pipeline.core.agreement import Fold
from pipeline.core.config.base import FIT
from pipeline.core.io.encoding import finite, nan_if_null
from pipeline.core.io.file_format import METRICS_FILE
from pipeline.core.log import STDOUT, get_logger
from pipeline.loading.epochs import StepSchedule
from pipeline.models.criterion import INPUT_TOKENS, Criterion
from pipeline.report.divergence import DivergenceCheck
from pipeline.report.job_totals import JobTotals, Totals, last_attempt_in
from pipeline.report.live_batch import LiveBatch
from pipeline.report.log_format import add_sums
from pipeline.report.metrics_logger import MetricsLogger, Traffic, Window
from pipeline.report.peak_memory import peak_memory_bytes
from pipeline.report.skipped_updates import OVERFLOWS, all_samples, for_means, set_aside
from pipeline.report.step_lines import StepLines
from pipeline.report.utilisation import Gpus
from pipeline.report.writers import GROUPS, JsonLines, RetryingWriter, ScalarWriter, TensorBoard, group_sizes

if TYPE_CHECKING:
    from pipeline.settings import Settings

logger = get_logger(__name__)


Row = tuple[float, Mapping[str, float]]  # the update, counted from 1, and the metric sums of its batches
READ_EVERY = 64  # the most updates whose sums stay on the device


def line_due(before: int, after: int, *, every: int, per_epoch: int) -> bool:
    """Return whether a line is due between two batch counts; one is due every `every` batches of an epoch.

    >>> [line_due(n, n + 3, every=20, per_epoch=50) for n in (15, 18, 21)]
    [False, True, False]
    """

    def lines(batches: int) -> int:
        epoch, within = divmod(batches, per_epoch)
        return epoch * (per_epoch // every) + within // every

    return lines(after) > lines(before)


class MetricsExchange(Protocol):
    """The exchange of metric sums between a job's last stages.

    Attributes:
        in_step: whether all last stages make the same updates at the same time.
    """

    in_step: bool

    def share(self, own: list[Row]) -> list[Row]:
        """Publish this pipeline's rows, and return all rows that are newly known here."""

    def total(self, sums: dict[str, float]) -> dict[str, float]:
        """Return the sums over all last stages. Collective."""

    def total_at_logging_rank(self, sums: dict[str, float]) -> dict[str, float]:
        """Return the sums over all last stages on the logging rank, and {} elsewhere. Collective."""


class LastStages(Protocol):
    """The part of `Collectives` that `SynchronousExchange` needs."""

    def agree[Record: tuple[Any, ...]](self, record: Record, *, last_stages: bool, if_cut_off: Record) -> Record: ...
    def sum_over_pipelines(self, sums: dict[str, float]) -> dict[str, float]: ...


class _UpdateSums(NamedTuple):
    by_row: Annotated[dict[int, dict[str, float]], Fold.SUM]


class SynchronousExchange:
    """The exchange when all last stages make the same updates."""

    in_step = True

    def __init__(self, collectives: LastStages) -> None:
        self._collectives = collectives
        self.total = collectives.sum_over_pipelines
        self.total_at_logging_rank = collectives.sum_over_pipelines

    def share(self, own: list[Row]) -> list[Row]:
        local = _UpdateSums({number: dict(sums) for number, (_, sums) in enumerate(own)})
        total = self._collectives.agree(local, last_stages=True, if_cut_off=local)
        return [(update, total.by_row[number]) for number, (update, _) in enumerate(own)]


class Reporter(Protocol):
    """A non-blocking channel to the logging rank, and blocking sums over pipelines."""

    def send_to_logger(self, value: Any) -> None:
        """Send a JSON value to the logging rank."""

    def received_values(self) -> list[Any]:
        """Return the values received since the last call, on the logging rank."""

    def sum_over_pipelines(self, sums: dict[str, float]) -> dict[str, float]: ...
    def sum_to_logging_rank(self, sums: dict[str, float]) -> dict[str, float]: ...


class AsynchronousExchange:
    """The exchange when pipelines run independently, and never wait to log."""

    in_step = False

    def __init__(self, post: Reporter, is_logging_rank: Callable[[], bool]) -> None:
        self._post = post
        self._is_logging_rank = is_logging_rank
        self.total = post.sum_over_pipelines
        self.total_at_logging_rank = post.sum_to_logging_rank

    def share(self, own: list[Row]) -> list[Row]:
        if not self._is_logging_rank():
            if own:
                self._post.send_to_logger([[update, finite(sums)] for update, sums in own])
            return own
        received_values = (row for rows in self._post.received_values() for row in rows)
        return own + [
            (update, {name: nan_if_null(value) for name, value in sums.items()}) for update, sums in received_values
        ]


class TrainingLog:
    """The log of one last stage. A window is what all pipelines have trained since the last line.

    Args:
        is_logging_rank: whether this rank prints and writes; it may change during the run.
        length: returns the number of samples of a global batch.
        run_name: the name of TensorBoard's directory, the same on every rank; `restore` may replace it.
        own_writer: gets every event on this rank, and two events about this pipeline alone: `update`, whose sums may
            still be on the device, and `pipeline`, the means over an epoch.
        clock: the clock, in seconds.
        recover: as for `DivergenceCheck`.
        of_updates: facts about an update, such as its global batch size, for the `start` record.
        on_window: called with the batches done and the values of every progress line.
        live_batch: tracks an elastic job's global batch as pipelines leave and join.
        loss_scale: under float16, returns the loss scale, and the overflows that this pipeline has had to report.
        flops_per_sample: those of training the model, if the log is to show how busy the GPUs are.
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
        recover: Callable[[], bool] = lambda: False,
        on_window: Callable[[int, Mapping[str, Any]], object] = lambda batches, values: None,
        of_updates: Mapping[str, Any] = MappingProxyType({}),
        live_batch: LiveBatch | None = None,
        loss_scale: Callable[[], tuple[float, int]] | None = None,
        flops_per_sample: float | None = None,
    ) -> None:
        self._flops_per_sample = flops_per_sample
        self._gpus: Gpus | None = None
        self._live: Collection[int] | None = None  # the pipelines that were live at the last update
        self._live_batch = live_batch
        self._loss_scale = loss_scale
        self._own_overflows = 0  # overflows already counted in this pipeline's sums
        self._skipped_updates = 0  # total over all pipelines
        self._step_lines: StepLines | None = None
        if settings.logs_steps:
            self._step_lines = StepLines(
                step_schedule, clock, lambda: round(self._extra_updates), only_evaluates=settings.evaluate
            )
        self._of_updates = of_updates
        self._on_window = on_window
        self._grad_norm: float | Tensor | None = None  # the last update's gradient norm
        self._settings = settings
        self._step_schedule = step_schedule
        self._is_logging_rank = is_logging_rank
        self._listeners = listeners
        self.totals = JobTotals(length, clock)
        self._rate = rate
        self._progress = progress
        self._busy_s = busy_s
        self._device = device
        self._names = criterion.names
        self._means = criterion.means
        self._watch = DivergenceCheck(settings.nan, recover)
        self._run_name = run_name
        self._resumed = resumed
        self._purge_step: int | None = None
        writers = [LoggingRankWriter(is_logging_rank, self._open_writers)]
        self._own_writer: LoggingRankWriter | None = None
        if own_writer is not None:
            self._own_writer = LoggingRankWriter(lambda: True, lambda first: (own_writer,))
            writers.append(self._own_writer)
        self.log = MetricsLogger(
            criterion,
            is_logging_rank=is_logging_rank,
            writers=tuple(writers),
            sdpipe=settings.task != FIT,
            totals=self.totals.now,
            step_lines=self._step_lines,
        )
        # Sums still on the device, and their updates.
        self._unread = Window()
        self._updates = list[float]()
        self._were_skipped = list[bool]()
        self.own_loss: float | None = None  # this pipeline's last loss read from the device
        self._own: list[Row] = []  # rows read from the device, not yet shared
        self._window: list[Row] = []  # all pipelines' rows since the last line
        self._epoch_sums: dict[str, float] = {}  # this pipeline's sums in the current epoch
        self._window_start: Totals | None = None  # None until the next update
        self._window_busy = 0.0
        self._batches = 0
        self._last_line_batch = 0  # the batch of the last line; batches that others finish just after it get no line
        self._mixed: Mapping[str, float] = {}  # the mixing statistics at the end of the last epoch

    def _open_writers(self, is_first_event: bool) -> tuple[ScalarWriter, ...]:
        """Return the TensorBoard writer and the metrics file's writer. A bad path raises only at the run's start."""
        directory = Path(self._settings.runs) / self._run_name
        open_board = partial(TensorBoard, directory, means=tuple(self._means({})))
        board = None
        if is_first_event:  # a later logging rank keeps its predecessor's points
            board = open_board(purge_step=self._purge_step)
        writers = [RetryingWriter(f"TensorBoard's {directory}", open_board, board)]

        path = self._metrics_path
        if path is not None:
            appends = self._resumed or not is_first_event

            def open_file() -> JsonLines:
                nonlocal appends
                file = JsonLines(path, append=appends)
                appends = True
                return file

            was_asked_for = is_first_event and self._settings.metrics is not None
            writers.append(RetryingWriter(str(path), open_file, open_file() if was_asked_for else None))
        return tuple(writers)

    @property
    def _metrics_path(self) -> Path | None:
        """The path of --metrics; by default a file in --out, unless the run trains nothing."""
        if self._settings.metrics is not None:
            return Path(self._settings.metrics)
        if self._settings.evaluate or self._step_schedule.start >= self._step_schedule.total_batches:
            return None
        return Path(self._settings.out) / METRICS_FILE

    @property
    def _epochs(self) -> int:
        """The epochs that the run begins, which --max-steps may make fewer than --epochs."""
        return math.ceil(self._step_schedule.total_batches / self._step_schedule.batches_per_epoch)

    @property
    def _extra_updates(self) -> float:
        return 0.0 if self._live_batch is None else self._live_batch.extra_updates

    def begin(
        self,
        batches: int,
        batch_index: int | None,
        setup: Mapping[str, Any] = MappingProxyType({}),
        gpus: Gpus | None = None,
    ) -> None:
        """Start or resume after `batches` batches, at this global batch; None if the others are already training.

        Args:
            setup: what start-up has decided, for the record of the settings.
            gpus: the job's GPUs, if all workers have one. A pipeline that joins learns them in `take_over`.
        """
        self._gpus = gpus
        if batches and batch_index is not None and _continues_run(self._settings):
            self._purge_step = self._step_schedule.updates_after(batches) + 1
        self.log.settings({**self._settings.to_values(), **setup}, batches=batches)
        if batches == 0:
            per_epoch = self._step_schedule.batches_per_epoch
            self.log.start(self._settings.epochs, per_epoch, begun_epochs=self._epochs, **self._of_updates)
        self._batches = batches
        if batch_index is not None:
            self.totals.start_at(batch_index)
            self._window_start = self.totals.now()
        self.totals.resume()
        self.log.go_on(self._step_schedule.updates_after(batches))

    def joined(self) -> None:
        """Discard the open window after this pipeline has (re)joined, since its speed would be wrong."""
        self._window_start = None
        self._window = []
        self._read(check=False)  # these losses belong to the weights from before the join
        self._watch.reset()
        if self._live_batch is not None:
            self._live_batch.joined()

    def see_pipelines(self, batches: int, live: Collection[int]) -> None:
        """Note which pipelines are `live` after `batches` batches, and say so if that changes the global batch."""
        self._live = live
        if self._live_batch is not None:
            line = self._live_batch.see(self._step_schedule.updates_after(batches), live)
            if line:
                self.warning(line)

    def finished(self, batches: int) -> None:
        """Log the number of updates at the end of a run, if it differs from the number of steps."""
        if self._live_batch is not None:
            self._live_batch.reach(self._step_schedule.updates_after(batches))
            self.info(self._live_batch.closing_line())

    def running_state(self) -> dict[str, Any]:
        """Return what a pipeline that joins needs in order to continue this log; safe to call from any thread."""
        return {**self._counters(), "gpus": self._gpus and list(self._gpus)}

    def _counters(self) -> dict[str, Any]:
        counts = {"extra_updates": self._extra_updates, "skipped_updates": self._skipped_updates}
        return {"totals": self.totals.to_values(), "sent": list(self.log.sent), **counts}

    def take_over(self, state: Mapping[str, Any], *, age_s: float) -> None:
        """Continue from the `running_state` that another pipeline had `age_s` ago."""
        self.totals.load(state["totals"], age_s=age_s)
        self.totals.resume()
        self.log.sent = Traffic(*state["sent"])
        self._gpus = None if state["gpus"] is None else Gpus(*state["gpus"])
        self._load_counts(state)

    def _load_counts(self, state: Mapping[str, Any]) -> None:
        self._skipped_updates = state.get("skipped_updates", 0)
        if self._live_batch is not None:
            self._live_batch.extra_updates = state.get("extra_updates", 0.0)

    def pause(self) -> None:
        """Exclude the time until `resume`, such as that of a validation or checkpoint, from all times and speeds."""
        self.totals.pause()

    def resume(self) -> None:
        self.totals.resume()

    def handed_back(self, batch_index: int, untrained: Collection[int]) -> None:
        """Count a segment that was stopped before `batch_index`, and has left these global batches `untrained`."""
        self.totals.reach(batch_index)
        self.totals.leave_out(untrained)

    def updated(
        self, batches: int, batch_index: int, sums: dict[str, Tensor], grad_norm: float | Tensor | None = None
    ) -> None:
        """Record an update with the `sums` of its batches, and its gradient norm if that was computed.

        The job has reached the global batch `batch_index`, which is `batches` in the step schedule.
        """
        self._grad_norm = grad_norm
        due = self._note(batches, sums)
        self.totals.reach(batch_index + 1)
        if self._window_start is None:
            self._window_start = self.totals.now()
            self.log.go_on(self._step_schedule.updates_after(self._batches))
            self._window_busy = self._busy_s()
        ends = self._listeners.in_step and self._ends_epoch(batches)
        if due or ends or (len(self._own) >= READ_EVERY and not self._listeners.in_step):
            self._exchange()
        if (due or ends) and self._window_has_samples():
            self._close_window(self._batches)
        if ends:
            self._close_epoch(batches)

    def stopped(
        self, batches: int, batch_index: int, mixing: Mapping[str, float], *, pipeline: int, samples: float
    ) -> None:
        """Close a segment that ends at `batch_index`, or `batches` in the step schedule. Collective over last stages.

        Args:
            mixing: the cumulative mixing statistics.
            samples: the samples that this pipeline has trained so far.
        """
        if self._listeners.in_step:
            return  # the last update has logged everything
        self._exchange()
        done = self._listeners.total_at_logging_rank({f"samples_of_pipeline_{pipeline}": samples})
        self._exchange()  # the others' rows were sent before their part of the sum
        self._batches = batches
        self.totals.reach(batch_index)
        if self._ends_epoch(batches):
            if self._window_has_samples() and self._window and batches > self._last_line_batch:
                self._close_window(batches)
            since = mixed_since(self._mixed, mixing)
            self._mixed = mixing
            self._close_epoch(batches, {**since, **dict(sorted(done.items()))})

    def _ends_epoch(self, batches: int) -> bool:
        return self._step_schedule.ends_epoch(batches) or batches == self._step_schedule.total_batches

    def _note(self, batches: int, sums: dict[str, Tensor]) -> bool:
        """Store an update's sums, and return whether a line is due."""
        if self._loss_scale is None:
            self._unread.add(**sums)
            self._were_skipped.append(False)
        else:
            _, overflows = self._loss_scale()
            self._unread.add(**sums, **{OVERFLOWS: overflows - self._own_overflows})
            self._own_overflows = overflows
            self._were_skipped.append(not math.isfinite(self._grad_norm or 0.0))
        update = self._step_schedule.updates_after(batches)
        self._updates.append(float(update))
        if self._own_writer is not None:
            epoch, within = divmod(batches - 1, self._step_schedule.batches_per_epoch)
            done = {"epoch": epoch, "batch": within + 1, "update": update, "lr": self._rate(update - 1), "sums": sums}
            self._own_writer.write("update", done)
        if len(self._updates) >= READ_EVERY:
            self._read()
        before = self._batches
        self._batches = max(batches, self._batches)
        self._show_progress(self._batches)
        every = self._settings.disp_batches
        per_epoch = self._step_schedule.batches_per_epoch
        return line_due(before, self._batches, every=every, per_epoch=per_epoch)

    def _read(self, *, check: bool = True) -> None:
        """Read this pipeline's sums from the device, which waits for the device."""
        new_rows: list[Row] = []
        for update, is_skipped, row in zip(self._updates, self._were_skipped, self._unread.take().each(), strict=True):
            new_rows.append((update, set_aside(row) if is_skipped else row))
        sums_read = _sum_of(new_rows)
        self._epoch_sums = add_sums(self._epoch_sums, sums_read)
        self._own += new_rows
        self._updates.clear()
        self._were_skipped.clear()
        if new_rows:
            self.own_loss = self._means(for_means(sums_read))["loss"]
        if not check:
            return
        for update, row_sums in new_rows:
            sums = for_means(row_sums)
            if sums.get("samples") == 0:  # all labels were ignored: there is no loss, and nothing has diverged
                continue
            warning = self._watch.see(update, self._means(sums)["loss"])
            if warning is not None:
                self.warning(warning)

    def _exchange(self) -> None:
        """Add the newly known rows of all pipelines to the window."""
        self._read()
        own_rows = self._own
        self._own = []
        for update, sums in self._listeners.share(own_rows):
            self._window.append((update, sums))
            self._skipped_updates += round(sums.get(OVERFLOWS, 0))
            self.log.losses.add(update, for_means(sums))

    def _window_has_samples(self) -> bool:
        start = self._window_start
        return start is not None and self.totals.now().trained_samples > start.trained_samples

    def _close_window(self, batches: int) -> None:
        """Log what all pipelines have trained since the last line."""
        assert self._window_start is not None
        now = self.totals.now()
        busy = self._busy_s()
        seconds = now.trained_s - self._window_start.trained_s
        samples = now.trained_samples - self._window_start.trained_samples
        update = self._step_schedule.updates_after(batches)
        sums = for_means(_sum_of(self._window))
        more = {} if self._grad_norm is None else {"grad_norm": float(self._grad_norm)}
        if (tokens := sums.get(INPUT_TOKENS, sums.get("words"))) and sums.get("samples") and seconds > 0:
            more["tokens_per_s"] = tokens / sums["samples"] * samples / seconds  # some pipelines' sums may be late
        if seconds > 0:
            more |= self.utilisation(samples / seconds)
        printed = list(more) if self._settings.task == FIT else []
        if self._loss_scale is not None:
            more["loss_scale"], _ = self._loss_scale()
            more["skipped_updates"] = self._skipped_updates
            printed += ["loss_scale", "skipped_updates"]
        values = self.log.window(
            epoch=(batches - 1) // self._step_schedule.batches_per_epoch,
            batch=(batches - 1) % self._step_schedule.batches_per_epoch + 1,
            update=update,
            sums=sums,
            samples=samples,
            seconds=seconds,
            lr=self._rate(update - 1),
            bubble=max(0.0, 1.0 - (busy - self._window_busy) / seconds) if seconds > 0 else 0.0,
            memory_bytes=peak_memory_bytes(self._device),
            printed=printed,
            **more,
        )
        self._window_start = now
        self._last_line_batch = batches
        self._window_busy = busy
        self._window = []
        self._on_window(batches, values)

    def utilisation(self, samples_per_s: float) -> dict[str, float]:
        """Return `Gpus.utilisation` at this speed of the live pipelines; {} if the FLOPs or the GPUs are not known."""
        if self._gpus is None or not self._flops_per_sample:
            return {}
        return self._gpus.utilisation(self._flops_per_sample * samples_per_s, self._live)

    def _close_epoch(self, batches: int, extra: Mapping[str, float] = MappingProxyType({})) -> None:
        if self._own_writer is not None:
            self._own_writer.write("pipeline", self._means(for_means(self._epoch_sums)))
        sums = self._listeners.total(self._epoch_sums)
        update = self._step_schedule.updates_after(batches)
        samples = all_samples(sums)
        skips_lost_shares = self._live_batch is not None and self._live_batch.skips
        if not self._listeners.in_step and not skips_lost_shares:  # a lost pipeline's sums are lost with it
            samples = max(samples, float(self.totals.of_epoch().trained_samples))
        self.log.epoch(
            epoch=(batches - 1) // self._step_schedule.batches_per_epoch,
            update=update,
            sums=for_means(sums),
            samples=samples,
            lr=self._rate(update - 1),
            seconds=self.totals.of_epoch().trained_s,
            **extra,
        )
        if self._step_schedule.ends_epoch(batches):  # otherwise the run ends here, and a resumed run finishes the epoch
            self._epoch_sums = {}
            self.totals.end_epoch()

    def sent(self, batches: int, more: Mapping[str, float]) -> None:
        """Log the `bytes` and `payload_bytes` that all workers have sent to replicas since the last sync point."""
        epoch = (batches - 1) // self._step_schedule.batches_per_epoch
        update = self._step_schedule.updates_after(batches)
        self.log.traffic(epoch=epoch, update=update, more=Traffic(more["bytes"], more["payload_bytes"]))

    def validated(self, batches: int, sums: dict[str, float], metrics: Mapping[str, Any]) -> None:
        """Log a validation: the `sums` of the whole first set, and further `metrics` under their `eval_` names."""
        epoch = max(0, batches - 1) // self._step_schedule.batches_per_epoch  # --evaluate may come before any batch
        update = self._step_schedule.updates_after(batches)
        trained_epochs = batches / self._step_schedule.batches_per_epoch
        self.log.validation(epoch=epoch, update=update, sums=sums, trained_epochs=trained_epochs, **metrics)

    def _show_progress(self, batches: int) -> None:
        if self._is_logging_rank():
            epoch = (batches - 1) // self._step_schedule.batches_per_epoch
            text = f"epoch {epoch + 1}/{self._epochs}"
            if self._step_lines is None and self._settings.task != FIT:  # SDPipe's lines count from 0
                text = f"Epoch[{epoch}]"
            if self.log.losses.last is not None:
                text += f" loss {self.log.losses.last:.4f}"
            if self._step_lines is None:
                self._progress(batches, self._step_schedule.total_batches, text)
            else:
                self._progress(self._step_schedule.updates_after(batches), self._step_schedule.total_updates, text)

    def gather_state(self) -> dict[str, Any]:
        """Return the state for a checkpoint: sums, curves and totals. Collective over last stages."""
        self._exchange()
        return {
            "epoch_sums": finite(self._listeners.total(self._epoch_sums)),
            "curve": finite(self.log.curve),
            "validations": finite(self.log.validations),
            "reached": finite(self.log.reached),
            **self._counters(),
            "run_name": self._run_name,
        }

    def restore(self, state: dict[str, Any]) -> None:
        """Restore the state that `gather_state` returned."""
        sums = {name: nan_if_null(value) for name, value in state["epoch_sums"].items()}
        if sums:  # a metric that was not measured from the epoch's start is NaN for that epoch
            sums = dict.fromkeys(self._names, math.nan) | sums
        self._epoch_sums = sums if self._is_logging_rank() else {}
        self.log.losses.restore((x, nan_if_null(y)) for x, y in state["curve"])
        self.log.validations = [(x, nan_if_null(y)) for x, y in state["validations"]]
        self.log.reached = [(x, nan_if_null(y)) for x, y in state.get("reached", ())]
        self.log.sent = Traffic(*state.get("sent", ()))
        self._load_counts(state)
        if "totals" in state:
            self.totals.load(state["totals"])
        if self._metrics_path is not None:
            self.totals.attempt = max(self.totals.attempt, last_attempt_in(self._metrics_path))
        self.totals.attempt += 1
        stored_name = Path(state.get("run_name", self._run_name))
        is_below_runs = not stored_name.is_absolute() and ".." not in stored_name.parts
        if is_below_runs and not self._settings.name and _continues_run(self._settings):
            self._run_name = str(stored_name)

    def close(self) -> None:
        self.log.close()

    def info(self, line: str) -> None:
        """Log a line on the logging rank."""
        self.log.info(line)

    def metrics(self, batches: int, metrics: Mapping[str, Any], *, remark: str = "") -> None:
        """Print metrics that belong to no window and no validation."""
        self.info(self.log.metrics_line(self._step_schedule.updates_after(batches), metrics) + remark)

    def warning(self, line: str) -> None:
        """Log a warning on the logging rank; by default it is printed among the progress lines."""
        if self._is_logging_rank():
            logger.warning(line, extra=STDOUT)

    def consensus(self, update: int, distance: float) -> None:
        """Record the distance between the replicas at an update."""
        self.log.event("consensus", {"update": update, "distance": distance})

    def curves(self) -> dict[str, list[Any]]:
        """Return the points of the summary's plots; only the logging rank has the training loss of all pipelines."""
        curve = self.log.curve if self._is_logging_rank() else []
        return {
            "curve": curve,
            "validations": self.log.validations,
            "reached": self.log.reached,
            "timed": self.log.timed,
        }


class NullTrainingLog:
    """The `TrainingLog` of a stage that has no loss: it records nothing."""

    own_loss = None

    def _ignore(self, *args: Any, **kwargs: Any) -> None:
        return None

    begin = joined = pause = resume = updated = stopped = handed_back = sent = validated = _ignore
    see_pipelines = finished = metrics = restore = close = info = warning = consensus = _ignore

    def gather_state(self) -> None:
        return None

    def curves(self) -> dict[str, list[Any]]:
        return {"curve": [], "validations": [], "reached": [], "timed": []}


def _sum_of(rows: Collection[Row]) -> dict[str, float]:
    """Return the correctly rounded sums of these rows."""
    names = dict.fromkeys(name for _, row in rows for name in row)
    return {name: math.fsum(row.get(name, 0.0) for _, row in rows) for name in names}


CUMULATIVE = (
    GROUPS,
    "waited_s",
    "mixed_s",
    "replicas_s",
    "mixed_bytes",
    "payload_bytes",
    "bytes_between_hosts",
    "broken",
)  # prefixes of the cumulative statistics


def mixed_since(before: Mapping[str, float], now: Mapping[str, float]) -> dict[str, float]:
    """Return the mixing statistics of an interval from the cumulative ones, with its mean group size as "partner".

    >>> mixed_since({"groups_of_2": 5, "waited_s": 1.0}, {"groups_of_2": 8, "waited_s": 1.5, "lost": 1})
    {'groups_of_2': 3, 'waited_s': 0.5, 'lost': 1, 'partner': 2.0}
    """
    since = {name: v - before.get(name, 0) if name.startswith(CUMULATIVE) else v for name, v in now.items()}
    sizes = group_sizes(since)
    count = sum(sizes.values())
    return {**since, "partner": sum(size * times for size, times in sizes.items()) / count if count else 0.0}


class LoggingRankWriter:
    """A writer that opens the real writers when this rank first logs as the logging rank.

    Args:
        open_writers: takes whether this is the run's first event, and returns the writers.
    """

    def __init__(
        self, is_logging_rank: Callable[[], bool], open_writers: Callable[[bool], tuple[ScalarWriter, ...]]
    ) -> None:
        self._is_logging_rank = is_logging_rank
        self._open = open_writers
        self._events = 0
        self._writers: tuple[ScalarWriter, ...] | None = None
        self._has_warned = False

    def write(self, event: str, values: Mapping[str, Any]) -> None:
        self._events += 1
        if self._is_logging_rank():
            if self._writers is None:
                self._writers = self._open(self._events == 1)
            for writer in self._writers:
                self._guarded(writer, lambda writer=writer: writer.write(event, values))  # type: ignore[misc]

    def _guarded(self, writer: ScalarWriter, act: Callable[[], object]) -> None:
        """Run `act`, and warn once if a script's own writer fails, since a log must not end the training."""
        try:
            act()
        except OSError as error:
            if not self._has_warned:
                logger.warning(f"warning: {type(writer).__name__} failed to write: {error.strerror or error}")
            self._has_warned = True

    def close(self) -> None:
        for writer in self._writers or ():
            self._guarded(writer, writer.close)


def _continues_run(settings: Settings) -> bool:
    """Return whether a resume continues its run, and neither evaluates it nor branches into another --checkpoint."""
    if settings.evaluate:
        return False
    if settings.attempt is None and settings.resume and settings.checkpoint:
        return Path(settings.resume).resolve().is_relative_to(Path(settings.checkpoint).resolve())
    return True
