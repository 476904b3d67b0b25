"""A user's script for hosts that join: `script.py DATA_SEED WIDTH [flags]`. It is slow while the file $SLOW exists."""

import os
import sys
import time
from unittest import mock

import torch
from torch import nn

SAMPLES, STEPS, RATE = 12, 600, 0.002  # far from convergence, so that a lost or repeated update shows


class Slow(nn.Linear):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if os.path.exists(os.environ.get("SLOW", "")):
            time.sleep(0.02 * len(x))
        return super().forward(x).tanh()


def model(width: int = 8) -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(Slow(4, width), Slow(width, width), Slow(width, 3))


def rows(seed: int = 0) -> list[tuple[torch.Tensor, int]]:
    inputs = torch.randn(SAMPLES, 4, generator=torch.Generator().manual_seed(seed))
    return [(each, at % 3) for at, each in enumerate(inputs)]


def plain_training() -> dict[str, torch.Tensor]:
    """Return the weights after full-batch SGD in plain PyTorch."""
    trained = model()
    (inputs, labels) = torch.utils.data.default_collate(rows())
    optimizer = torch.optim.SGD(trained.parameters(), lr=RATE, momentum=0.5)
    for _ in range(STEPS):
        optimizer.zero_grad()
        nn.functional.cross_entropy(trained(inputs), labels).backward()
        optimizer.step()
    return trained.state_dict()


if __name__ == "__main__":
    import heturun

    # The layers sleep, so all hosts are equally fast, whatever a matrix product takes on a busy machine.
    mock.patch("pipeline.train.profiling.benchmark._product_s", return_value=0.001).start()
    options = {"optimizer": "sgd", "learning_rate": RATE, "momentum": 0.5, "batch_size": 6, "microbatches": 3}
    result = heturun.fit(model(int(sys.argv[2])), rows(int(sys.argv[1])), epochs=STEPS, argv=sys.argv[3:], **options)
    result.export("trained.safetensors")
