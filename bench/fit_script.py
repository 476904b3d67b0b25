"""A script that needs only torch and reports each step, for `relaunch.py`."""

import os

import torch
from torch import nn

import heturun


class ReportSteps:
    def on_log(self, args, state, control, **kwargs):
        print(f"process {os.getpid()} has made step {state.global_step}", flush=True)


def main() -> None:
    torch.manual_seed(0)
    layers = [nn.Sequential(nn.Conv2d(16, 16, 3, padding=1), nn.ReLU()) for _ in range(4)]
    model = nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(16, 10))
    rows = torch.utils.data.TensorDataset(torch.randn(512, 16, 32, 32), torch.randint(10, (512,)))
    options = {"batch_size": 64, "epochs": 100_000, "disp_batches": 1}
    heturun.fit(model, rows, callbacks=[ReportSteps()], **options)


if __name__ == "__main__":
    main()
