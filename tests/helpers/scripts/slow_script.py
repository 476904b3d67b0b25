"""A healthy `fit` of two epochs that is slow in the places of $SLOW_IN, relative to $HETURUN_TIMEOUT.

passes             each layer's first forward, in training and in validation, takes 0.45 timeouts
metrics, on_log,   its first call takes 1.3 timeouts; a callback's only on the rank that logs
on_train_begin ...
stuck              `compute_metrics` never returns
"""

import os
import time

import torch
from torch import nn

import heturun

TIMEOUT_S = float(os.environ.get("HETURUN_TIMEOUT", 0))
PLACES = os.environ.get("SLOW_IN", "").split()
has_begun = []
done = set()


def sleep_once(place, timeouts, key=None):
    if place in PLACES and (place, key) not in done:
        done.add((place, key))
        time.sleep(timeouts * TIMEOUT_S)


class Layer(nn.Linear):
    def compiles(self, inputs):
        if has_begun and int(os.environ["RANK"]) >= int(os.environ.get("FIRST_SLOW_RANK", 0)):
            sleep_once("passes", 0.45, self.training)


class Callback:
    def on_train_begin(self, args, state, control):
        has_begun.append(True)
        self.sleep("on_train_begin", state)

    def on_log(self, args, state, control):
        self.sleep("on_log", state)

    def on_evaluate(self, args, state, control):
        self.sleep("on_evaluate", state)

    def on_train_end(self, args, state, control):
        self.sleep("on_train_end", state)

    def sleep(self, event, state):
        if state.is_world_process_zero:
            sleep_once(event, 1.3)


def compute_metrics(found):
    sleep_once("metrics", 1.3)
    sleep_once("stuck", 1000)
    return {"acc": float((found.predictions.argmax(-1) == found.label_ids).mean())}


def main():
    inputs = torch.randn(320, 4, generator=torch.Generator().manual_seed(0))
    data = inputs, (inputs[:, 0] > 0).long()
    model = nn.Sequential(Layer(4, 4), Layer(4, 4), Layer(4, 2))
    for layer in model:
        layer.register_forward_pre_hook(Layer.compiles)
    options = {"batch_size": 8, "disp_batches": 5, "epochs": 2, "no_plots": True}
    heturun.fit(model, data, val=data, compute_metrics=compute_metrics, callbacks=[Callback()], **options)


if __name__ == "__main__":
    main()
