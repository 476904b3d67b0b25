"""Reproduce the log lines of cifar.py and imagenet.py from training events.

    window       Epoch: [0][ 10/196]  Training Time  0.012 ( 0.015) ... Acc@1   9.38 ( 10.02)     rank 0
    train        GPU 0, epoch 0, Average training time 12.345ms                                   every rank
    validation   *Acc@1 10.000 Acc@5 50.000                                                       rank 0

The first figure of a pair is the mean since the previous line, the one in brackets the mean of the epoch so far. Both
are over all processes.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from pipeline.report.writers import ScalarWriter

COLUMNS: Mapping[str, tuple[str, str]] = {  # metric -> (label, format)
    "step_s": ("Time", "6.3f"),
    "waited_s": ("Data", "6.3f"),
    "loss": ("Loss", ".4e"),
    "acc": ("Acc@1", "6.2f"),
    "acc5": ("Acc@5", "6.2f"),
}


class LogFormat(NamedTuple):
    """The parts of the log format in which the two scripts differ."""

    names: Mapping[str, str]
    tested: str
    times: bool  # whether every rank prints its step time


CIFAR_FORMAT = LogFormat(
    {"Time": "Training Time", "Data": "Data Time"}, "*Acc@1 {acc:.3f} Acc@5 {acc5:.3f}\n ", times=True
)
IMAGENET_FORMAT = LogFormat({}, " * Acc@1 {acc:.3f} Acc@5 {acc5:.3f}", times=False)


class RunningMeans:
    """Weighted running means of named metrics.

    >>> epoch = RunningMeans()
    >>> epoch.add({"loss": 3.0}, of=1), epoch.add({"loss": 1.0}, of=3)
    ({'loss': (3.0, 3.0)}, {'loss': (1.0, 1.5)})
    """

    def __init__(self) -> None:
        self._sums = defaultdict[str, float](float)
        self._counts = defaultdict[str, float](float)

    def add(self, means: Mapping[str, float], *, of: float) -> dict[str, tuple[float, float]]:
        """Add means taken over `of` steps or samples, and return name -> (that mean, the running mean)."""
        for name, mean in means.items():
            self._sums[name] += of * mean if of else 0.0
            self._counts[name] += of
        return {name: (mean, self._sums[name] / (self._counts[name] or 1)) for name, mean in means.items()}


def progress_line(
    line_format: LogFormat, epoch: int, batch: int, batches: int, means: Mapping[str, tuple[float, float]]
) -> str:
    """Return the progress line after batch `batch` of `batches`."""
    parts = [f"Epoch: [{epoch}][{batch:>{len(str(batches))}}/{batches}]"]
    for measured, (name, form) in COLUMNS.items():
        last, mean = means[measured]
        parts.append(f"{line_format.names.get(name, name)} {last:{form}} ({mean:{form}})")
    return "\t".join(parts)


class VisionLogger:
    """Writer that turns one rank's training events into the scripts' log lines.

    Args:
        batches: batches per epoch.
        say: prints a line.
        beside: another writer that receives the same events.
    """

    def __init__(
        self,
        rank: int,
        line_format: LogFormat,
        *,
        batches: int,
        say: Callable[[str], None],
        beside: ScalarWriter | None = None,
    ) -> None:
        self._rank = rank
        self._format = line_format
        self._batches = batches
        self._print = say
        self._next_writer = beside
        self._epoch = RunningMeans()
        self._shown = self._trained = 0  # updates at the last line, and at the end of the last epoch
        # Totals and best accuracies of this run.
        self._steps = 0
        self._seconds = 0.0
        self._best = {"acc": 0.0, "acc5": 0.0}  # accuracies in percent

    def write(self, event: str, values: Mapping[str, Any]) -> None:
        if self._next_writer is not None:
            self._next_writer.write(event, values)
        handlers = {
            "settings": self._on_settings,
            "window": self._on_window,
            "train": self._on_epoch_end,
            "validation": self._on_validation,
        }
        if event in handlers:
            handlers[event](values)

    def close(self) -> None:
        if self._next_writer is not None:
            self._next_writer.close()
        if self._format.times and self._steps:
            mean = 1000 * self._seconds / self._steps
            self._print(f"Final Statistics. GPU {self._rank}, avg training time: {mean:.3f}ms per iteration")
            if self._rank == 0:
                one, five = (f"tensor([{self._best[name]:.4f}])" for name in ("acc", "acc5"))
                self._print(f"Best top1 accuracy {one}, Best top5 accuracy {five}")

    def _on_settings(self, values: Mapping[str, Any]) -> None:
        self._shown = self._trained = values["batches"]
        if self._rank == 0 and values["batches"]:
            self._print(f"=> loaded checkpoint '{values['resume']}' (epoch {values['batches'] // self._batches})")

    def _on_window(self, values: Mapping[str, Any]) -> None:
        # waited_s is the time spent waiting for data or for other ranks
        times = {"step_s": values["step_s"], "waited_s": values["bubble"] * values["step_s"]}
        measured = {"loss": values["loss"], **{name: 100 * values[name] for name in ("acc", "acc5")}}
        known = self._epoch.add(times, of=max(1, values["update"] - self._shown))
        known |= self._epoch.add(measured, of=values["samples"])
        self._shown = values["update"]
        if self._rank == 0:
            self._print(progress_line(self._format, values["epoch"], values["batch"], self._batches, known))

    def _on_epoch_end(self, values: Mapping[str, Any]) -> None:
        steps = max(1, values["update"] - self._trained)
        self._epoch = RunningMeans()
        self._trained = values["update"]
        self._steps += steps
        self._seconds += values["seconds"]
        if self._format.times:
            mean = 1000 * values["seconds"] / steps
            self._print(f"GPU {self._rank}, epoch {values['epoch']}, Average training time {mean:.3f}ms")

    def _on_validation(self, values: Mapping[str, Any]) -> None:
        percentages = {name: 100 * values[name] for name in self._best}
        self._best = {name: max(best, percentages[name]) for name, best in self._best.items()}
        if self._rank == 0:
            self._print(self._format.tested.format(**percentages))
