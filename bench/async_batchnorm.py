"""Why a BatchNorm network's validation varies under asynchronous SGD, shown by a plain loop in one process.

    python bench/async_batchnorm.py      about a minute

Four replicas train two convolutions on the digits with the defaults of `dist_async`: 8 epochs, of which one warms up to
a rate of 0.1, and no momentum. Only the data come from heturun. The runs of a row differ only in the order in which
gradients arrive. Each is validated with the mean of the replicas' running statistics, as in heturun, and with
statistics that are recomputed for the final weights.
"""

from __future__ import annotations

import argparse
import copy
import random
from collections.abc import Sequence
from statistics import median

import torch
from torch import Tensor, nn
from torch.utils.data import default_collate

from pipeline import datasets
from pipeline.datasets.base import Split

REPLICAS = 4
BATCH_SIZE = 33
EPOCHS = 8
LEARNING_RATE = 0.1
WEIGHT_DECAY = 5e-4
TIMINGS = {"regular": 0.1, "irregular": 1.5}
Batch = tuple[Tensor, Tensor]


def make_model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Conv2d(3, 16, 3, padding=1), nn.BatchNorm2d(16), nn.ReLU(),
        nn.Conv2d(16, 32, 3, stride=2, padding=1), nn.BatchNorm2d(32), nn.ReLU(),
        nn.Flatten(), nn.Linear(32 * 4 * 4, 10),
    )  # fmt: skip


def read_epoch(split: Split, epoch: int) -> Batch:
    """Return all images, with this epoch's augmentation, and their labels."""
    order = random.Random(epoch).sample(range(split.size), split.size)
    images, labels = default_collate([(*split.inputs[epoch, index], *split.targets[index]) for index in order])
    return images, labels


def train(epochs: Sequence[Batch], sigma: float, timing: random.Random) -> nn.Module:
    """Return the server's model. The steps' durations are log-normal, with this `sigma`."""
    server = make_model()
    for epoch, (images, labels) in enumerate(epochs):
        replicas = [copy.deepcopy(server) for _ in range(REPLICAS)]
        arrivals = {replica: timing.lognormvariate(0, sigma) for replica in replicas}
        for start in range(0, len(labels), BATCH_SIZE):
            replica = min(replicas, key=arrivals.__getitem__)
            arrivals[replica] += timing.lognormvariate(0, sigma)
            batch = slice(start, start + BATCH_SIZE)
            nn.functional.cross_entropy(replica(images[batch]), labels[batch]).backward()
            learning_rate = LEARNING_RATE * min(1, epoch + start / len(labels))
            for served, local in zip(server.parameters(), replica.parameters(), strict=True):
                served.data -= learning_rate * (local.grad + WEIGHT_DECAY * served.data)
                local.data.copy_(served.data)
                local.grad = None
        for name, buffer in server.named_buffers():
            buffer.copy_(sum(replica.get_buffer(name) for replica in replicas) / REPLICAS)
    return server


def accuracy_of(model: nn.Module, images: Tensor, labels: Tensor) -> float:
    is_correct = model.eval()(images).argmax(1) == labels
    return float(is_correct.float().mean())


def spread(accuracies: Sequence[float]) -> str:
    return f"{median(accuracies):.1%} ({min(accuracies):.1%} to {max(accuracies):.1%})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=8)
    options = parser.parse_args()
    splits = datasets.load("digits", image_size=8, seed=0)
    epochs = [read_epoch(splits.train, epoch) for epoch in range(EPOCHS)]
    last_images, _ = epochs[-1]
    validation = read_epoch(splits.val, 0)
    print("| steps | running statistics | recomputed statistics |\n|---|---|---|")
    for name, sigma in TIMINGS.items():
        with_running = []
        with_recomputed = []
        for run in range(options.runs):
            model = train(epochs, sigma, random.Random(run))
            with_running.append(accuracy_of(model, *validation))
            torch.optim.swa_utils.update_bn([last_images], model)
            with_recomputed.append(accuracy_of(model, *validation))
        print(f"| {name} | {spread(with_running)} | {spread(with_recomputed)} |", flush=True)


if __name__ == "__main__":
    main()
