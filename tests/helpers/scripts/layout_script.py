"""A model with tied weights that `fit` or a Trainer trains on changing layouts, and the same training as a plain loop.

    python layout_script.py fit|trainer STOP_AT [flags]

Rank 0 gets SIGUSR1 in the optimiser step number STOP_AT of its process. With $KILLS it is killed there instead, once.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import nn

VOCAB = 13
SAMPLES = 58
GLOBAL_BATCH = 16
EPOCHS = 6
CLIP = 0.5
TOKENS = torch.randint(VOCAB, (SAMPLES, 5), generator=torch.Generator().manual_seed(0))
ROWS = [{"input_ids": row, "labels": row.roll(1)} for row in TOKENS]
ORDER = torch.randperm(SAMPLES, generator=torch.Generator().manual_seed(1)).tolist()


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(2)
        self.embed = nn.Embedding(VOCAB, 8)
        self.layers = nn.ModuleList(nn.Sequential(nn.Linear(8, 8), nn.Tanh()) for _ in range(4))
        self.head = nn.Linear(8, VOCAB, bias=False)
        self.head.weight = self.embed.weight

    def forward(self, input_ids, labels):
        x = self.embed(input_ids)
        for layer in self.layers:
            x = layer(x)
        return {"loss": F.cross_entropy(self.head(x).flatten(0, 1), labels.flatten())}


def optimiser_of(model):
    optimizer = torch.optim.SGD(model.parameters(), 0.3, momentum=0.8)
    return optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.9)


def step(model, optimizer, scheduler, indices):
    optimizer.zero_grad()
    model(TOKENS[indices], TOKENS[indices].roll(1, 1))["loss"].backward()
    nn.utils.clip_grad_norm_(model.parameters(), CLIP)
    optimizer.step()
    scheduler.step()


def plain_loop(batches):
    """Return the weights after these batches of indices, and the rate of each update."""
    model = Model()
    rates = []
    optimizer, scheduler = optimiser_of(model)
    for indices in batches:
        rates.append(optimizer.param_groups[0]["lr"])
        step(model, optimizer, scheduler, indices)
    return dict(model.named_parameters()), rates


def watch(optimizer, stop_at):
    """Record rank 0's rate in every update, and ask the job to stop."""
    rates = []

    def before_step(*_):
        rates.append(optimizer.param_groups[0]["lr"])
        with open("rates.txt", "a") as file:
            print(rates[-1], file=file)
        if len(rates) == stop_at and "KILLS" not in os.environ:
            signal.raise_signal(signal.SIGUSR1)
        elif len(rates) == stop_at and not Path("killed").exists():
            Path("killed").touch()
            signal.raise_signal(signal.SIGKILL)
        if 0 < stop_at <= len(rates):
            time.sleep(0.1)  # so that the job, which looks for signals now and then, stops long before its end

    if os.environ.get("RANK", "0") == "0":
        optimizer.register_step_pre_hook(before_step)


def with_fit(model, optimizer, scheduler):
    import heturun

    options = {"batch_size": GLOBAL_BATCH // 2, "epochs": EPOCHS, "clip_grad_norm": CLIP, "checkpoint": "ck"}
    options |= json.loads(os.environ.get("KEYWORDS", "{}"))
    options["val"] = ROWS if "load_best_model_at_end" in options else None
    result = heturun.fit(
        model, ROWS, sampler=ORDER, optimizer=optimizer, scheduler=scheduler, argv=sys.argv[3:], **options
    )
    result.export("model.safetensors")


def with_trainer(model, optimizer, scheduler):
    import transformers

    import heturun

    class Recording(heturun.Trainer):
        def training_step(self, model, inputs, num_items_in_batch=None):
            rows = [TOKENS.tolist().index(row) for row in inputs["input_ids"].tolist()]
            with open("shares.txt", "a") as file:
                print(json.dumps([os.environ.get("HETURUN_REPLAN"), self.state.global_step, rows]), file=file)
            return super().training_step(model, inputs, num_items_in_batch)

    arguments = transformers.TrainingArguments(
        output_dir=".",
        per_device_train_batch_size=GLOBAL_BATCH // 2,
        max_steps=10,
        max_grad_norm=CLIP,
        disable_tqdm=True,
        use_cpu=True,
        bf16=False,
        **json.loads(os.environ.get("KEYWORDS", '{"save_strategy": "no"}')),
    )
    trainer = Recording(model, arguments, train_dataset=ROWS, optimizers=(optimizer, scheduler))
    trainer.train()
    trainer.save_model()
    if trainer.is_world_process_zero():
        Path("steps.txt").write_text(str(trainer.state.global_step))


if __name__ == "__main__":
    net = Model()
    built = optimiser_of(net)
    watch(built[0], int(sys.argv[2]))
    {"fit": with_fit, "trainer": with_trainer}[sys.argv[1]](net, *built)
