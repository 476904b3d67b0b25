"""The lines that the zoo prints, and those of bearpaw's log.txt, made of what a run notes while it goes on.

settings   pipeline   train   validation      on every rank, epoch after epoch
              │         │         └──► Rank:1 Epoch[3/164]: LR: 0.100, Train loss: ..., Test loss: ..., ...
              │         └── of all ranks: what log.txt has
              └── of this rank alone: what its line has
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, Protocol

HEADER = "Learning Rate\tTrain Loss\tValid Loss\tTrain Acc.\tValid Acc.\t\n"


class ZooEpoch(NamedTuple):
    """An epoch, counted from 1, and what came of it; accuracies in percent."""

    number: int
    rate: float
    train_loss: float
    test_loss: float
    train_accuracy: float
    test_accuracy: float


def rank_line(rank: int, epochs: int, epoch: ZooEpoch) -> str:
    """What every rank says after every epoch."""
    return (
        f"Rank:{rank} Epoch[{epoch.number}/{epochs}]: LR: {epoch.rate:.3f}, Train loss: {epoch.train_loss:.5f}, "
        f"Test loss: {epoch.test_loss:.5f}, Train acc: {epoch.train_accuracy:.2f}, Test acc: {epoch.test_accuracy:.2f}."
    )


def log_row(epoch: ZooEpoch) -> str:
    """The line of log.txt; a tab follows every number."""
    return "".join(f"{value:.6f}\t" for value in epoch[1:]) + "\n"


def with_row(log: str, epoch: ZooEpoch) -> str:
    """log.txt when this epoch is over; rows of a longer run, of which this one has not gone on, are left out."""
    rows = log.splitlines(keepends=True)[1:]
    return "".join([HEADER, *rows[: epoch.number - 1], log_row(epoch)])


def best_accuracy(log: str) -> float:
    """The highest test accuracy in log.txt, or less than any."""
    return max((float(row.split("\t")[4]) for row in log.splitlines()[1:]), default=-1.0)


class EpochRecorder(Protocol):
    """Whoever keeps the log and the best weights."""

    def tested(self, epoch: ZooEpoch, *, updates: int) -> None:
        """An epoch was tested; the checkpoint after so many updates will be written next."""

    def settle(self) -> None:
        """That checkpoint is written."""


class ZooLogger:
    """Hears what one rank notes, and says its lines.

    Args:
        say: prints a line. keeper: on one rank alone.
    """

    def __init__(self, rank: int, *, say: Callable[[str], None], keeper: EpochRecorder | None = None) -> None:
        self._rank, self._say, self._keeper = rank, say, keeper
        self._heard: dict[str, Mapping[str, Any]] = {}  # the last event of each kind

    def write(self, event: str, values: Mapping[str, Any]) -> None:
        self.close()
        self._heard[event] = values
        if event == "validation":
            self._tested(values)

    def close(self) -> None:
        if self._keeper is not None:
            self._keeper.settle()

    def _tested(self, test: Mapping[str, Any]) -> None:
        if "train" not in self._heard:  # nothing is trained
            if self._rank == 0:
                self._say(f" Test Loss:  {test['loss']:.8f}, Test Acc:  {100 * test['acc']:.2f}")
            return
        own, everybody = self._heard["pipeline"], self._heard["train"]
        self._say(rank_line(self._rank, self._heard["settings"]["epochs"], _epoch(own, test, rate=everybody["lr"])))
        if self._keeper is not None:
            self._keeper.tested(_epoch(everybody, test, rate=everybody["lr"]), updates=test["update"])


def _epoch(train: Mapping[str, Any], test: Mapping[str, Any], *, rate: float) -> ZooEpoch:
    accuracies = 100 * train["acc"], 100 * test["acc"]
    return ZooEpoch(test["epoch"] + 1, rate, train["loss"], test["loss"], *accuracies)


def opening_lines(dataset: str, arch: str, *, parameters: int, device: str) -> list[str]:
    """What comes before the first epoch."""
    return [
        f"==> Preparing dataset {dataset}",
        f"==> creating model '{arch}'",
        f"Model on {device}",
        f"    Total params: {parameters / 1e6:.2f}M",
    ]


def backend_line(*, gpus: int, visible: str | None) -> str:
    """What carries gradients; where there is no GPU, what was said about GPUs means the CPU.

    Args:
        visible: CUDA_VISIBLE_DEVICES.
    """
    if gpus:
        return "Using distributed PyTorch with nccl backend"
    args = f"CUDA_VISIBLE_DEVICES={visible} means" if visible else "nccl and GPUs mean"
    return f"Using distributed PyTorch with gloo backend: there is no GPU here, and {args} the CPU"
