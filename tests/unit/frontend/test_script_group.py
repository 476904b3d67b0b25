"""A script that has a process group, but no launcher, as after `multiprocessing.spawn`."""

import pytest
import torch
from torch import nn

import heturun
from pipeline.errors import UserError
from tests.unit.api.test_ddp_sampler import as_rank

DATA = (torch.ones(8, 3), torch.arange(8) % 2)


def steps_of_fit(model):
    return heturun.fit(model, DATA, batch_size=4, epochs=1).steps


def steps_of_loop(model):
    pipe = heturun.Pipeline(model, torch.optim.SGD(model.parameters(), 0.1), batch_size=4)
    for batch in pipe.batches(DATA):
        pipe.step(batch)
    pipe.close()
    return pipe.steps


@pytest.mark.parametrize("train", [steps_of_fit, steps_of_loop])
def test_a_group_is_refused_if_its_ranks_would_each_train_alone(train, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with as_rank(1, size=2), pytest.raises(UserError, match=r"has 2 ranks, but no launcher .* heturun --ddp"):
        train(nn.Linear(3, 2))
    with as_rank(0, size=1):
        assert train(nn.Linear(3, 2)) == 2
