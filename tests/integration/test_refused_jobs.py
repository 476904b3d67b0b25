"""A script catches the `UserError` of a job that its ranks had begun together, and trains again."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.testing import assert_close

import heturun
from pipeline.errors import UserError
from tests.helpers.plugins.scenarios import scenario
from tests.helpers.scripts.habits import X, Y
from tests.unit.api.test_start_up import Popping, with_skip


def with_optimizer(model: nn.Module):
    return model, torch.optim.SGD(model.parameters(), 0.1)


@scenario("2x1")
@pytest.mark.parametrize("partition", [None, "2,2"], ids=["measurement", "check"])
def test_fit_trains_with_the_partition_that_its_refusal_has_advised(partition):
    def fit(partition):
        model, optimizer = with_optimizer(with_skip(Popping, whole=False))
        return heturun.fit(model, (X, Y), optimizer=optimizer, batch_size=len(X), epochs=2, partition=partition)

    with pytest.raises(UserError, match="such as 3,1 on two stages"):
        fit(partition)
    result = fit("3,1")

    expected, optimizer = with_optimizer(with_skip(Popping, whole=False))
    for _ in range(2):
        optimizer.zero_grad()
        F.cross_entropy(expected(X), Y).backward()
        optimizer.step()
    if result.is_main:
        assert_close(dict(result.weights), dict(expected.state_dict()))
