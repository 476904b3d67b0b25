"""A `fit` in which a rank hangs after a few steps: 1 in its "model" or "data", or 0 in a "callback", by $HANGS_IN."""

import os
import time

import torch

import heturun

trained = []


def hang_in(place, rank=1):
    if os.environ["HANGS_IN"] == place and os.environ["RANK"] == str(rank) and len(trained) > 25:
        time.sleep(1000)


class Samples(torch.utils.data.Dataset):
    inputs = torch.randn(1600, 4, generator=torch.Generator().manual_seed(0))

    def __len__(self):
        return len(self.inputs)

    def __getitem__(self, index):
        hang_in("data")
        return self.inputs[index], (self.inputs[index, 0] > 0).long()


def count_step(module, inputs):
    if torch.is_grad_enabled() and not inputs[0].is_meta:
        trained.append(0)
        time.sleep(0.03)
        hang_in("model")


class Callback:
    def on_log(self, *arguments, **keywords):
        hang_in("callback", rank=0)


def main():
    model = torch.nn.Linear(4, 2)
    model.register_forward_pre_hook(count_step)
    heturun.fit(model, Samples(), callbacks=[Callback()], batch_size=8, disp_batches=5, microbatches=1, no_plots=True)


if __name__ == "__main__":
    main()
