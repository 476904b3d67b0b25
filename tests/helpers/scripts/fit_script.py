"""A user's script: an unseeded model with a tied, a frozen and a random constant tensor, trained by `heturun.fit`.

$FIT_KEYWORDS holds further keyword arguments as JSON, and $FIT_CASE selects a variation.
"""

import json
import os

import torch
from torch import nn

SAMPLES = 16
WORDS = 12
RATE = 0.5


class Tied(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(WORDS, 8)
        self.layers = nn.ModuleList(nn.Linear(8, 8) for _ in range(2))
        self.head = nn.Linear(8, WORDS, bias=False)
        self.head.weight = self.embed.weight
        self.layers[1].requires_grad_(False)
        self.register_buffer("shift", torch.randn(8))

    def forward(self, words: torch.Tensor) -> torch.Tensor:
        hidden = self.embed(words).mean(1)
        for layer in self.layers:
            hidden = hidden + layer(hidden).tanh()
        return self.head(hidden + self.shift)


def rows(seed: int = 0) -> list[tuple[torch.Tensor, int]]:
    words = torch.randint(WORDS, (SAMPLES, 3), generator=torch.Generator().manual_seed(seed))
    return [(each, int(each[0])) for each in words]


def plain_training(model: nn.Module, steps: int) -> dict[str, torch.Tensor]:
    """Return the state after full-batch SGD in plain PyTorch."""
    inputs, labels = torch.utils.data.default_collate(rows())
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    for _ in range(steps):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
    return model.state_dict()


def main() -> None:
    import heturun

    rank = int(os.environ.get("RANK", "0"))
    case = os.environ.get("FIT_CASE", "")
    keywords = {"optimizer": "sgd", "learning_rate": RATE, "momentum": 0, "epochs": 3}
    keywords |= json.loads(os.environ.get("FIT_KEYWORDS", "{}"))
    for _ in range(2 if case == "twice" else 1):
        torch.manual_seed(int.from_bytes(os.urandom(4), "big"))
        model = Tied()
        if rank == 0:
            torch.save(model.state_dict(), "initial.pt")
        data = rows(rank if case == "other data" else 0)
        result = heturun.fit(model, data, val=rows(), batch_size=8, **keywords)
    if result.is_main or case != "only main":
        result.export("tuned.safetensors")
    held = sorted(name for name, each in model.named_parameters() if not each.is_meta)
    with open(f"rank{rank}.json", "w") as file:
        json.dump({"is_main": result.is_main, "held": held, "steps": result.steps, "val_loss": result.val_loss}, file)


if __name__ == "__main__":
    main()
