"""`unequal_script.py` with local steps, and the same recurrence in plain PyTorch.

Its first argument is a JSON object of keywords for `heturun.fit`. Partial reduce gets full groups.
"""

import json
import sys
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import nn

from tests.helpers.scripts import unequal_script
from tests.helpers.scripts.unequal_script import MAX_NORM, SAMPLES, Tied, rows, sgd

BATCH = 2
UPDATES = SAMPLES // BATCH // 2  # of a pipeline in an epoch


def train(name: str, argv: list[str], **options: Any) -> None:
    from pipeline.sync.model_averaging.partial_reduce import PartialReduce

    PartialReduce.partners = "all"
    PartialReduce.equal_batches = True
    unequal_script.train(name, argv, batch_size=BATCH, sampler=range(SAMPLES), **options)


def dispatched(*folders: str) -> list[list[int]]:
    """Return the batches that each pipeline was given, from the event logs of successive runs."""
    lines = ([Path(each, f"p{p}.s0.i0.jsonl").read_text().splitlines() for each in folders] for p in range(2))
    events = ([json.loads(line) for run in runs for line in run] for runs in lines)
    return [[event["ticket"] for event in own if event["event"] == "update"] for own in events]


def plain_training(batches: list[list[int]], *, every: int, diloco: bool = False) -> dict[str, torch.Tensor]:
    """Average two models after `every` updates, with DiLoCo's outer step or without, and after each epoch."""
    models = [Tied(), Tied()]
    anchor = Tied()
    data = rows()
    optimizers = [sgd(model) for model in models]
    outer = torch.optim.SGD(anchor.parameters(), 0.7, momentum=0.9, nesterov=True)
    clipped = 0
    for step, indices in enumerate(zip(*batches, strict=True), 1):
        for model, optimizer, index in zip(models, optimizers, indices, strict=True):
            start = index * BATCH % SAMPLES
            inputs, labels = torch.utils.data.default_collate(data[start : start + BATCH])
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs), labels).backward()
            clipped += int(nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM) > MAX_NORM)
            optimizer.step()
        if step % every and step % UPDATES:
            continue
        means = [(one + two).detach() / 2 for one, two in zip(*(each.parameters() for each in models), strict=True)]
        if diloco and step % every == 0:
            for parameter, mean in zip(anchor.parameters(), means, strict=True):
                parameter.grad = parameter.detach() - mean
            outer.step()
            means = [parameter.detach() for parameter in anchor.parameters()]
        for model in models:
            for parameter, mean in zip(model.parameters(), means, strict=True):
                parameter.data.copy_(mean)
    assert clipped
    return dict(models[0].state_dict())


def check(name: str, ranks: int, batches: list[list[int]], **recurrence: Any) -> None:
    """Assert that the replicas have equal bits, and are within 1e-5 of the plain loop."""
    unequal_script.check(name, ranks, None)
    expected = plain_training(batches, **recurrence)
    torch.testing.assert_close(load_file(f"{name}.safetensors"), expected, atol=1e-5, rtol=0)


if __name__ == "__main__":
    train(argv=sys.argv[2:], **json.loads(sys.argv[1]))
