"""A tiny task for tests of the training loop: an MLP that classifies random points.

As a script it is one rank of a job: `python tests/helpers/scripts/tiny_task.py FOLDER SETTINGS_JSON TASK_JSON`.
"""

import json
import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from pipeline.cluster.world import join_world, report_failures
from pipeline.models.criterion import Classification
from pipeline.settings import Settings
from pipeline.train.plan import Task
from pipeline.train.run import deadline, train
from pipeline.zoo.mlp import mlp

ROOT = Path(__file__).resolve().parents[3]
BLOCKS = 8


@dataclass(frozen=True)
class Column:
    """The inputs or the targets of a data set, indexed by `index` or `(epoch, index)`."""

    rows: Tensor

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, key: Any) -> tuple[Tensor, ...]:
        return (self.rows[key[1] if isinstance(key, tuple) else key],)


@dataclass(frozen=True)
class Points:
    """`size` points in 12 dimensions, with one of 5 labels that a linear map decides."""

    inputs: Column
    targets: Column
    size: int

    @staticmethod
    def make(size: int, seed: int) -> Points:
        generator = torch.Generator().manual_seed(seed)
        points = torch.randn(size, 12, generator=generator)
        truth = torch.randn(12, 5, generator=torch.Generator().manual_seed(0))
        return Points(Column(points), Column((points @ truth).argmax(1)), size)


class Masked(Classification):
    """Cross entropy averaged over the unmasked samples, whose number varies between batches as in BERT."""

    def __init__(self) -> None:
        super().__init__()
        self.uneven = True

    def count(self, targets: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
        return (_unmasked(targets[0]).sum().float(),)

    def __call__(
        self, outputs: tuple[Tensor, ...], targets: tuple[Tensor, ...], counts: tuple[Tensor, ...]
    ) -> tuple[Tensor, dict[str, Tensor]]:
        kept = _unmasked(targets[0])
        return super().__call__((outputs[0][kept],), (targets[0][kept],), counts)


def _unmasked(labels: Tensor) -> Tensor:
    return labels % 5 > 1


def tiny_task(
    *,
    batchnorm: bool = False,
    dropout: float = 0.0,
    train_size: int = 44,
    val_size: int = 21,
    masked: bool = False,
) -> Task:
    model = mlp(
        inputs=12, width=16, depth=BLOCKS, num_classes=5, activation="tanh", batchnorm=batchnorm, dropout=dropout
    )
    train_points = Points.make(train_size, 1)
    val_points = Points.make(val_size, 2)
    return Task(model=model, criterion=Masked() if masked else Classification(), train=train_points, val=val_points)


def even_cut(stages: int) -> str:
    """Return an even --partition. A profiled one varies between runs, and with it PipeDream's staleness."""
    return ",".join(str(BLOCKS // stages + (stage < BLOCKS % stages)) for stage in range(stages))


def tiny_settings(folder: Path, **values: Any) -> Settings:
    """Return the settings of a short run that writes into `folder`."""
    defaults: dict[str, Any] = {
        "batch_size": 8, "epochs": 2, "learning_rate": 0.05, "disp_batches": 2, "pipeline": "1f1b", "microbatches": 2,
        "runs": str(folder / "runs"), "out": str(folder / "out"), "metrics": str(folder / "metrics.jsonl"),
        "lr_schedule": "cosine", "warmup_epochs": 0.5, "timeout": 60.0,
    }  # fmt: skip
    return Settings(**{**defaults, **values})


def run_here(folder: Path, *, task: dict[str, Any] | None = None, **values: Any) -> Settings:
    """Train the tiny task in this process, as the only rank."""
    settings = tiny_settings(folder, **values)
    train(settings, tiny_task(**(task or {})), join_world(None, timeout_s=60, directory=ROOT))
    return settings


def losses(folder: Path) -> list[float]:
    """Return the loss of every batch, from the run's summary."""
    curve = json.loads((folder / "out" / "summary.json").read_text())["curve"]
    return [loss for _, loss in curve]


def main() -> None:
    folder = Path(sys.argv[1])
    values = json.loads(sys.argv[2])
    task = json.loads(sys.argv[3])
    torch.set_num_threads(1)
    with report_failures():
        settings = tiny_settings(folder, **values)
        world = join_world(settings.placement, timeout_s=deadline(settings), directory=ROOT)
        train(settings, tiny_task(**task), world)
        assert count_gloo_groups() <= 1, (
            "Gloo groups other than the first are still alive, which can abort Python at exit"
        )


def count_gloo_groups() -> int:
    """Count this process's Gloo process groups by their threads; 0 without /proc.

    The first group is never freed: modules that torch imports lazily hold it in default arguments.
    """
    names = []
    for thread in Path("/proc/self/task").glob("*"):
        with suppress(FileNotFoundError, ProcessLookupError):  # it has ended since
            names.append((thread / "comm").read_text())
    return names.count("gloo_tcp_loop\n")


if __name__ == "__main__":
    main()
