"""Small tasks with ignored labels and unused parameters, and a plain PyTorch loop that trains them.

As a program it is one rank of a job: `python tests/helpers/references/plain_loop.py FOLDER SETTINGS_JSON`.
"""

import json
import sys
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import nn

from pipeline.cluster.world import join_world, report_failures
from pipeline.models.criterion import Classification
from pipeline.models.layered import Block, LayeredModel
from pipeline.train.plan import Task
from pipeline.train.run import train
from tests.helpers.scripts.tiny_task import ROOT, Column, Points, tiny_settings

EPOCHS = 2
RECIPE = {
    "epochs": EPOCHS, "learning_rate": 0.1, "momentum": 0.9, "weight_decay": 0.01, "lr_schedule": "constant",
    "warmup_epochs": 0.0, "validate_every": 0, "pipeline": "gpipe", "microbatches": 1,
}  # fmt: skip


class Experts(nn.Module):
    """Mixture of four linear experts, chosen by a sample's last column, which is passed on. Expert 3 is never used."""

    def __init__(self, inputs, outputs, seed, *, last=False):
        super().__init__()
        self.experts = nn.ModuleList(nn.Linear(inputs, outputs) for _ in range(4))
        self.last = last
        generator = torch.Generator().manual_seed(seed)
        for parameter in self.parameters():
            parameter.data = torch.randn(parameter.shape, generator=generator) / 2

    def forward(self, x):
        out = torch.stack([self.experts[int(row[-1])](row[:-1]) for row in x])
        return out if self.last else torch.cat((out.tanh(), x[:, -1:]), 1)


BUILDERS = (lambda: Experts(6, 8, 1), lambda: Experts(8, 3, 2, last=True))


def samples(size=44, *, ignored=True):
    """Return inputs and labels.

    In batches of 16, expert 1 is used by one sample of batch 1, and expert 2 by one of batch 2. With `ignored`, the
    second half of batch 1 has only one label that counts.
    """
    x = torch.randn(size, 7, generator=torch.Generator().manual_seed(0))
    labels = torch.arange(size) % 3
    x[:, -1] = 0
    x[1, -1] = 1
    x[30, -1] = 2
    if ignored:
        labels[8:15] = -100
        labels[17:20] = -100
    return x, labels


def task_of(x, labels, weights, *, criterion=None):
    """Return a task that reads samples in order and copies each stage's weights into `weights` after every epoch."""
    blocks = tuple(Block(str(index), f"{index}.", build) for index, build in enumerate(BUILDERS))
    data = Points(Column(x), Column(labels), len(x))

    def copy_weights(epoch, state):
        for name, tensor in state.items():
            weights[name.removeprefix("model.")] = tensor.clone()

    return Task(
        model=LayeredModel("experts", blocks, 0, 0, lambda batch: (torch.zeros(batch, 7),), None, {}),
        criterion=criterion or Classification(),
        train=data,
        val=data,
        order=lambda size, *, epoch, seed: torch.arange(size),
        on_epoch_end=copy_weights,
    )


def initial_model():
    return nn.Sequential(*(build() for build in BUILDERS))


def plain_loop(x, labels, *, batch=16):
    """Train with plain PyTorch. Return the model and the loss of every update."""
    model = initial_model()
    losses = []
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=0.01)
    for _ in range(EPOCHS):
        for inputs, targets in zip(x.split(batch), labels.split(batch), strict=True):
            optimizer.zero_grad()
            loss = F.cross_entropy(model(inputs), targets)
            loss.backward()
            optimizer.step()
            losses.append(loss.item())
    return model, losses


def main():
    folder = Path(sys.argv[1])
    weights = {}
    with report_failures():
        settings = tiny_settings(folder, **{**RECIPE, **json.loads(sys.argv[2])})
        world = join_world(settings.placement, timeout_s=60, directory=ROOT)
        train(settings, task_of(*samples(), weights), world)
        if weights:
            torch.save(weights, folder / f"stage{world.stage}.pt")


if __name__ == "__main__":
    main()
