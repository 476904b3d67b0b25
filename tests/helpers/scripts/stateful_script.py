"""A model with every kind of changing state, its training in plain PyTorch, and a script that trains it with heturun.

The script's first argument is `fit` or `loop`. It leaves `model-RANK.pt`, `export` and, for `fit`, `weights.pt`.
"""

import copy
import os
import sys

import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import IterableDataset

import heturun

BATCH = 4
RATE = 0.1
X = torch.randn(48, 4, generator=torch.Generator().manual_seed(1))
Y = torch.arange(48) % 3


class Stream(IterableDataset):
    def __iter__(self):
        return zip(X, Y, strict=True)


class Memory(nn.Module):
    """Its output depends on all its state, and that on all its earlier inputs."""

    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(4, 4)
        self.notes = {"steps": 0, "peak": None, "signs": b""}
        self.register_buffer("codes", torch.zeros(4))  # written through `.data`
        self.register_buffer("positive", torch.tensor(0))  # assigned anew
        self.register_buffer("bank", None)  # filled later, and growing
        self.register_buffer("waiting", torch.ones(2, dtype=torch.bool))  # None later
        self.register_buffer("limit", torch.tensor(float("inf")))

    def get_extra_state(self):
        return self.notes

    def set_extra_state(self, state):
        self.notes = state

    def forward(self, x):
        h = self.linear(x)
        if self.training:
            seen = h.detach()
            notes = self.notes
            self.codes.data.lerp_(seen.mean(0), 0.5)
            self.positive = self.positive + (seen > 0).sum()
            self.waiting = None
            rows = seen[seen[:, 0] >= seen[:, 0].mean()]
            self.bank = rows if self.bank is None else torch.cat([self.bank, rows])
            peak = seen.amax(0) if notes["peak"] is None else notes["peak"].maximum(seen.amax(0))
            signs = notes["signs"] + bytes([int(seen.sum() > 0)])
            self.notes = {"steps": notes["steps"] + 1, "peak": peak, "signs": signs}
        if self.bank is not None:
            h = h + self.bank.mean(0) + self.notes["peak"] / self.notes["steps"] + sum(self.notes["signs"]) / 10
        return (h + self.codes + self.positive / 100).tanh()


def build():
    torch.manual_seed(0)
    return nn.Sequential(Memory(), nn.BatchNorm1d(4), Memory(), nn.Linear(4, 3))


def batch_of(step, pipeline=0, pipelines=1):
    first = (step * pipelines + pipeline) * BATCH
    return X[first : first + BATCH], Y[first : first + BATCH]


def plain_training(steps, *, pipelines=1, shares_every=1, build=build):
    """Return the state dict after SGD on replicas that average their weights, and copy the first one's other state."""
    models = [build() for _ in range(pipelines)]
    for step in range(steps):
        for pipeline, model in enumerate(models):
            x, y = batch_of(step, pipeline, pipelines)
            model.zero_grad()
            functional.cross_entropy(model(x), y).backward()
            torch.optim.SGD(model.parameters(), RATE).step()
        for same in zip(*(model.parameters() for model in models), strict=True):
            mean = torch.stack(same).detach().mean(0)
            for parameter in same:
                parameter.data.copy_(mean)
        for model in models[1:] if (step + 1) % shares_every == 0 else ():
            for first, other in zip(models[0].modules(), model.modules(), strict=True):
                if isinstance(first, Memory):
                    other._buffers, other.notes = copy.deepcopy((first._buffers, first.notes))
    states = [model.state_dict() for model in models]
    means = {name: torch.stack([each[name] for each in states]).mean(0) for name in states[0] if "running" in name}
    return states[0] | means


def assert_same_state(found, expected):
    def comparable(value):
        if isinstance(value, dict):
            return {key: comparable(each) for key, each in value.items()}
        return (True, *value) if isinstance(value, bytes) else value

    torch.testing.assert_close(comparable(found), comparable(expected), atol=1e-5, rtol=1e-5)


def own_loop(model, export=None, **options):
    with heturun.Pipeline(model, torch.optim.SGD(model.parameters(), RATE), **options) as pipe:
        if os.path.exists("saved"):
            pipe.load("saved")
        for step in range(pipe.steps, pipe.settings.max_steps):
            pipe.step(batch_of(step, pipe.pipeline, pipe.num_pipelines))
        pipe.save("saved")
        if export:
            pipe.export(export)


def main(kind, *argv):
    model = build()
    options = {"argv": argv, "batch_size": BATCH, "microbatches": 1}
    if kind == "fit":
        sgd = {"optimizer": "sgd", "learning_rate": RATE, "momentum": 0, "lr_schedule": "constant"}
        result = heturun.fit(model, Stream(), **sgd, **options)
        if result.is_main:
            torch.save(result.weights, "weights.pt")
        result.export("export")
    else:
        own_loop(model, export="export", **options)
    if not any(each.is_meta for each in model.parameters()):
        torch.save(model.state_dict(), f"model-{os.environ.get('RANK', 0)}.pt")


if __name__ == "__main__":
    main(*sys.argv[1:])
