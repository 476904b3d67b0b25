"""A perceptron on handwritten digits, whose faults are switched on by files in the working directory.

    bad-gpu-P     every forward of pipeline P raises CUDA's error for a broken card
    disk-hangs    no directory can be made among the checkpoints
    hurry         updates no longer sleep

It is a script for `fit`, and has the plug-ins `perceptron` and `digits` for train_resnet.py.
Copy it to edit `ACTIVATION`. Each update appends its pipeline and activation to the file "updates".
"""

import os
import time

import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook

import heturun

ACTIVATION = "tanh"
PIPELINE = os.environ["HETURUN_PIPELINE"]
TRAINING_SAMPLES = 1280


class Layer(nn.Linear):
    def forward(self, x):
        if os.path.exists(f"bad-gpu-{PIPELINE}"):
            raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
        return getattr(torch, ACTIVATION)(super().forward(x))


class Digits(torch.utils.data.Dataset):
    def __init__(self, pixels, labels):
        self.pixels = pixels
        self.labels = labels

    def __len__(self):
        return len(self.labels)

    def __getitem__(self, index):
        return self.pixels[index], self.labels[index]


def after_update(*_):
    with open("updates", "a") as file:
        print(PIPELINE, ACTIVATION, file=file)
    if not os.path.exists("hurry"):
        time.sleep(0.25)


def hanging_mkdir(path, *args, mkdir=os.mkdir, **kwargs):
    while "checkpoints" in str(path) and os.path.exists("disk-hangs"):
        time.sleep(0.1)
    mkdir(path, *args, **kwargs)


def perceptron():
    torch.manual_seed(0)
    return nn.Sequential(Layer(64, 64), Layer(64, 32), nn.Linear(32, 10))


def digits():
    pixels, labels = torch.load("digits.pt")
    return Digits(pixels[:TRAINING_SAMPLES], labels[:TRAINING_SAMPLES])


if os.mkdir.__name__ != hanging_mkdir.__name__:  # this file runs once for each plug-in
    os.mkdir = hanging_mkdir
    register_optimizer_step_post_hook(after_update)

if __name__ == "__main__":
    model = perceptron()
    optimizer = torch.optim.SGD(model.parameters(), 0.15, momentum=0.5)
    heturun.fit(model, digits(), optimizer=optimizer, batch_size=16, overlap_sync=True)
