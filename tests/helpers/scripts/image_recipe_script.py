"""Runs train_resnet.py once for each list of flags in a JSON file, in one launch; and small models for it."""

import json
import os
import sys
from pathlib import Path

from torch import nn


def layers():
    return nn.Sequential(
        nn.Sequential(nn.Conv2d(3, 6, 3, stride=2, bias=False), nn.BatchNorm2d(6), nn.Tanh()),
        nn.Sequential(nn.Conv2d(6, 6, 3, stride=2, bias=False), nn.BatchNorm2d(6), nn.Tanh()),
        nn.Sequential(nn.AdaptiveAvgPool2d(2), nn.Flatten(), nn.Linear(24, 4)),
    )


class Module(nn.Module):
    """The same layers under the same names, in a model that has to be cut."""

    def __init__(self):
        super().__init__()
        for name, layer in layers().named_children():
            self.add_module(name, layer)

    def forward(self, images):
        first, second, head = self.children()
        return head(second(first(images))) + 0.0


def module():
    return Module()


def smoothed_loss(model, batch):
    images, labels = batch
    return nn.functional.cross_entropy(model(images), labels, label_smoothing=0.1)


def run(flags):
    import train_resnet

    sys.argv = ["train_resnet.py", *map(str, flags)]
    train_resnet.main()


if __name__ == "__main__":
    os.environ["XDG_CACHE_HOME"] = os.path.abspath("cache")  # set here, since the fork server would decline
    for run_flags in json.loads(Path(sys.argv[1]).read_text()):
        run(run_flags)
