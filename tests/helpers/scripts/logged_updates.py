"""A `fit` script under AdamW and a falling rate, whose workers append each update's outcome to "updates-RANK"."""

import os
import time
import zlib

import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook

import heturun

SAMPLES = 96_000


def log_update(optimizer, *_):
    checksum = 0
    for parameter, state in optimizer.state.items():
        if state:
            for tensor in (parameter, state["exp_avg"], state["exp_avg_sq"], state["step"]):
                checksum += zlib.crc32(tensor.detach().numpy().tobytes())
    with open(f"updates-{os.environ['RANK']}", "a") as file:
        print(checksum, optimizer.param_groups[0]["lr"], file=file)
    time.sleep(0.02)


register_optimizer_step_post_hook(log_update)
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(32, 32), nn.BatchNorm1d(32), nn.Tanh(), nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, 4))
inputs = torch.randn(SAMPLES, 32)
optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999)
heturun.fit(model, (inputs, inputs[:, :4].argmax(1)), optimizer=optimizer, scheduler=scheduler, batch_size=8, epochs=1)
