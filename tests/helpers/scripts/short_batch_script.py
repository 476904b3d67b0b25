"""A small model, data whose last batch is short, and a plain loop. As a script, it trains them in several ways."""

import itertools
import os

import torch
from torch import nn
from torch.utils.data import IterableDataset, default_collate

GLOBAL_BATCH = 8
EPOCHS = 2


class Net(nn.Module):
    def __init__(self, norm: bool = False) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.embed = nn.Embedding(6, 4)
        self.head = nn.Linear(4, 6, bias=False)
        self.layers = nn.ModuleList(nn.Linear(4, 4) for _ in range(2))
        self.norm = nn.BatchNorm1d(4) if norm else nn.Identity()
        self.head.weight = self.embed.weight

    def forward(self, words: torch.Tensor) -> torch.Tensor:
        hidden = self.embed(words).mean(1)
        for layer in self.layers:
            hidden = hidden + layer(hidden).tanh()
        return self.head(self.norm(hidden))


def samples(size: int) -> list[tuple[torch.Tensor, int]]:
    words = torch.randint(6, (size, 3), generator=torch.Generator().manual_seed(1))
    return [(each, index % 6) for index, each in enumerate(words)]


class Endless(IterableDataset):
    def __init__(self, size: int) -> None:
        self.samples = samples(size)

    def __iter__(self):
        return iter(self.samples)


class InOrder(Endless):
    """A stream with a length: its epochs are not shuffled."""

    def __len__(self) -> int:
        return len(self.samples)


def sgd(model: nn.Module) -> torch.optim.SGD:
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def batches(size: int, batch_size: int = GLOBAL_BATCH, epochs: int = EPOCHS) -> list[list]:
    return [samples(size)[start : start + batch_size] for start in range(0, size, batch_size)] * epochs


def plain_loop(updates: list[list], rates=None) -> dict[str, torch.Tensor]:
    """Return the weights after one step of `sgd` on each list of samples."""
    model = Net()
    optimizer = sgd(model)
    for batch, rate in zip(updates, rates or itertools.repeat(0.1), strict=False):
        inputs, labels = default_collate(batch)
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.param_groups[0]["lr"] = rate
        optimizer.step()
    return model.state_dict()


def mean_loss(model: nn.Module, batch) -> torch.Tensor:
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


def main() -> None:
    """Export the weights to NAME.safetensors for each NAME in $RUNS, which is fit-SAMPLES or loop-SAMPLES."""
    import heturun

    for name in os.environ["RUNS"].split():
        kind, size = name.split("-")
        model = Net()
        data = InOrder(int(size))
        options = {"loss": mean_loss, "batch_size": 4}
        if kind == "fit":
            heturun.fit(model, data, optimizer=sgd(model), epochs=EPOCHS, **options).export(f"{name}.safetensors")
            continue
        with heturun.Pipeline(model, sgd(model), **options) as pipe:
            for _ in range(EPOCHS):
                assert all(pipe.step(batch) > 0 for batch in pipe.batches(data))
            pipe.export(f"{name}.safetensors")


if __name__ == "__main__":
    main()
