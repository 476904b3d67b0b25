"""A small transformer on two replicas, for `bench/diloco.py`: byte_transformer.py TEXT [flags]."""

import sys
from pathlib import Path

import torch
from torch import Tensor, nn

import heturun

CONTEXT = 32
WIDTH = 64
LAYERS = 2
BATCH = 16
STEPS = 1536


class Transformer(nn.Module):
    """Predicts the next byte; (batch, context) -> the loss."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(256, WIDTH)
        self.position = nn.Embedding(CONTEXT, WIDTH)
        layer = {"dim_feedforward": 4 * WIDTH, "dropout": 0.0, "batch_first": True, "norm_first": True}
        self.layers = nn.ModuleList(nn.TransformerEncoderLayer(WIDTH, 4, **layer) for _ in range(LAYERS))
        self.norm = nn.LayerNorm(WIDTH)
        self.head = nn.Linear(WIDTH, 256)

    def forward(self, text: Tensor, labels: Tensor) -> dict[str, Tensor]:
        hidden = self.embed(text) + self.position.weight
        mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT)
        for layer in self.layers:
            hidden = layer(hidden, mask, is_causal=True)
        return {"loss": nn.functional.cross_entropy(self.head(self.norm(hidden)).flatten(0, 1), labels.flatten())}


def windows(text: Tensor, starts: list[int]) -> list[dict[str, Tensor]]:
    return [{"text": text[at : at + CONTEXT], "labels": text[at + 1 : at + 1 + CONTEXT]} for at in starts]


def main() -> None:
    path, *flags = sys.argv[1:]
    torch.manual_seed(0)  # --seed changes only the order of the samples
    text = torch.frombuffer(bytearray(Path(path).read_bytes()), dtype=torch.uint8).long()
    model = Transformer()
    split = len(text) * 9 // 10
    train = windows(text, torch.randint(split - CONTEXT, (STEPS * 2 * BATCH,)).tolist())
    val = windows(text, list(range(split, len(text) - CONTEXT - 1, CONTEXT)))
    options = {"learning_rate": 3e-3, "lr_schedule": "linear", "warmup_ratio": 0.03, "clip_grad_norm": 1.0}
    heturun.fit(model, train, val=val, batch_size=BATCH, epochs=1, argv=flags, **options)


if __name__ == "__main__":
    main()
