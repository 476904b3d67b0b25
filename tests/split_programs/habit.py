"""The registry of the programs with one habit each, and the loop that most of them use."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import torch
import torch.nn.functional as F

from tests.split_programs.loops import CLASSES, WIDTH, Loop


@dataclass(frozen=True)
class Habit:
    function: Callable
    partition: str | None
    refusal: str | None
    gpu: bool
    tolerance: float
    alone: bool
    needs: str | None  # a module that is slow to import
    models: int = 1  # that are cut
    repeats: bool = False  # whether the stages must repeat its start
    calls_locally: bool = False  # whether a call runs in the program
    says: str = ""  # why it cannot always be compared, as a warning must say once
    resume = None

    def __call__(self, folder: Path):
        return self.function(folder)


HABITS: dict[str, Habit | Loop] = {}  # of the modules that have been imported


def habit(partition="2,3", *, refusal=None, gpu=False, tolerance=1e-5, alone=False, needs=None, **expected):
    def register(function):
        HABITS[function.__name__] = Habit(function, partition, refusal, gpu, tolerance, alone, needs, **expected)
        return function

    return register


def batch():
    return torch.randint(CLASSES, (4,)), torch.randn(4, WIDTH)


def plain_loss(model):
    tokens, features = batch()
    return F.cross_entropy(model(tokens, features), tokens)


def train(model, loss_of=plain_loss, *, between=lambda: None, optimizer=None, steps=2):
    """Train with accumulation, and call `between` after each backward."""
    optimizer = optimizer or torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    losses = []
    for _ in range(steps):
        for _ in range(2):
            loss = loss_of(model)
            loss.backward()
            losses.append(loss.item())
            between()
        optimizer.step()
        optimizer.zero_grad()
    return {"losses": losses, "weights": {name: value.cpu() for name, value in model.state_dict().items()}}
