"""A `heturun.Pipeline` ("loop") or a Trainer ("trainer") that is killed after each epoch. Run a copy of it.

Before its second death it edits its own activation. The file "epochs" lists those that it has finished.
"""

import os
import signal
import sys
from pathlib import Path

import torch
from torch import nn

import heturun


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(4, 4) for _ in range(4))

    def forward(self, inputs, labels):
        for layer in self.layers:
            inputs = layer(inputs).tanh()
        return {"loss": nn.functional.cross_entropy(inputs, labels)}


def die_after(epoch):
    with open("epochs", "a") as file:
        print(epoch, file=file)
    if epoch == 2:
        script = Path(__file__)
        script.write_text(script.read_text().replace("tanh", "relu"))
    os.kill(os.getpid(), signal.SIGKILL)


def loop(model, rows):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.9)
    pipe = heturun.Pipeline(model, optimizer, batch_size=8)
    if Path("checkpoints").exists():
        pipe.load("checkpoints", scheduler=scheduler)
    for epoch in range(pipe.epoch, 4):
        model.layers[0].bias.requires_grad_(epoch != 1)  # so the first restart differs without any edit
        for batch in pipe.batches(rows):
            pipe.step(batch)
            scheduler.step()
        pipe.save("checkpoints", scheduler=scheduler)
        if pipe.is_main:
            die_after(epoch + 1)


def trainer(model, rows):
    from transformers import TrainerCallback, TrainingArguments

    class Die(TrainerCallback):
        def on_save(self, args, state, control, **_):
            if state.is_world_process_zero:
                die_after(round(state.epoch))

    arguments = TrainingArguments("out", num_train_epochs=4, save_strategy="epoch", disable_tqdm=True, use_cpu=True)
    heturun.Trainer(model, arguments, train_dataset=rows, callbacks=[Die]).train()


if __name__ == "__main__":
    torch.manual_seed(0)
    train = {"loop": loop, "trainer": trainer}[sys.argv.pop(1)]
    train(Network(), [{"inputs": torch.randn(4), "labels": number % 4} for number in range(16)])
