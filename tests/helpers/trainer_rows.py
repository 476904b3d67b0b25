"""A small model, its rows and a plain loop, for scenarios of a Trainer on several pipelines. The global batch is 8."""

import json
import os
import random
from pathlib import Path
from unittest import mock

import numpy as np
import torch
import torch.nn.functional as F
import transformers
from torch import nn
from torch.utils.data import DataLoader

import heturun

_RANK = int(os.environ.get("RANK", "0"))  # a stream's collator would be told 0
SAMPLES = 41  # the last batch has one, and so leaves pipelines idle
SHARES = {"2x2": (4, 4), "1x4": (3, 1, 2, 2), "1+3": (2, 6)}
PIPELINE_OF_RANK = {"2x2": (0, 0, 1, 1), "1x4": (0, 1, 2, 3), "1+3": (0, 1, 1, 1)}


def rank():
    return _RANK


def row(index):
    tokens = [3 + (index * 7 + place * place) % 29 for place in range(2 + index * 5 % 7)]
    return {"input_ids": tokens, "labels": tokens[::-1], "index": index}


def note(name, value):
    """Append to a file of this rank, also from a loader's process."""
    with open(f"{name}-{rank()}", "a") as file:
        print(json.dumps(value), file=file)


def noted(name, of_rank=None):
    path = Path(f"{name}-{rank() if of_rank is None else of_rank}")
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


class Rows(torch.utils.data.Dataset):
    def __init__(self, name="reads", size=SAMPLES):
        self.name = name
        self.size = size

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        if index >= self.size:
            raise IndexError(index)
        note(self.name, index)
        return row(index)


def collate(rows):
    def padded(key, fill):
        return nn.utils.rnn.pad_sequence([torch.tensor(each[key]) for each in rows], True, fill)

    return {"input_ids": padded("input_ids", 0), "labels": padded("labels", -100)}


def collate_and_draw(rows):
    note(
        "draws", [[each["index"] for each in rows], torch.rand(len(rows))[0].item(), np.random.rand(), random.random()]
    )
    return collate(rows)


def collate_with_noise(rows):
    batch = collate(rows)
    return batch | {"input_ids": torch.where(torch.rand(batch["input_ids"].shape) < 0.3, 2, batch["input_ids"])}


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.table = nn.Embedding(32, 6)
        self.layers = nn.Sequential(*(nn.Sequential(nn.Linear(6, 6), nn.Tanh()) for _ in range(4)))
        self.head = nn.Linear(6, 32)

    def forward(self, input_ids, labels):
        logits = self.head(self.layers(self.table(input_ids)))
        return {"loss": F.cross_entropy(logits.transpose(1, 2), labels), "logits": logits}

    def num_parameters(self, exclude_embeddings):
        return 10


def in_layout(layout):
    sizes = ",".join(map(str, SHARES[layout]))
    return mock.patch.dict(os.environ, HETURUN_ARGS=f"--placement {layout} --batch-size {sizes}")


def build(data, *, kind=None, model=None, collator=collate, callbacks=(), **arguments):
    values = {"optim": "sgd", "learning_rate": 0.5, "lr_scheduler_type": "constant", "max_grad_norm": 0}
    values |= {"num_train_epochs": 1, "train_sampling_strategy": "sequential", "per_device_eval_batch_size": 2}
    values |= {"save_strategy": "no", "use_cpu": True, "disable_tqdm": True, "remove_unused_columns": False}
    args = transformers.TrainingArguments("out", **values | arguments)
    return (kind or heturun.Trainer)(model or Net(), args, collator, train_dataset=data, callbacks=list(callbacks))


def plain_loop(
    data=None, *, epochs=1, workers=0, sampler=None, before_epoch=lambda epoch: None, change=lambda batch: batch
):
    """Return the weights, and the loss and the padded tokens of each update."""
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    if data is None:
        data = [row(index) for index in range(SAMPLES)]
    loader = DataLoader(data, 8, sampler=sampler, collate_fn=collate, num_workers=workers)
    transformers.set_seed(42)
    losses = []
    tokens = []
    for epoch in range(epochs):
        before_epoch(epoch)
        for batch in loader:
            loss = model(**change(batch))["loss"]
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            losses.append(loss.item())
            tokens.append(batch["input_ids"].numel())
    return model.state_dict(), losses, tokens


def logged(trainer, name):
    return [entry[name] for entry in trainer.state.log_history if name in entry and "train_loss" not in entry]
