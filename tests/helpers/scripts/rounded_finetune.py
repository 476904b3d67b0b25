"""A fine-tune whose updates are far smaller than int8's rounding step, and the same in plain PyTorch.

As a script it takes heturun's flags, and exports its weights. If the file `kill` exists, one pipeline is killed
once. The others then train slowly until it is back.
"""

import copy
import itertools
import os
import signal
import time
from pathlib import Path

import torch
from torch import nn

import heturun

WIDTH = 128
RATE = 2e-5  # the rounding step is 7e-4
BATCH_SIZE = 16
UPDATES = 200
KILLED_AT = 40  # forwards


def pretrained():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH))


def data(replicas):
    """Return noisy samples of a model whose weights differ from the pretrained ones by a few rounding steps."""
    teacher = pretrained().requires_grad_(False)
    for matrix in (teacher[0].weight, teacher[2].weight):
        matrix += 2e-3 * torch.randn_like(matrix)
    inputs = torch.randn(UPDATES * replicas * BATCH_SIZE, WIDTH)
    return inputs, teacher(inputs) + 0.005 * torch.randn_like(inputs)


def loss(model, batch):
    return (model(batch[0]) - batch[1]).square().mean()


def remaining_loss(weights, replicas):
    """Return the loss of these weights, over that of the pretrained ones."""
    model = pretrained()
    model.load_state_dict(weights)
    samples = data(replicas)
    with torch.no_grad():
        return float(loss(model, samples) / loss(pretrained(), samples))


def plain_weights(replicas, updates=UPDATES):
    """Return the weights of replicas that take their exact mean after every update."""
    models = [pretrained() for _ in range(replicas)]
    optimizers = [torch.optim.AdamW(model.parameters(), RATE) for model in models]
    batches = zip(*(column.split(BATCH_SIZE) for column in data(replicas)), strict=True)
    for _ in range(updates):
        for model, optimizer in zip(models, optimizers, strict=True):
            optimizer.zero_grad()
            loss(model, next(batches)).backward()
            optimizer.step()
        mean = torch.stack([nn.utils.parameters_to_vector(model.parameters()) for model in models]).mean(0).detach()
        for model in models:
            nn.utils.vector_to_parameters(mean.clone(), model.parameters())
    return copy.deepcopy(models[0].state_dict())


def fit(replicas, loss=loss, **options):
    model = pretrained()
    optimizer = torch.optim.AdamW(model.parameters(), RATE)
    return heturun.fit(model, data(replicas), loss=loss, optimizer=optimizer, batch_size=BATCH_SIZE, **options)


def main():
    replicas = 3
    forwards = itertools.count()
    is_restarted = Path("killed").exists()

    def loss_with_a_kill(model, batch):
        number = next(forwards)
        if Path("kill").exists() and number == KILLED_AT:
            try:
                Path("kill").rename("killed")  # only one pipeline succeeds
            except FileNotFoundError:
                pass
            else:
                os.kill(os.getpid(), signal.SIGKILL)
        if is_restarted and number > 10:  # start-up makes the first few
            Path("back").touch()
        elif not is_restarted and Path("killed").exists() and not Path("back").exists():
            time.sleep(0.5)
        return loss(model, batch)

    fit(replicas, loss_with_a_kill).export("weights.safetensors")


if __name__ == "__main__":
    main()
