"""A user's script for pipelines of unequal depth, and the same training in plain PyTorch.

Its first argument is a JSON file that lists the arguments of `train` for each run.
"""

import json
import os
import sys
from pathlib import Path
from typing import Any

import torch
from torch import nn

SAMPLES = 16
WORDS = 50
WIDTH = 8
ROUNDED_WIDTH = 40  # int8 sends the matrices of a narrower model exactly
MAX_NORM = 0.3
BLOCKS = 7


class Layer(nn.Module):
    """`rare` is used by one sample, and so by one pipeline; `unused` by none."""

    def __init__(self, width: int, *, norm: bool) -> None:
        super().__init__()
        self.linear, self.rare, self.unused = (nn.Linear(width, width) for _ in range(3))
        self.norm = nn.BatchNorm1d(width) if norm else nn.Identity()
        self.register_buffer("last_mean", torch.zeros(()) if norm else None, persistent=norm)

    def forward(self, hidden: torch.Tensor, is_rare: torch.Tensor) -> torch.Tensor:
        if self.last_mean is not None and self.training:
            self.last_mean.copy_(hidden.detach().mean())
        if is_rare.any():
            hidden = hidden + self.rare(hidden) * is_rare[:, None]
        return hidden + self.norm(self.linear(hidden)).tanh()


class Tied(nn.Module):
    def __init__(self, *, norm: bool = False, frozen: bool = False, wide: bool = False) -> None:
        super().__init__()
        torch.manual_seed(0)
        width = ROUNDED_WIDTH if wide else WIDTH
        self.embed = nn.Embedding(WORDS, width).requires_grad_(not frozen)
        self.layers = nn.ModuleList(Layer(width, norm=norm) for _ in range(BLOCKS - 2))
        self.head = nn.Linear(width, WORDS, bias=False)
        self.head.weight = self.embed.weight

    def forward(self, words: torch.Tensor) -> torch.Tensor:
        hidden = self.embed(words).mean(1)
        for layer in self.layers:
            hidden = layer(hidden, words[:, 0] == 0)
        return self.head(hidden)


def rows() -> list[tuple[torch.Tensor, int]]:
    words = torch.randint(1, WORDS, (SAMPLES, 3), generator=torch.Generator().manual_seed(0))
    words[5, 0] = 0
    return [(each, int(each[1])) for each in words]


def sgd(model: nn.Module) -> torch.optim.SGD:
    return torch.optim.SGD(model.parameters(), 0.3, momentum=0.5, weight_decay=0.01)


def plain_training(steps: int, **options: bool) -> tuple[dict[str, torch.Tensor], list[float]]:
    """Return the state after full-batch SGD, and the loss after each step."""
    model = Tied(**options)
    (inputs, labels) = torch.utils.data.default_collate(rows())
    losses = []
    optimizer = sgd(model)
    for _ in range(steps):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), labels).backward()
        assert nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM) > MAX_NORM
        optimizer.step()
        losses.append(nn.functional.cross_entropy(model(inputs), labels).item())
    return dict(model.state_dict()), losses


def train(name: str, argv: list[str], *, model: dict[str, bool] | None = None, **options: Any) -> None:
    """Train, export to NAME.safetensors, and save what this rank holds."""
    import heturun

    module = Tied(**(model or {}))
    if (frozen := options.pop("frozen_on_rank_0", None)) and os.environ["RANK"] == "0":
        module.get_parameter(frozen).requires_grad_(False)
    options = {"batch_size": SAMPLES // 2, "clip_grad_norm": MAX_NORM, **options}
    result = heturun.fit(module, rows(), val=rows(), optimizer=sgd(module), argv=argv, **options)
    result.export(f"{name}.safetensors")
    own = {key: each.cpu() for key, each in module.state_dict().items() if not each.is_meta}
    torch.save({"state": own, "losses": result.val_losses}, f"{name}-{os.environ['RANK']}.pt")


def check(name: str, ranks: int, steps: int | None, **options: bool) -> None:
    """Assert that two ranks hold each tensor, with equal bits, and that `steps` of a plain loop give the same."""
    from safetensors.torch import load_file

    saved = [torch.load(f"{name}-{rank}.pt") for rank in range(ranks)]
    exported = load_file(f"{name}.safetensors")
    for key, value in exported.items():
        copies = [each["state"][key] for each in saved if key in each["state"]]
        assert len(copies) >= 2 and all(torch.equal(each, value) for each in copies), key
    if steps is not None:
        weights, losses = plain_training(steps, **options)
        torch.testing.assert_close(exported, weights, atol=1e-5, rtol=0)
        for each in saved:
            torch.testing.assert_close(list(each["losses"]), losses, atol=1e-4, rtol=0)


if __name__ == "__main__":
    for run in json.loads(Path(sys.argv[1]).read_text()):
        train(argv=sys.argv[2:], **run)
