"""The lines that cifar.py and imagenet.py print, made of what a run notes while it goes on.

    window       Epoch: [0][ 10/196]  Training Time  0.012 ( 0.015) ... Acc@1   9.38 ( 10.02)     the first rank
    train        GPU 0, epoch 0, Average training time 12.345ms                                   every rank
    validation   *Acc@1 10.000 Acc@5 50.000                                                       the first rank

The first number is that of the batches since the last line, that in brackets of the epoch so far, over all processes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from pipeline.report.writers import ScalarWriter

SHOWN: Mapping[str, tuple[str, str]] = {  # what is measured -> what it is called, and how it is written
    "step_s": ("Time", "6.3f"),
    "waited_s": ("Data", "6.3f"),
    "loss": ("Loss", ".4e"),
    "acc": ("Acc@1", "6.2f"),
    "acc5": ("Acc@5", "6.2f"),
}


class LogFormat(NamedTuple):
    """Where the two scripts differ."""

    names: Mapping[str, str]
    tested: str
    times: bool  # whether every rank says how long its steps took


CIFAR_FORMAT = LogFormat(
    {"Time": "Training Time", "Data": "Data Time"}, "*Acc@1 {acc:.3f} Acc@5 {acc5:.3f}\n ", times=True
)
IMAGENET_FORMAT = LogFormat({}, " * Acc@1 {acc:.3f} Acc@5 {acc5:.3f}", times=False)


class RunningMeans:
    """Means of the last steps, and of all steps so far.

    >>> epoch = RunningMeans()
    >>> epoch.add({"loss": 3.0}, of=1), epoch.add({"loss": 1.0}, of=3)
    ({'loss': (3.0, 3.0)}, {'loss': (1.0, 1.5)})
    """

    def __init__(self) -> None:
        self._sums, self._counts = defaultdict[str, float](float), defaultdict[str, float](float)

    def add(self, means: Mapping[str, float], *, of: float) -> dict[str, tuple[float, float]]:
        """name -> (what was given, the mean so far); of: how many steps or samples these are the means of."""
        for name, mean in means.items():
            self._sums[name] += of * mean if of else 0.0
            self._counts[name] += of
        return {name: (mean, self._sums[name] / (self._counts[name] or 1)) for name, mean in means.items()}


def progress_line(
    wording: LogFormat, epoch: int, batch: int, batches: int, means: Mapping[str, tuple[float, float]]
) -> str:
    """What is said of an epoch on its way, after `batch` of its `batches`."""
    parts = [f"Epoch: [{epoch}][{batch:>{len(str(batches))}}/{batches}]"]
    for measured, (name, form) in SHOWN.items():
        last, mean = means[measured]
        parts.append(f"{wording.names.get(name, name)} {last:{form}} ({mean:{form}})")
    return "\t".join(parts)


class VisionLogger:
    """Hears what one rank notes, and says its lines.

    Args:
        batches: of an epoch. say: prints a line. beside: who hears the same.
    """

    def __init__(
        self,
        rank: int,
        wording: LogFormat,
        *,
        batches: int,
        say: Callable[[str], None],
        beside: ScalarWriter | None = None,
    ) -> None:
        self._rank, self._wording, self._batches, self._say, self._beside = rank, wording, batches, say, beside
        self._epoch = RunningMeans()
        self._shown = self._trained = 0  # updates at the last line, and at the end of the last epoch
        self._steps, self._seconds = 0, 0.0  # of this run
        self._best = {"acc": 0.0, "acc5": 0.0}  # in percent

    def write(self, event: str, values: Mapping[str, Any]) -> None:
        if self._beside is not None:
            self._beside.write(event, values)
        hearers = {"settings": self._begun, "window": self._went, "train": self._ended, "validation": self._tested}
        if event in hearers:
            hearers[event](values)

    def close(self) -> None:
        if self._beside is not None:
            self._beside.close()
        if self._wording.times and self._steps:
            mean = 1000 * self._seconds / self._steps
            self._say(f"Final Statistics. GPU {self._rank}, avg training time: {mean:.3f}ms per iteration")
            if self._rank == 0:
                one, five = (f"tensor([{self._best[name]:.4f}])" for name in ("acc", "acc5"))
                self._say(f"Best top1 accuracy {one}, Best top5 accuracy {five}")

    def _begun(self, values: Mapping[str, Any]) -> None:
        self._shown = self._trained = values["batches"]
        if self._rank == 0 and values["batches"]:
            self._say(f"=> loaded checkpoint '{values['resume']}' (epoch {values['batches'] // self._batches})")

    def _went(self, values: Mapping[str, Any]) -> None:
        times = {"step_s": values["step_s"], "waited_s": values["bubble"] * values["step_s"]}  # for data, and others
        measured = {"loss": values["loss"], **{name: 100 * values[name] for name in ("acc", "acc5")}}
        known = self._epoch.add(times, of=max(1, values["update"] - self._shown))
        known |= self._epoch.add(measured, of=values["samples"])
        self._shown = values["update"]
        if self._rank == 0:
            self._say(progress_line(self._wording, values["epoch"], values["batch"], self._batches, known))

    def _ended(self, values: Mapping[str, Any]) -> None:
        steps = max(1, values["update"] - self._trained)
        self._epoch, self._trained = RunningMeans(), values["update"]
        self._steps, self._seconds = self._steps + steps, self._seconds + values["seconds"]
        if self._wording.times:
            mean = 1000 * values["seconds"] / steps
            self._say(f"GPU {self._rank}, epoch {values['epoch']}, Average training time {mean:.3f}ms")

    def _tested(self, values: Mapping[str, Any]) -> None:
        found = {name: 100 * values[name] for name in self._best}
        self._best = {name: max(best, found[name]) for name, best in self._best.items()}
        if self._rank == 0:
            self._say(self._wording.tested.format(**found))
