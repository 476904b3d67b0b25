"""A small classifier on rows in a fixed order; as a script, trains it with batches of 4 on each of two pipelines."""

import os

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

X = torch.randn(48, 6, generator=torch.Generator().manual_seed(1))
Y = torch.arange(48) % 3
APIS = ["fit", "loop"]
FEW_ROWS = [1, 5]


def model_and_optimizer():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))
    return model, torch.optim.SGD(model.parameters(), 0.1, 0.9)


def plain_loop(*epochs):
    """Return the weights after these epochs, each given as the sizes of its batches."""
    model, optimizer = model_and_optimizer()
    for sizes in epochs:
        for rows in torch.arange(sum(sizes)).split(sizes):
            optimizer.zero_grad()
            F.cross_entropy(model(X[rows]), Y[rows]).backward()
            optimizer.step()
    return model.state_dict()


def train(api, batch_size, *, rows=44, drop_last=False, checkpoint=None, resume=None, **options):
    """Return the weights after two epochs of `fit`, or of a loop with `Pipeline`."""
    import heturun

    model, optimizer = model_and_optimizer()
    loader = DataLoader(TensorDataset(X[:rows], Y[:rows]), batch_size=batch_size, drop_last=drop_last)
    if api == "fit":
        heturun.fit(model, loader, optimizer=optimizer, epochs=2, checkpoint=checkpoint, resume=resume, **options)
        return model.state_dict()
    with heturun.Pipeline(model, optimizer, **options) as pipe:
        if resume:
            pipe.load(resume)
        for _ in range(pipe.epoch, 2):
            for batch in pipe.batches(loader):
                pipe.step(batch)
        if checkpoint:
            pipe.save(checkpoint)
    return model.state_dict()


def main():
    for api in APIS:
        for drop_last in (False, True):
            train(api, 4, drop_last=drop_last, max_steps=2, checkpoint=f"{api}-{drop_last}")
        for rows in FEW_ROWS:
            torch.save(train(api, 4, rows=rows), f"{api}-{rows}-{os.environ['RANK']}.pt")


if __name__ == "__main__":
    main()
