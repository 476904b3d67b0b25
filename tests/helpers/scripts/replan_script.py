"""A script for jobs with --replan, and the plain loop that it must equal: tied weights, clipping, a falling rate.

Its blocks sleep while they train, so that a job lasts long enough for faults, and gains from every further worker.
"""

import os
import time
from pathlib import Path
from unittest import mock

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import SequentialSampler, TensorDataset

import heturun

GLOBAL_BATCH = 24
STEPS = 300  # a host that joins gets work only if the remaining steps repay a relaunch, also on a busy machine
FEWER_STEPS = "REPLAN_STEPS"  # a variable that replaces that number in other jobs
WIDTH = 12
OTHER_WIDTH = "REPLAN_WIDTH"  # likewise
BLOCKS = 6
SLEEP_S = 0.004  # per block and sample, until the file `FAST` exists
FAST, RAISES = "REPLAN_FAST", "REPLAN_RAISES"  # variables that name files


def exists(variable: str) -> bool:
    return variable in os.environ and Path(os.environ[variable]).exists()


class Block(nn.Module):
    def __init__(self, width: int, sleep_s: float) -> None:
        super().__init__()
        self.linear = nn.Linear(width, width)
        self.sleep_s = sleep_s

    def forward(self, x):
        if exists(RAISES):
            raise KeyError("the script's own fault")
        time.sleep(0 if exists(FAST) else self.sleep_s * x.shape[0])
        return x + self.linear(x).tanh()


def make_model(sleep_s: float = 0.0) -> nn.Module:
    torch.manual_seed(0)
    width = int(os.environ.get(OTHER_WIDTH, WIDTH))
    embedding = nn.Embedding(20, width)
    head = nn.Linear(width, 20, bias=False)
    head.weight = embedding.weight
    return nn.Sequential(embedding, *(Block(width, sleep_s) for _ in range(BLOCKS)), head)


def make_data() -> TensorDataset:
    steps = int(os.environ.get(FEWER_STEPS, STEPS))
    return TensorDataset(*torch.randint(20, (2, steps * GLOBAL_BATCH), generator=torch.Generator().manual_seed(1)))


def make_optimizer(model: nn.Module):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.98)


def plain_weights() -> dict[str, torch.Tensor]:
    model = make_model()
    data = make_data()
    optimizer, scheduler = make_optimizer(model)
    for start in range(0, len(data), GLOBAL_BATCH):
        inputs, labels = data[start : start + GLOBAL_BATCH]
        optimizer.zero_grad()
        F.cross_entropy(model(inputs), labels).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        scheduler.step()
    return model.state_dict()


if __name__ == "__main__":
    # The layers sleep, so all hosts are equally fast, whatever a matrix product takes on a busy machine.
    mock.patch("pipeline.train.profiling.benchmark._product_s", return_value=0.001).start()
    model = make_model(SLEEP_S)
    data = make_data()
    optimizer, scheduler = make_optimizer(model)
    heturun.fit(
        model, data, optimizer=optimizer, scheduler=scheduler, sampler=SequentialSampler(data),
        clip_grad_norm=0.5, epochs=1, disp_batches=1, log_style="sdpipe",
    )  # fmt: skip
