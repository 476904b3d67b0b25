"""Programs with a second, larger model.

It stays whole if any imported file of the program takes gradients itself, so these never run beside `habits.py`.
"""

import torch.nn.functional as F
from torch import nn

from tests.split_programs.habit import batch, habit, train
from tests.split_programs.loops import WIDTH, Net


def train_through(large, device="cpu"):
    small = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH)).to(device)
    large.requires_grad_(False).to(device)

    def loss_of(small):
        tokens, features = (tensor.to(device) for tensor in batch())
        return F.cross_entropy(large(tokens, small(features)), tokens)

    return train(small, loss_of), {name: value.cpu() for name, value in large.state_dict().items()}


@habit(None, models=2)
def a_larger_frozen_model_is_called_later(folder):
    return train_through(Net(batch_norm=True, dropout=0.2))


@habit(None, models=2, gpu=True)
def a_larger_frozen_model_waits_for_its_cut(folder):
    return train_through(Net(), "cuda")


@habit("1,1")
def a_partition_leaves_the_larger_model_whole(folder):
    return train_through(Net())
