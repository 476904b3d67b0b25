"""A user's script that trains a tied model four epochs in several ways, each of which involves a V schedule."""

import json
import os
from pathlib import Path

import torch
from torch import nn

SAMPLES = 8
WORDS = 4000
RATE = 0.5
MAX_NORM = 0.3
EPOCHS = 4


class Tied(nn.Module):
    """With `counts`, its result depends on the number of its forwards."""

    def __init__(self, *, counts: bool = False) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.embed = nn.Embedding(WORDS, 8)
        self.layers = nn.ModuleList(nn.Linear(8, 8) for _ in range(3))
        self.head = nn.Linear(8, WORDS, bias=False)
        self.head.weight = self.embed.weight
        self.calls = torch.zeros(()) if counts else None

    def forward(self, words: torch.Tensor) -> torch.Tensor:
        scale = 1.0 if self.calls is None else 1 / self.calls.add_(1)
        hidden = self.embed(words).mean(1)
        for layer in self.layers:
            hidden = hidden + layer(hidden).tanh()
        return self.head(hidden * scale)


def rows() -> list[tuple[torch.Tensor, int]]:
    words = torch.randint(WORDS, (SAMPLES, 3), generator=torch.Generator().manual_seed(0))
    return [(each, int(each[0])) for each in words]


def sgd(model: nn.Module) -> torch.optim.SGD:
    return torch.optim.SGD(model.parameters(), RATE, momentum=0.5)


def plain_training() -> tuple[dict[str, torch.Tensor], list[float]]:
    """Return the state after full-batch SGD in plain PyTorch, and the loss after each step."""
    model = Tied()
    (inputs, labels) = torch.utils.data.default_collate(rows())
    losses = []
    optimizer = sgd(model)
    for _ in range(EPOCHS):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), labels).backward()
        nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM)
        optimizer.step()
        losses.append(nn.functional.cross_entropy(model(inputs), labels).item())
    return dict(model.state_dict()), losses


def main() -> None:
    import heturun

    options = {"batch_size": SAMPLES // 2, "microbatches": 2, "clip_grad_norm": MAX_NORM, "bandwidth": "1e5"}
    for epochs, pipeline in enumerate([None, None, "1f1b", "zb-v"], 1):  # each continues the one before
        model = Tied()
        more = {"checkpoint": "kept", "resume": epochs > 1, "metrics": "metrics.jsonl", "pipeline": pipeline}
        result = heturun.fit(model, rows(), val=rows(), optimizer=sgd(model), epochs=epochs, **options, **more)
    result.export("fit.safetensors")
    found = {"holds": not model.head.weight.is_meta, "fit": result.val_losses, "loop": []}
    heturun.fit(Tied(counts=True), rows(), **options)
    model = Tied()
    with heturun.Pipeline(model, sgd(model), pipeline="zb-v", **options) as pipe:
        for _ in range(EPOCHS):
            found["step"] = [pipe.step(batch) for batch in pipe.batches(rows())]
            found["loop"].append(pipe.evaluate(rows()))
        found["predicted"] = torch.as_tensor(pipe.predict(rows()).predictions).logsumexp(1).tolist()
        pipe.export("loop.safetensors")
    Path(f"rank{os.environ['RANK']}.json").write_text(json.dumps(found))


if __name__ == "__main__":
    main()
