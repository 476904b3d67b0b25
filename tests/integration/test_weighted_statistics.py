"""Running statistics of replicas with unequal shares."""

import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import SequentialSampler, TensorDataset

import heturun
from tests.helpers.plugins.scenarios import is_first_rank, scenario


@scenario("2x2")
def test_the_running_mean_is_that_of_the_whole_global_batches():
    torch.manual_seed(0)
    model = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 4), nn.Linear(4, 3))
    inputs = torch.randn(48, 4)
    data = TensorDataset(inputs, torch.arange(48) % 3)
    result = heturun.fit(model, data, batch_size=(12, 4), microbatches=1, epochs=1, sampler=SequentialSampler(data))
    result.export("weights.safetensors")
    if is_first_rank():
        plain = nn.BatchNorm1d(4)
        for batch in inputs.split(16):
            plain(batch)
        torch.testing.assert_close(load_file("weights.safetensors")["0.running_mean"], plain.running_mean)
