"""A user's script for `heturun.fit`, and the same training as a plain loop.

The model has a tied and a frozen weight, and defines its layers in another order than it calls them. Rank $VICTIM is
killed after its 21st update.
"""

import copy
import os
import signal

import torch
from torch import nn

from tests.helpers.references.streaming_loop import StreamingLoop

WORDS = 24
WIDTH = 8
BATCH = 4
RATE = 0.02
CLIP = 1.0


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(4))
        self.embed = nn.Embedding(WORDS, WIDTH)
        self.head = nn.Linear(WIDTH, WORDS, bias=False)
        self.head.weight = self.embed.weight
        self.layers[1].bias.requires_grad_(False)

    def forward(self, words: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        hidden = self.embed(words).mean(1)
        for layer in self.layers:
            hidden = hidden + layer(hidden).tanh()
        return {"loss": nn.functional.cross_entropy(self.head(hidden), labels)}


def make_model() -> Model:
    """Return the model in float64, so that rounding errors do not move a value to the next level of a quantiser."""
    torch.manual_seed(0)
    return Model().double()


def rows(count: int) -> list[dict[str, torch.Tensor]]:
    words = torch.randint(WORDS, (count, 3), generator=torch.Generator().manual_seed(1))
    return [{"words": each, "labels": each[0]} for each in words]


def plain_training(updates: int, ends: tuple[int, ...], sizes: tuple[int, ...], **options: object) -> Model:
    """Return the model after `updates` updates of replicas with these batch sizes; segments end after `ends`."""
    models = [copy.deepcopy(make_model()) for _ in sizes]
    data = iter(rows(updates * sum(sizes)))
    trained = [[each for each in model.parameters() if each.requires_grad] for model in models]
    optimizers = [torch.optim.AdamW(each, lr=RATE, weight_decay=0.0) for each in trained]
    loop = StreamingLoop(trained, samples=sizes, **options)
    for update in range(1, updates + 1):
        for model, optimizer, size in zip(models, optimizers, sizes, strict=True):
            optimizer.zero_grad()
            model(**torch.utils.data.default_collate([next(data) for _ in range(size)]))["loss"].backward()
            nn.utils.clip_grad_norm_(model.parameters(), CLIP)
            optimizer.step()
        loop.after_update()
        if update in (*ends, updates):
            loop.end_segment()
    return models[0]


def prepare() -> tuple[Model, list[dict[str, torch.Tensor]], torch.optim.Optimizer]:
    """Return the model in $DTYPE, $SAMPLES samples and the optimiser."""
    model = make_model().to(getattr(torch, os.environ.get("DTYPE", "float64")))
    optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], RATE, weight_decay=0.0)
    if os.environ.get("VICTIM") == os.environ["RANK"]:
        steps = iter(range(20))
        optimizer.register_step_post_hook(lambda *_: next(steps, None) is None and os.kill(os.getpid(), signal.SIGKILL))
    return model, rows(int(os.environ["SAMPLES"])), optimizer


def main() -> None:
    import heturun

    model, data, optimizer = prepare()
    options = {"batch_size": BATCH, "clip_grad_norm": CLIP, "sampler": range(len(data)), "epochs": 1}
    result = heturun.fit(model, data, val=rows(8), optimizer=optimizer, **options)
    result.export("out/model.safetensors")
    if result.is_main:
        print(f"validation loss {result.val_loss!r}")


if __name__ == "__main__":
    main()
