"""A `fit` with early stopping and a plateau schedule, whose ranks are killed in the validation at $KILL_AT."""

import os
import signal

import torch
from torch import nn

import heturun


class Killer:
    def on_evaluate(self, args, state, control):
        if state.global_step == int(os.environ["KILL_AT"]):
            os.kill(os.getpid(), signal.SIGKILL)


def main():
    torch.manual_seed(0)
    inputs = torch.randn(64, 4)
    labels = (inputs[:, 0] > 0).long()
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.2, momentum=0.5)
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, factor=0.5)
    options = {"batch_size": 8, "early_stopping_patience": 2, "metric_for_best_model": "loss", "no_plots": True}
    heturun.fit(
        model, (inputs, labels), val=(inputs, 1 - labels), optimizer=optimizer, scheduler=plateau,
        callbacks=[Killer()], **options,
    )  # fmt: skip


if __name__ == "__main__":
    main()
