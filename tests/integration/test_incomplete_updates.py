"""Where pipelines take batches on demand, every batch counts equally, even in an update that lacks some."""

import pytest
import torch
from torch import nn

import heturun
from tests.helpers.plugins.scenarios import scenario

BATCHES = 11
ACCUMULATE = 4
PIPELINES = 2


@scenario("2x2")
def test_partial_reduce_gives_each_batch_the_same_share_of_a_step():
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1))
    nn.init.zeros_(model[1].bias)
    result = heturun.fit(
        model,
        (torch.zeros(2 * BATCHES, 2), torch.zeros(2 * BATCHES)),
        loss=lambda model, batch: model(batch[0]).mean(),  # the last bias always has the gradient 1
        optimizer=torch.optim.SGD(model.parameters(), 0.1),
        batch_size=2,
        accumulate=ACCUMULATE,
        preduce=True,
        no_plots=True,
    )
    if result.is_main:
        assert result.weights["1.bias"].item() == pytest.approx(-0.1 * BATCHES / ACCUMULATE / PIPELINES)
