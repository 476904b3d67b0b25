"""A user's script for hosts that pool their memory. It waits at the step in the file `last_step`.

Its worker runs out of memory while there is a file that is named like the host's disk, with ".full" added.
"""

import os
import time
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import nn

WIDTH = 256
LAYERS = 8
STATE_BYTES = 3 * 4 * LAYERS * WIDTH**2  # with gradients and momentum
BATCH_SIZE = 8
INPUTS = torch.randn(30 * BATCH_SIZE, 8, generator=torch.Generator().manual_seed(1))
LABELS = torch.arange(len(INPUTS)) % 3


class Layer(nn.Linear):
    def forward(self, x):
        if os.path.exists(os.environ.get("XDG_STATE_HOME", "") + ".full"):
            raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 20.00 MiB")
        return x + super().forward(x).tanh()


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, WIDTH), *(Layer(WIDTH, WIDTH) for _ in range(LAYERS)), nn.Linear(WIDTH, 3))


def make_optimizer(model):
    return torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.5)


def plain_weights():
    model = make_model()
    optimizer = make_optimizer(model)
    for inputs, labels in zip(INPUTS.split(BATCH_SIZE), LABELS.split(BATCH_SIZE), strict=True):
        optimizer.zero_grad()
        F.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
    return model.state_dict()


class Waiting:
    def on_log(self, args, state, control, **_):
        print(f"made step {state.global_step} in process {os.getpid()}.", flush=True)
        while state.global_step >= int(Path("last_step").read_text() or 0):
            time.sleep(0.05)


if __name__ == "__main__":
    import heturun
    import tests.helpers.small_pc  # noqa: F401

    model = make_model()
    options = {"batch_size": BATCH_SIZE, "epochs": 1, "disp_batches": 1, "snapshot_every": "0.01s"}
    data = (INPUTS, LABELS)
    optimizer = make_optimizer(model)
    heturun.fit(model, data, sampler=range(len(INPUTS)), optimizer=optimizer, callbacks=[Waiting], **options).export(
        "tuned.safetensors"
    )
