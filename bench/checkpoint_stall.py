"""How long a periodic checkpoint stalls training, against the time of copying the state once.

    python bench/checkpoint_stall.py --width 2048 --rounds 5

One process trains an MLP with momentum and saves every few updates: first in the background, then synchronously, as it
does when memory is short. The stall is the time of the sync point, from the end of the drain to the next segment. The
first checkpoint also allocates the snapshot, and is shown separately. "step" is the mean time of an update, including
the slowdown from the writer thread.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from pathlib import Path
from unittest import mock

import torch
from torch.utils.data import TensorDataset

from pipeline.checkpointing import background
from pipeline.cluster.world import join_world
from pipeline.models.criterion import Classification
from pipeline.settings import Settings
from pipeline.train.loop.fit_loop import FitLoop
from pipeline.train.plan import Task
from pipeline.train.run import train
from pipeline.zoo.mlp import mlp

BATCH = 32
DEPTH = 6
CLASSES = 10


class Column(TensorDataset):
    """Rows that are indexed by (epoch, index)."""

    def __getitem__(self, key: int | tuple[int, int]) -> tuple[torch.Tensor, ...]:
        return super().__getitem__(key[1] if isinstance(key, tuple) else key)


class RandomSplit:
    """Random inputs and labels."""

    def __init__(self, size: int, width: int) -> None:
        self.inputs = Column(torch.randn(size, width))
        self.targets = Column(torch.randint(CLASSES, (size,)))
        self.size = size


def copy_s(worker: FitLoop) -> tuple[float, int]:
    """Return the median time of copying the weights and the optimiser's state to existing buffers, and their bytes."""
    tensors, _ = worker.replica_state.state_dict()
    copies = {name: tensor.clone() for name, tensor in tensors.items()}
    times = []
    for _ in range(5):
        started = time.perf_counter()
        for name, tensor in tensors.items():
            copies[name].copy_(tensor)
        times.append(time.perf_counter() - started)
    return statistics.median(times), sum(tensor.nbytes for tensor in tensors.values())


def measure(options: argparse.Namespace, *, in_background: bool) -> str:
    """Train once, and return a row of the table."""
    stalls = list[float]()
    workers = list[FitLoop]()
    on_sync_point = FitLoop.on_sync_point

    def timed(worker: FitLoop, segment: int) -> None:
        started = time.perf_counter()
        on_sync_point(worker, segment)
        stalls.append(time.perf_counter() - started)
        workers[:] = [worker]

    steps = options.every * (options.rounds + 2)
    model = mlp(inputs=options.width, width=options.width, depth=DEPTH, num_classes=CLASSES)
    task = Task(model=model, criterion=Classification(), train=RandomSplit(steps * BATCH, options.width), val=None)
    with (
        tempfile.TemporaryDirectory(dir=options.directory) as folder,
        mock.patch.object(FitLoop, "on_sync_point", timed),
        mock.patch.object(background, "has_memory_for", return_value=in_background),
    ):
        settings = Settings(
            pipeline="dp", batch_size=BATCH, epochs=1, learning_rate=0.001, log_level="warning", keep=1,
            checkpoint=f"{folder}/ck", checkpoint_every=options.every, out=f"{folder}/out", runs=f"{folder}/runs",
        )  # fmt: skip
        train(settings, task, join_world(None, timeout_s=300, directory=Path(folder)))
    (once_s, size), stall_s = copy_s(workers[0]), statistics.median(stalls[1:-1])  # the last one is waited for
    cells = (
        size / 1e6,
        1e3 * once_s,
        1e3 * stalls[0],
        1e3 * stall_s,
        stall_s / once_s,
        1e3 * workers[0].seconds / steps,
    )
    return (
        f"| {'background' if in_background else 'synchronous'} | " + " | ".join(f"{cell:.1f}" for cell in cells) + " |"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--width", type=int, default=2048, help="width of the model's layers")
    parser.add_argument("--every", type=int, default=12, help="updates between two checkpoints")
    parser.add_argument("--rounds", type=int, default=5, help="checkpoints whose median stall is shown")
    parser.add_argument("--directory", help="where to write (default: the temporary directory)")
    options = parser.parse_args()
    torch.set_num_threads(1)
    print("| written | state (MB) | copy (ms) | first stall (ms) | stall (ms) | stall / copy | step (ms) |")
    print("|---|---|---|---|---|---|---|")
    for in_background in (True, False):
        print(measure(options, in_background=in_background), flush=True)


if __name__ == "__main__":
    main()
