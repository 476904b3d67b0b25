"""HetPipe and error-feedback SGD in one process, to tell an algorithm's shortfall from heturun's.

    apt-get install dataset-fashion-mnist
    python bench/plain_algorithms.py      about half a minute per variant

With `examples/algorithms.py`, three pipelines train the 256-128-100 perceptron on Fashion-MNIST for 8 epochs, with
batches of 128 and a cosine schedule. The first of their two stages has one layer.
"""

from __future__ import annotations

import argparse
import math
import sys
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench.efficiency_tasks import Samples, fashion_mnist
from examples import algorithms

DATA = Path("/usr/share/datasets/fashion-mnist")
WIDTHS = (784, 256, 128, 100, 10)
BATCH_SIZE = 128
EPOCHS = 8


class ScaledSign(algorithms.Int8):
    """Error feedback with each parameter's scaled sign."""

    def compress(self, values: Tensor) -> Tensor:
        return values.abs().mean() * values.sign()


class Variant(NamedTuple):
    sync: Callable[[], algorithms.Synchroniser]
    momentum: float = 0.9
    learning_rate: float = 0.05
    in_flight: tuple[int, int] = (2, 1)


HETPIPE = partial(algorithms.HetPipe, wave=2, accumulate=1, staleness=1)
VARIANTS = {
    "all-reduce, 1F1B": Variant(algorithms.AllReduce, in_flight=(1, 1)),
    "all-reduce, PipeDream": Variant(algorithms.AllReduce),
    "all-reduce, PipeDream, momentum 0.5": Variant(algorithms.AllReduce, 0.5),
    "HetPipe": Variant(HETPIPE),
    "HetPipe, momentum 0.5, rate 0.25": Variant(HETPIPE, 0.5, 0.25),
    "sign, momentum 0.5": Variant(ScaledSign, 0.5),
    "sign, momentum 0.5, rate 0.25": Variant(ScaledSign, 0.5, 0.25),
}


def standardised(images: Tensor) -> Tensor:
    return (images.flatten(1) - 73.0) / 90


def accuracy(variant: Variant, train: Samples, test: Samples) -> float:
    layers = nn.Sequential()
    for inputs, outputs in pairwise(WIDTHS):
        layers.extend([nn.Linear(inputs, outputs), nn.ReLU()])
    del layers[-1]
    batches = torch.cat([torch.randperm(len(train.labels)) for _ in range(EPOCHS)]).view(-1, BATCH_SIZE)

    def loss(index: int) -> Tensor:
        rows = batches[index]
        return nn.functional.cross_entropy(layers(standardised(train.inputs[rows])), train.labels[rows])

    model = algorithms.Model([list(layers[:1].parameters()), list(layers[1:].parameters())], loss)
    recipe = algorithms.Recipe(
        optimizer=partial(torch.optim.SGD, momentum=variant.momentum),
        learning_rate=lambda index: variant.learning_rate * (1 + math.cos(math.pi * index / len(batches))) / 2,
        in_flight=variant.in_flight,
    )
    cluster = algorithms.Cluster(model, slowdowns=(1, 1, 1), batches=len(batches), accumulate=1)
    algorithms.train(model, recipe, cluster.updates, variant.sync())
    return float((layers(standardised(test.inputs)).argmax(1) == test.labels).float().mean())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    torch.set_flush_denormal(True)  # the momenta of dead units would otherwise slow every step
    train = fashion_mnist(DATA, "train")
    test = fashion_mnist(DATA, "t10k")
    for name, variant in VARIANTS.items():
        torch.manual_seed(options.seed)
        print(f"| {name} | {accuracy(variant, train, test):.2%} |", flush=True)


if __name__ == "__main__":
    main()
