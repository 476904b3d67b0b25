"""A user's script whose weights show which sample each update has trained, for make_fixtures.py and its tests.

    python tally_script.py KIND      `main` has the kinds; heturun's flags go into HETURUN_ARGS

An update adds a share of its learning rate to the `tally` of each of its samples, and no two updates have the same
rate. The script saves to mid_epoch/, resumes from there, and exports to finished.safetensors. From its forward pass
number `held_at`, it waits while a file `hold` exists. The stored jobs know its model, data and options, so these must
not change.
"""

import os
import sys
import time
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, default_collate

import heturun

SAMPLES = 96
BATCH_SIZE = 4  # of each of two pipelines
END = 36  # updates; three epochs
HELD_AT = 16
HELD_AFTER_CHECKPOINT = 7  # passes; enough for a snapshot, and too few to end the second epoch
FEATURES = torch.randint(-8, 9, (SAMPLES, 8), generator=torch.Generator().manual_seed(1)) / 8
ROWS = [{"number": number, "features": features} for number, features in enumerate(FEATURES)]

forward_passes = 0
held_at = HELD_AT
waits_for_checkpoint = False  # whether `held_at` counts from the first checkpoint, since start-up makes passes too


class Tallying(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.tally = nn.Parameter(torch.zeros(SAMPLES))
        self.layers = nn.Sequential(nn.Linear(8, width), nn.Tanh(), nn.Linear(width, width))
        generator = torch.Generator().manual_seed(2)
        for parameter in self.layers.parameters():
            parameter.data.copy_(torch.randint(-32, 33, parameter.shape, generator=generator) / 256)

    def forward(self, number, features):
        wait_if_held()
        error = self.layers(features)[:, :8] - features
        return {"loss": error.square().mean() - self.tally[number].mean()}


def pretrained():
    """Return a `Tallying` that `from_pretrained` has loaded from base/, as each process writes it."""
    import transformers

    class Pretrained(transformers.PreTrainedModel):
        config_class = transformers.BertConfig

        def __init__(self, config):
            super().__init__(config)
            self.tallying = Tallying(8)
            self.post_init()

        def _init_weights(self, module):
            pass

        def forward(self, number, features):
            return self.tallying(number, features)

    base = f"base/{os.getpid()}"
    Pretrained(transformers.BertConfig()).save_pretrained(base)
    return Pretrained.from_pretrained(base)


def wait_if_held():
    global forward_passes, held_at
    forward_passes += 1
    if waits_for_checkpoint and Path("hold").exists():
        time.sleep(0.1)  # for the checkpoint's write to keep up
        if not (Path("mid_epoch/latest").exists() or any(Path("mid_epoch").glob("checkpoint-*"))):
            held_at = forward_passes + HELD_AFTER_CHECKPOINT
    while forward_passes >= held_at and Path("hold").exists():
        Path("held").touch()
        time.sleep(0.05)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(ROWS)


def add_noise(rows):
    batch = default_collate(rows)
    batch["features"] += torch.rand(batch["features"].shape) / 4
    return batch


def fit(model, data, **options):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.97)
    saving = ["--checkpoint", "mid_epoch", "--resume", "--no-plots"]
    result = heturun.fit(
        model, data, optimizer=optimizer, scheduler=scheduler, max_steps=END, device="cpu", argv=saving, **options
    )
    result.export("finished.safetensors")


def slowed(model):
    """Make the model train for long enough that snapshots are taken before the job is held."""
    model.register_forward_hook(lambda *_: time.sleep(0.2 if Path("hold").exists() else 0))
    return model


def train_with_trainer(model, **options):
    import transformers

    arguments = transformers.TrainingArguments(
        "mid_epoch",
        per_device_train_batch_size=BATCH_SIZE,
        max_steps=END,
        optim="sgd",
        learning_rate=0.1,
        max_grad_norm=0,
        disable_tqdm=True,
        use_cpu=True,
        **options,
    )
    trainer = heturun.Trainer(model, arguments, data_collator=add_noise, train_dataset=ROWS)
    trainer.train(resume_from_checkpoint=any(Path("mid_epoch").glob("checkpoint-*")))
    if trainer.is_world_process_zero():
        save_file(trainer.model.state_dict(), "finished.safetensors")
    trainer.end()


def main(kind):
    global waits_for_checkpoint
    waits_for_checkpoint = kind.startswith(("preduce", "hetpipe", "replan", "batch_norm"))
    waits_for_checkpoint &= kind != "replan_pretrained"
    if kind == "stream":
        fit(Tallying(8), DataLoader(Stream(), BATCH_SIZE, num_workers=2, collate_fn=add_noise))
    elif kind == "int8":
        fit(Tallying(160), ROWS, batch_size=BATCH_SIZE, compressor="int8")  # too large to travel exactly
    elif kind == "predict":
        options = {"pipeline": "pipedream", "predict_weights": True, "accumulate": 2}
        fit(Tallying(8), ROWS, batch_size=BATCH_SIZE, **options)
    elif kind == "overlap":
        fit(Tallying(8), ROWS, batch_size=BATCH_SIZE, overlap_sync=True)
    elif kind in ("preduce", "hetpipe", "hetpipe_predict"):
        fit(Tallying(8), ROWS, batch_size=BATCH_SIZE)
    elif kind == "batch_norm":
        model = Tallying(8)
        model.layers.insert(1, nn.BatchNorm1d(8))
        fit(model, ROWS, batch_size=2 * BATCH_SIZE)
    elif kind == "pretrained":
        fit(pretrained(), ROWS, batch_size=BATCH_SIZE)
    elif kind == "replan_pretrained":  # it is killed before its first checkpoint
        train_with_trainer(slowed(pretrained()))
    elif kind == "replan_trainer":
        train_with_trainer(slowed(Tallying(8)), save_steps=12)
    elif kind.startswith("replan"):
        fit(slowed(Tallying(8)), ROWS, batch_size=BATCH_SIZE)
    else:
        train_with_trainer(Tallying(8))


if __name__ == "__main__":
    main(sys.argv[1])
