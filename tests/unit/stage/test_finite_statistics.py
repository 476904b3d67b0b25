"""A forward that overflows in float16 leaves the running statistics as they were."""

import pytest
import torch
from torch import nn

import heturun


@pytest.mark.parametrize("overflowing", [0, 2])
def test_running_statistics_leave_out_the_batch_that_overflows(tmp_path, monkeypatch, overflowing):
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))
    batches = torch.randn(4, 8, 4)
    expected = nn.BatchNorm1d(4)
    for number, batch in enumerate(batches):
        if number != overflowing:
            expected(model[0](batch))

    batches[overflowing, -1] = 1e6
    rows = [(sample, 0) for sample in batches.flatten(0, 1)]
    options = {"learning_rate": 1e-9, "microbatches": 1, "amp": "fp16", "device": "cpu"}
    heturun.fit(model, rows, sampler=range(len(rows)), argv=[], **options)
    torch.testing.assert_close(model[1].running_mean, expected.running_mean, atol=1e-3, rtol=0)
    torch.testing.assert_close(model[1].running_var, expected.running_var, atol=1e-3, rtol=0)
