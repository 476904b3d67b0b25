"""A program with the habits of the frameworks that are built on Trainer. It does not import heturun.

    python framework_program.py DIR SCENARIO,SCENARIO

Every rank writes what it has seen in a scenario to DIR/SCENARIO-RANK.pt.
"""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import transformers
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional as F

RANK = int(os.environ.get("RANK", 0))
WORLD_SIZE = int(os.environ.get("WORLD_SIZE", 1))
HEAD_START_S = 0.3  # of the other ranks, which would then miss a file if a barrier did not wait
FEATURES = torch.randn(16, 6, generator=torch.Generator().manual_seed(0))
ROWS = [{"x": x, "labels": torch.tensor(index % 3)} for index, x in enumerate(FEATURES)]


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(6, 8), nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 3))

    def forward(self, x, labels):
        logits = self.layers(x)
        return {"loss": F.cross_entropy(logits, labels), "logits": logits}


def build(kind, folder, callbacks=None, **more):
    values = {"optim": "sgd", "learning_rate": 0.1, "num_train_epochs": 2, "logging_steps": 1, "save_strategy": "no"}
    values |= {"per_device_train_batch_size": 4, "gradient_accumulation_steps": 2 // WORLD_SIZE}
    args = transformers.TrainingArguments(str(folder), use_cpu=True, disable_tqdm=True, **values | more)
    return kind(Net(), args, train_dataset=ROWS, eval_dataset=ROWS[:4], callbacks=callbacks)


def results(trainer, *names):
    """Train, and return the weights and these values of the log."""
    trainer.train()
    history = trainer.state.log_history
    logged = {name: [entry[name] for entry in history if name in entry] for name in ("loss", *names)}
    return {"weights": trainer.model.state_dict(), **logged}


def asks_for_its_world(folder):
    """A sampler and a loss ask torch.distributed. Then rank 0 saves, a guarded barrier follows, and all read."""

    class OwnShare(torch.utils.data.Sampler):
        def __len__(self):
            return len(ROWS)

        def __iter__(self):
            try:
                return iter(range(dist.get_rank(), len(ROWS), dist.get_world_size()))
            except ValueError:
                return iter(range(len(ROWS)))

    class Asking(transformers.Trainer):
        def _get_train_sampler(self, *_):
            return OwnShare()

        def compute_loss(self, *more, **named):
            replicas = torch.ones(())
            if dist.is_initialized():
                dist.all_reduce(replicas)
            return super().compute_loss(*more, **named) * replicas

        def evaluate(self, *more, **named):
            return super().evaluate(*more, **named) | {"has_group": dist.is_initialized()}

    trainer = build(Asking, folder)
    seen = results(trainer)
    assert not trainer.evaluate()["has_group"]
    if RANK == 0:
        time.sleep(HEAD_START_S)
        trainer.save_model()
    if dist.is_initialized():
        dist.barrier()
    return seen | {"saved": load_file(folder / "model.safetensors")}


if __name__ == "__main__":
    output = Path(sys.argv[1])
    for scenario in sys.argv[2].split(","):
        print(f"scenario {scenario}", file=sys.stderr, flush=True)
        (output / scenario).mkdir(parents=True, exist_ok=True)
        torch.save(globals()[scenario](output / scenario), output / f"{scenario}-{RANK}.pt")
