"""Metric writers: JSON lines, TensorBoard, and a wrapper that keeps their records while a disk is full."""

import os
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from time import monotonic
from types import MappingProxyType
from typing import Any, Protocol

from torch import Tensor

from pipeline.core.io.encoding import to_json
from pipeline.core.io.markdown import escape_markdown
from pipeline.core.log import get_logger
from pipeline.errors import UserError

logger = get_logger(__name__)

MAX_WAITING_RECORDS = 100_000
MAX_RETRY_S = 60.0


class ScalarWriter(Protocol):
    """A destination for a run's metrics."""

    def write(self, event: str, values: Mapping[str, Any]) -> None:
        """Write the values of one event: settings, start, window, train, validation, or a custom name."""

    def close(self) -> None:
        """Flush and close."""


class RetryingWriter:
    """Queues records while the real writer fails, and reopens that writer to retry. A disk error never raises.

    The first retry comes with the next record, and the pauses then double. `close` makes a last attempt.

    Args:
        name: the destination's name, for the warnings.
        reopen: returns a writer that appends to the destination.
        writer: the initial writer, if one is open already.
    """

    def __init__(
        self,
        name: str,
        reopen: Callable[[], ScalarWriter],
        writer: ScalarWriter | None = None,
        *,
        clock: Callable[[], float] = monotonic,
    ) -> None:
        self._name = name
        self._reopen = reopen
        self._writer = writer
        self._clock = clock
        self._waiting = deque[tuple[str, Mapping[str, Any]]](maxlen=MAX_WAITING_RECORDS)
        self._pause_s = 0.0  # pause after the next failure; 0 while writes succeed
        self._retry_at = 0.0

    def write(self, event: str, values: Mapping[str, Any]) -> None:
        self._waiting.append((event, values))
        if self._clock() < self._retry_at:
            return
        try:
            self._write_waiting()
        except (OSError, UserError) as error:
            if not self._pause_s:
                reason = _reason(error)
                logger.warning(
                    f"warning: {self._name} cannot be written at the moment ({reason}); buffering its records"
                )
            self._retry_at = self._clock() + self._pause_s
            self._pause_s = min(MAX_RETRY_S, max(1.0, 2 * self._pause_s))
        else:
            self._pause_s = 0.0

    def _write_waiting(self) -> None:
        while self._waiting:
            if self._writer is None:
                self._writer = self._reopen()
            try:
                self._writer.write(*self._waiting[0])
            except OSError:
                with suppress(OSError):  # the writer has failed already
                    self._writer.close()
                self._writer = None
                raise
            self._waiting.popleft()

    def close(self) -> None:
        try:
            self._write_waiting()
            if self._writer is not None:
                self._writer.close()
        except (OSError, UserError) as error:
            logger.warning(f"warning: {self._name} cannot be written ({_reason(error)}); its last records are lost")
        self._waiting.clear()
        self._writer = None


def _reason(error: BaseException) -> str:
    """Return the system's error message for a failed write, or for a writer that could not be opened."""
    if isinstance(error, UserError) and error.__context__ is not None:
        error = error.__context__
    return getattr(error, "strerror", None) or str(error)


class JsonLines:
    """Writes one flat JSON object per line, unbuffered; NaN and infinity become null. A partial line is truncated away.

    Raises:
        UserError: the file cannot be written.
    """

    def __init__(self, path: str | Path, *, append: bool = False) -> None:
        try:
            Path(path).parent.mkdir(parents=True, exist_ok=True)
            self._line_break = b"\n" if append and _ends_in_mid_line(Path(path)) else b""
            self._file = open(path, "ab" if append else "wb", buffering=0)  # noqa: SIM115
        except OSError as error:
            raise UserError(f"--metrics {path}: cannot be written ({error.strerror})") from None

    def write(self, event: str, values: Mapping[str, Any]) -> None:
        plain = {name: value.item() if isinstance(value, Tensor) else value for name, value in values.items()}
        line = self._line_break + to_json({"event": event, **plain}).encode() + b"\n"
        written = 0
        try:
            while written < len(line):  # a full disk may take only the beginning
                written += os.write(self._file.fileno(), line[written:])
        except OSError:
            if written:
                with suppress(OSError):  # a pipe cannot be truncated
                    self._file.truncate(self._file.seek(-written, os.SEEK_CUR))
            raise
        self._line_break = b""

    def close(self) -> None:
        self._file.close()


def _ends_in_mid_line(path: Path) -> bool:
    """Return whether a killed worker has left half a line, which would spoil the next one."""
    if not path.is_file() or not path.stat().st_size:
        return False
    with path.open("rb") as file:
        file.seek(-1, os.SEEK_END)
        return file.read() != b"\n"


class TensorBoard:
    """Writes scalars under SDPipe's tags; x is the update for windows, consensus and eval_ metrics, else the epoch.

    Args:
        means: the names of the criterion's metrics; each gets a tag in every group of `TAG_GROUPS`.
        purge_step: the first update of a resumed run; TensorBoard hides earlier records of this and later updates.

    Raises:
        UserError: the directory cannot be written.
    """

    TAGS: Mapping[str, Mapping[str, str]] = MappingProxyType(
        {
            "train": {
                "partner": "Train/Partner",
                "replicas_s": "Replicas/waited_s",
                "staleness": "Replicas/staleness",
                "distance": "Replicas/distance",
                "mixed_bytes": "Replicas/bytes_sent",
                "payload_bytes": "Replicas/payload_bytes",
                "lost": "Replicas/lost",
            },
            "sent": {
                "bytes": "Sent/bytes",
                "payload_bytes": "Sent/payload_bytes",
                "bytes_per_update": "Sent/bytes_per_update",
                "payload_bytes_per_update": "Sent/payload_bytes_per_update",
            },
            "consensus": {"distance": "Replicas/consensus_distance"},
            "validation": {},
            "window": {
                "samples_per_s": "Performance/samples_per_s",
                "tokens_per_s": "Performance/tokens_per_s",
                "tflops_per_gpu": "Performance/tflops_per_gpu",
                "mfu": "Performance/mfu",
                "grad_norm": "Performance/grad_norm",
                "loss_scale": "Performance/loss_scale",
                "skipped_updates": "Performance/skipped_updates",
                "step_s": "Performance/step_s",
                "bubble": "Performance/bubble",
                "memory_bytes": "Performance/memory_bytes",
                "lr": "Performance/lr",
            },
        }
    )
    TAG_GROUPS: Mapping[str, str] = MappingProxyType(
        # event -> tag group of the criterion's metrics
        {"train": "Train", "validation": "Validation", "window": "Performance"}
    )

    def __init__(
        self, directory: str | Path, *, means: Iterable[str] = ("loss",), purge_step: int | None = None
    ) -> None:
        from torch.utils.tensorboard import SummaryWriter  # takes a second, and only one rank needs it

        self._tags = {event: dict(tags) for event, tags in self.TAGS.items()}
        for event, group in self.TAG_GROUPS.items():
            self._tags[event] |= {name: f"{group}/{name}" for name in means}
        try:
            if purge_step is None and not any(Path(directory).glob("events.out.tfevents.*")):
                purge_step = 0  # TensorBoard's Python reader ignores a run's first purge
            self._writer: Any = SummaryWriter(str(directory), purge_step=purge_step)
        except OSError as error:
            raise UserError(f"--runs: {directory} cannot be written ({error.strerror})") from None

    def write(self, event: str, values: Mapping[str, Any]) -> None:
        step = values.get("update" if event in ("window", "consensus") else "epoch", 0)
        if event == "settings":
            self._writer.add_text("settings", _table(values), values.get("batches", 0))
        for name, tag in self._tags.get(event, {}).items():
            if name in values:
                self._writer.add_scalar(tag, values[name], step)
        for name in values:
            if event == "validation" and name.startswith("eval_") and isinstance(values[name], int | float):
                self._writer.add_scalar(name.replace("_", "/", 1), values[name], values["update"])
            if name.startswith("samples_of_pipeline_"):
                self._writer.add_scalar(f"Replicas/{name}", values[name], step)
        sizes = group_sizes(values)
        if sizes:
            self._add_histogram("Replicas/group_size", sizes, step)
        if event in ("settings", "train", "validation"):
            self._writer.flush()

    def _add_histogram(self, tag: str, counts: Mapping[int, float], step: int) -> None:
        """Write a histogram from value counts, with one bar per value."""
        self._writer.add_histogram_raw(
            tag,
            min=min(counts),
            max=max(counts),
            num=sum(counts.values()),
            sum=sum(value * times for value, times in counts.items()),
            sum_squares=sum(value * value * times for value, times in counts.items()),
            bucket_limits=[value + 0.5 for value in sorted(counts)],
            bucket_counts=[counts[value] for value in sorted(counts)],
            global_step=step,
        )

    def close(self) -> None:
        self._writer.close()


GROUPS = "groups_of_"  # key prefix: "groups_of_N" counts the groups of N replicas that averaged weights


def group_sizes(values: Mapping[str, Any]) -> dict[int, float]:
    """Return group size -> number of replica groups of that size, from an event's values."""
    sizes = {int(name.removeprefix(GROUPS)): times for name, times in values.items() if name.startswith(GROUPS)}
    return {size: times for size, times in sorted(sizes.items()) if times}


def _table(values: Mapping[str, Any]) -> str:
    """Format the settings as a Markdown table for TensorBoard."""
    rows = (f"| {escape_markdown(name)} | {escape_markdown(str(value))} |" for name, value in values.items())
    return "\n".join(["| setting | value |", "|---|---|", *rows])
