"""HetPipe and error-feedback SGD as plain loops in one process, to tell an algorithm's shortfall from heturun's.

    apt-get install dataset-fashion-mnist
    python bench/plain_algorithms.py      about 25 seconds per variant

The loops share no code with heturun. Three replicas train the 256-128-100 perceptron on Fashion-MNIST for 8 epochs,
with batches of 128 and a cosine schedule. A pipeline has two stages, so PipeDream delays the first layer's gradient by
one update.
"""

from __future__ import annotations

import argparse
import gzip
import math
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import torch
from torch import Tensor, nn

DATA = Path("/usr/share/datasets/fashion-mnist")
WIDTHS = (784, 256, 128, 100, 10)
SIZES = [size for inputs, outputs in pairwise(WIDTHS) for size in (inputs * outputs, outputs)]
FIRST_STAGE = sum(SIZES[:2])
REPLICAS = 3
BATCH_SIZE = 128
EPOCHS = 8


@dataclass(frozen=True)
class Variant:
    sync: str
    pipedream: bool = True
    momentum: float = 0.9
    learning_rate: float = 0.05
    wave: int = 2


VARIANTS = {
    "all-reduce, 1F1B": Variant("allreduce", pipedream=False),
    "all-reduce, PipeDream": Variant("allreduce"),
    "all-reduce, PipeDream, momentum 0.5": Variant("allreduce", momentum=0.5),
    "HetPipe": Variant("hetpipe"),
    "HetPipe, momentum 0.7, rate 0.15": Variant("hetpipe", momentum=0.7, learning_rate=0.15),
    "HetPipe, momentum 0.5, rate 0.25": Variant("hetpipe", momentum=0.5, learning_rate=0.25),
    "HetPipe, rate 0.025": Variant("hetpipe", learning_rate=0.025),
    "HetPipe, wave 1, momentum 0.7, rate 0.15": Variant("hetpipe", momentum=0.7, learning_rate=0.15, wave=1),
    "HetPipe, wave 1": Variant("hetpipe", wave=1),
    "sign, momentum 0.5": Variant("sign_of_gradient", momentum=0.5),
    "sign, momentum 0.5, rate 0.25": Variant("sign_of_gradient", momentum=0.5, learning_rate=0.25),
    "sign, momentum 0.5, rate 0.25, 1F1B": Variant(
        "sign_of_gradient", pipedream=False, momentum=0.5, learning_rate=0.25
    ),
    "sign, momentum before": Variant("sign_of_momentum"),
    "sign, momentum before, 1F1B": Variant("sign_of_momentum", pipedream=False),
}


def read_split(name: str) -> tuple[Tensor, Tensor]:
    def read(kind: str, header_bytes: int) -> Tensor:
        content = gzip.decompress((DATA / f"{name}-{kind}-ubyte.gz").read_bytes())
        return torch.frombuffer(bytearray(content), dtype=torch.uint8)[header_bytes:]

    pixels = read("images-idx3", 16).view(-1, WIDTHS[0])
    return (pixels - 73.0) / 90, read("labels-idx1", 8).long()


def logits_of(weights: Tensor, images: Tensor) -> Tensor:
    parameters = weights.split(SIZES)
    hidden = images
    for layer, (matrix, bias) in enumerate(zip(parameters[::2], parameters[1::2], strict=True)):
        if layer:
            hidden = hidden.relu()
        hidden = nn.functional.linear(hidden, matrix.view(len(bias), -1), bias)
    return hidden


class Replica:
    """One pipeline's state, as flat vectors."""

    def __init__(self, weights: Tensor, variant: Variant) -> None:
        self.variant = variant
        self.weights = weights
        self.previous_weights = weights
        self.pulled_weights = weights
        self.velocity = torch.zeros_like(weights)
        self.residual = torch.zeros_like(weights)

    def direction(self, images: Tensor, labels: Tensor) -> Tensor:
        """Return this replica's step for a batch. Momentum is linear, so it may be applied before the mean."""
        used_weights = self.weights.clone()
        if self.variant.pipedream:
            used_weights[:FIRST_STAGE] = self.previous_weights[:FIRST_STAGE]
        self.previous_weights = self.weights
        loss = nn.functional.cross_entropy(logits_of(used_weights.requires_grad_(), images), labels)
        (gradient,) = torch.autograd.grad(loss, used_weights)

        if self.variant.sync == "sign_of_gradient":
            gradient = self._compress(gradient)
        self.velocity.mul_(self.variant.momentum).add_(gradient)
        if self.variant.sync == "sign_of_momentum":
            return self._compress(self.velocity)
        return self.velocity

    def _compress(self, values: Tensor) -> Tensor:
        """Return each parameter's scaled sign, with error feedback."""
        self.residual += values
        sent = torch.cat([part.abs().mean() * part.sign() for part in self.residual.split(SIZES)])
        self.residual -= sent
        return sent


def train(variant: Variant, images: Tensor, labels: Tensor) -> Tensor:
    """Return the trained weights; under HetPipe, the server's."""
    layers = nn.ModuleList(nn.Linear(inputs, outputs) for inputs, outputs in pairwise(WIDTHS))
    weights = nn.utils.parameters_to_vector(layers.parameters()).detach()
    replicas = [Replica(weights, variant) for _ in range(REPLICAS)]
    order = torch.cat([torch.randperm(len(labels)) for _ in range(EPOCHS)]).view(-1, REPLICAS, BATCH_SIZE)

    for step, batches in enumerate(order):
        learning_rate = variant.learning_rate * (1 + math.cos(math.pi * step / len(order))) / 2
        for replica, batch in zip(replicas, batches, strict=True):
            direction = replica.direction(images[batch], labels[batch])
            if variant.sync != "hetpipe":
                weights = weights.sub(direction, alpha=learning_rate / REPLICAS)
                continue
            replica.weights = replica.weights.sub(direction, alpha=learning_rate)
            if (step + 1) % variant.wave == 0:
                # The pull follows the push at once, so it lacks this wave of the replicas that push later.
                weights = weights.add(replica.weights - replica.pulled_weights, alpha=1 / REPLICAS)
                replica.weights = weights
                replica.pulled_weights = weights
        if variant.sync != "hetpipe":
            for replica in replicas:
                replica.weights = weights
    return weights


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    torch.set_flush_denormal(True)  # the momenta of dead units would otherwise slow every step
    train_images, train_labels = read_split("train")
    test_images, test_labels = read_split("t10k")
    for name, variant in VARIANTS.items():
        torch.manual_seed(options.seed)
        weights = train(variant, train_images, train_labels)
        is_correct = logits_of(weights, test_images).argmax(1) == test_labels
        print(f"| {name} | {is_correct.float().mean():.2%} |", flush=True)


if __name__ == "__main__":
    main()
