"""A user's script, which make_fixtures.py runs with a release and test_released_files.py with today's code.

The first argument is `fit` or `loop`, both with the user's optimiser and scheduler, or `stream`, or `lora`.
"""

import argparse
import sys
import tempfile

import torch
from safetensors.torch import save_file
from torch import nn
from torch.utils.data import IterableDataset

import heturun

X = torch.randn(48, 4, generator=torch.Generator().manual_seed(1))
Y = torch.arange(48) % 3


class Stream(IterableDataset):
    def __iter__(self):
        return zip(X, Y, strict=True)


def own_loop(model, optimizer, scheduler, argv):
    parser = argparse.ArgumentParser(allow_abbrev=False)
    for name in ("--checkpoint", "--resume", "--export", "--out"):
        parser.add_argument(name)
    paths, flags = parser.parse_known_args(argv)
    with heturun.Pipeline(model, optimizer, argv=flags, batch_size=8, microbatches=2) as pipe:
        if paths.resume:
            pipe.load(paths.resume, scheduler=scheduler)
        while pipe.steps < pipe.settings.max_steps:
            for batch in pipe.batches((X, Y)):
                pipe.step(batch)
                scheduler.step()
        if paths.checkpoint:
            pipe.save(paths.checkpoint, scheduler=scheduler)
        if paths.export:
            pipe.export(paths.export)


def lora(argv):
    """Train adapters on frozen weights that are read from `init`."""
    from peft import LoraConfig, get_peft_model

    base = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 3))
    with tempfile.NamedTemporaryFile(suffix=".safetensors") as file:
        save_file(base.state_dict(), file.name)
        model = get_peft_model(base, LoraConfig(r=2, target_modules=["0", "2"]))
        for layer in (base[0], base[2]):
            layer.base_layer.to("meta")
        options = {"batch_size": 8, "microbatches": 2, "epochs": 2, "learning_rate": 0.05}
        heturun.fit(model, (X, Y), init=file.name, argv=argv, **options)


def main(kind, *argv):
    torch.manual_seed(0)
    if kind == "lora":
        lora(argv)
        return
    model = nn.Sequential(nn.Linear(4, 6, bias=False), nn.BatchNorm1d(6), nn.Tanh(), nn.Linear(6, 3))
    groups = [{"params": model[:2].parameters()}, {"params": model[3].parameters(), "lr": 0.02, "weight_decay": 0.0}]
    optimizer = torch.optim.AdamW(groups, lr=0.05, amsgrad=True)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=3, gamma=0.5)
    options = {"argv": argv, "batch_size": 8, "microbatches": 2, "epochs": 2}
    if kind == "loop":
        own_loop(model, optimizer, scheduler, argv)
    elif kind == "stream":
        heturun.fit(
            model, Stream(), optimizer="sgd", learning_rate=0.1, momentum=0.9, lr_schedule="constant", **options
        )
    else:
        heturun.fit(model, (X, Y), optimizer=optimizer, scheduler=scheduler, **options)


if __name__ == "__main__":
    main(*sys.argv[1:])
