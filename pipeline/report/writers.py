"""Metric writers: JSON lines and TensorBoard."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import IO, Any, Protocol

from torch import Tensor

from pipeline.core.io.encoding import to_json
from pipeline.core.io.markdown import escape_markdown
from pipeline.errors import UserError


class ScalarWriter(Protocol):
    """A destination for a run's metrics."""

    def write(self, event: str, values: Mapping[str, Any]) -> None:
        """Write the values of one event: settings, start, window, train, validation, or a custom name."""

    def close(self) -> None:
        """Flush and close."""


class JsonLines:
    """Writes one flat JSON object per line, unbuffered; NaN and infinity become null.

    Raises:
        UserError: the file cannot be written.
    """

    def __init__(self, path: str | Path, *, append: bool = False) -> None:
        try:
            Path(path).parent.mkdir(parents=True, exist_ok=True)
            self._file: IO[str] = open(path, "a" if append else "w", encoding="utf-8", buffering=1)  # noqa: SIM115
        except OSError as error:
            raise UserError(f"--metrics {path}: cannot be written ({error.strerror})") from None

    def write(self, event: str, values: Mapping[str, Any]) -> None:
        plain = {name: value.item() if isinstance(value, Tensor) else value for name, value in values.items()}
        self._file.write(to_json({"event": event, **plain}) + "\n")

    def close(self) -> None:
        self._file.close()


class TensorBoard:
    """Writes scalars under SDPipe's tags (x = epoch), and the speed under Performance/ (x = update).

    Args:
        means: the names of the criterion's metrics; each gets a tag in every group.
        purge_step: the first update of a resumed run; TensorBoard hides what was logged from there on before.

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


GROUPS = "groups_of_"  # followed by a size, the key of the number of groups of that size


def group_sizes(values: Mapping[str, Any]) -> dict[int, float]:
    """Return the number of groups of each size among an event's values."""
    sizes = {int(name.removeprefix(GROUPS)): times for name, times in values.items() if name.startswith(GROUPS)}
    return {size: times for size, times in sorted(sizes.items()) if times}


def _table(values: Mapping[str, Any]) -> str:
    """Format the settings as a Markdown table for TensorBoard."""
    rows = (f"| {escape_markdown(name)} | {escape_markdown(str(value))} |" for name, value in values.items())
    return "\n".join(["| setting | value |", "|---|---|", *rows])
