"""What one stage's forward leaves in the model."""

import torch
from torch import nn

from pipeline.split.division import Division, cut_for_call, traced_of
from pipeline.split.forward import StageForward
from pipeline.split.link import CPU
from pipeline.split.modes import Modes


class Experts(nn.Linear):
    def forward(self, x):
        result = super().forward(x)
        self.balance = result.square().mean()
        return result


class Mixture(nn.Sequential):
    def forward(self, x):
        return super().forward(x).sum() + sum(layer.balance for layer in self)


def test_an_attribute_of_a_replayed_layer_exists_only_during_the_forward():
    model = Mixture(Experts(4, 4), Experts(4, 4))
    inputs = torch.randn(2, 4)
    traced = traced_of(cut_for_call(model, [[inputs], {}, "forward"], Modes.current(CPU), CPU), [])
    tensors = (inputs,)
    for stage in range(2):
        vars(model[0]).pop("balance", None)  # each stage has a model of its own
        division = Division(traced, [1, 1], stage)
        shell = division.shell(CPU, lambda unit, call: call())
        forward = StageForward(shell, traced.plan, division.blocks, sends_all=False)
        tensors = forward.run(traced.batches, tensors)
    assert not hasattr(model[0], "balance")
    assert forward.output == model(inputs)
