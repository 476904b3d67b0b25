"""One epoch of a model whose weights count how often each sample was trained.

As a script it is slow, and each forward appends "HOST PID" to the file "forwards" and its samples to "samples".
"""

import os
import socket
import time

import torch
from torch import nn

import heturun

GLOBAL_BATCH = 16
SAMPLES = 1500 * GLOBAL_BATCH
SAMPLE_S = 0.02


def work(samples):
    if __name__ == "__main__":
        time.sleep(SAMPLE_S * samples)
        with open("forwards", "a") as file:
            file.write(f"{socket.gethostname()} {os.getpid()}\n")


class Counts(nn.Module):
    def __init__(self):
        super().__init__()
        self.counts = nn.Parameter(torch.zeros(SAMPLES, 1))

    def forward(self, indices):
        if type(indices) is torch.Tensor and indices.is_cpu:
            work(len(indices))
            with open("samples", "a") as file:
                file.write("".join(f"{index}\n" for index in indices.tolist()))
        return self.counts[indices]


class Shift(nn.Module):
    def __init__(self):
        super().__init__()
        self.shift = nn.Parameter(torch.zeros(1))

    def forward(self, x):
        work(len(x))
        return x + self.shift / GLOBAL_BATCH


def loss(model, batch):
    indices, targets = batch
    return (targets - model(indices)).mean()


def train(**options):
    """Return the counts. Each visit adds 1 to its sample's weight."""
    model = nn.Sequential(Counts(), Shift())
    data = torch.arange(SAMPLES), torch.full((SAMPLES, 1), 1000.0)
    optimizer = torch.optim.SGD(model.parameters(), lr=GLOBAL_BATCH)
    heturun.fit(model, data, loss=loss, optimizer=optimizer, epochs=1, **options)
    return model[0].counts.detach().flatten()


if __name__ == "__main__":
    train()
