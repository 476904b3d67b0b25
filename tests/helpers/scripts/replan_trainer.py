"""A Trainer for a job with --replan whose rank 1 asks to leave after three steps, and the plain loop that it equals.

Without momentum and clipping, local SGD that averages after every step is that loop.
"""

import os
import signal

import torch
import torch.nn.functional as F
from torch import nn

from pipeline.core.attempt import current_attempt
from tests.helpers.scripts.replan_script import GLOBAL_BATCH, SLEEP_S, STEPS, make_data, make_model


class Model(nn.Module):
    def __init__(self, sleep_s=0.0):
        super().__init__()
        self.layers = make_model(sleep_s)

    def forward(self, inputs, labels):
        return {"loss": F.cross_entropy(self.layers(inputs), labels)}


def make_optimizer(model):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.98)


def plain_weights():
    model = Model()
    data = make_data()
    optimizer, scheduler = make_optimizer(model)
    for start in range(0, len(data), GLOBAL_BATCH):
        optimizer.zero_grad()
        model(*data[start : start + GLOBAL_BATCH])["loss"].backward()
        optimizer.step()
        scheduler.step()
    return dict(model.named_parameters())


def main():
    import transformers

    import heturun

    is_first = not current_attempt(os.environ).is_relaunch

    class Steps(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if trainer.is_world_process_zero():
                with open("steps.txt", "a") as file:
                    print(state.global_step, file=file)
            if is_first and os.environ["RANK"] == "1" and state.global_step == 3:
                signal.raise_signal(signal.SIGUSR1)

    arguments = transformers.TrainingArguments(
        output_dir=".", per_device_train_batch_size=GLOBAL_BATCH // 2, max_steps=STEPS, max_grad_norm=0,
        train_sampling_strategy="sequential", save_strategy="no", disable_tqdm=True, use_cpu=True, bf16=False,
    )  # fmt: skip
    model = Model(SLEEP_S * is_first)
    rows = [{"inputs": x, "labels": y} for x, y in make_data()]
    trainer = heturun.Trainer(model, arguments, train_dataset=rows, optimizers=make_optimizer(model), callbacks=[Steps])
    trainer.train()
    trainer.save_model()


if __name__ == "__main__":
    main()
