"""Reproduce the zoo's log lines and bearpaw's log.txt from training events.

settings   pipeline   train   validation      events on every rank, epoch after epoch
              │         │         └──► Rank:1 Epoch[3/164]: LR: 0.100, Train loss: ..., Test loss: ..., ...
              │         └── metrics over all ranks, for log.txt
              └── metrics of this rank, for its log line
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, Protocol

HEADER = "Learning Rate\tTrain Loss\tValid Loss\tTrain Acc.\tValid Acc.\t\n"


class ZooEpoch(NamedTuple):
    """The results of one epoch. `number` counts from 1, `rate` is the learning rate, accuracies are in percent."""

    number: int
    rate: float
    train_loss: float
    test_loss: float
    train_accuracy: float
    test_accuracy: float


def rank_line(rank: int, epochs: int, epoch: ZooEpoch) -> str:
    """Return the line that every rank prints after an epoch."""
    return (
        f"Rank:{rank} Epoch[{epoch.number}/{epochs}]: LR: {epoch.rate:.3f}, Train loss: {epoch.train_loss:.5f}, "
        f"Test loss: {epoch.test_loss:.5f}, Train acc: {epoch.train_accuracy:.2f}, Test acc: {epoch.test_accuracy:.2f}."
    )


def log_row(epoch: ZooEpoch) -> str:
    """Return an epoch's row of log.txt; a tab follows every number."""
    return "".join(f"{value:.6f}\t" for value in epoch[1:]) + "\n"


def with_row(log: str, epoch: ZooEpoch) -> str:
    """Return log.txt with this epoch as its last row, dropping later rows left by a run that was resumed earlier."""
    rows = log.splitlines(keepends=True)[1:]
    return "".join([HEADER, *rows[: epoch.number - 1], log_row(epoch)])


def best_accuracy(log: str) -> float:
    """Return the highest test accuracy in log.txt, or -1 if it has no rows."""
    return max((float(row.split("\t")[4]) for row in log.splitlines()[1:]), default=-1.0)


class EpochRecorder(Protocol):
    """Maintains log.txt and the best checkpoint."""

    def tested(self, epoch: ZooEpoch, *, updates: int) -> None:
        """Record a tested epoch; the checkpoint at step `updates` is written next."""

    def settle(self) -> None:
        """Finish recording the epoch, now that its checkpoint is written."""


class ZooLogger:
    """Writer that turns one rank's training events into the zoo's log lines.

    Args:
        say: prints a line.
        keeper: records epochs; given on one rank only.
    """

    def __init__(self, rank: int, *, say: Callable[[str], None], keeper: EpochRecorder | None = None) -> None:
        self._rank = rank
        self._print = say
        self._recorder = keeper
        self._last_events: dict[str, Mapping[str, Any]] = {}  # the last event of each kind

    def write(self, event: str, values: Mapping[str, Any]) -> None:
        self.close()
        self._last_events[event] = values
        if event == "validation":
            self._tested(values)

    def close(self) -> None:
        if self._recorder is not None:
            self._recorder.settle()

    def _tested(self, test: Mapping[str, Any]) -> None:
        if "train" not in self._last_events:  # evaluation only
            if self._rank == 0:
                self._print(f" Test Loss:  {test['loss']:.8f}, Test Acc:  {100 * test['acc']:.2f}")
            return
        this_rank = self._last_events["pipeline"]
        all_ranks = self._last_events["train"]
        self._print(
            rank_line(
                self._rank, self._last_events["settings"]["epochs"], _epoch(this_rank, test, rate=all_ranks["lr"])
            )
        )
        if self._recorder is not None:
            self._recorder.tested(_epoch(all_ranks, test, rate=all_ranks["lr"]), updates=test["update"])


def _epoch(train: Mapping[str, Any], test: Mapping[str, Any], *, rate: float) -> ZooEpoch:
    accuracies = 100 * train["acc"], 100 * test["acc"]
    return ZooEpoch(test["epoch"] + 1, rate, train["loss"], test["loss"], *accuracies)


def opening_lines(dataset: str, arch: str, *, parameters: int, device: str) -> list[str]:
    """Return the lines printed before the first epoch."""
    return [
        f"==> Preparing dataset {dataset}",
        f"==> creating model '{arch}'",
        f"Model on {device}",
        f"    Total params: {parameters / 1e6:.2f}M",
    ]


def backend_line(*, gpus: int, visible: str | None) -> str:
    """Return the line that names the backend; without GPUs it explains that training falls back to the CPU.

    Args:
        visible: the value of CUDA_VISIBLE_DEVICES.
    """
    if gpus:
        return "Using distributed PyTorch with nccl backend"
    requested = f"CUDA_VISIBLE_DEVICES={visible} means" if visible else "nccl and GPUs mean"
    return f"Using distributed PyTorch with gloo backend: there is no GPU here, and {requested} the CPU"
