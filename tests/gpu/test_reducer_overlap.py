"""All-reduce overlaps the backward, once the timer has had its few backwards without one."""

import os
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

import heturun
from tests import simulated_gpu
from tests.conftest import thorough

WIDTH = 1024  # so that each layer fills a bucket
UPDATES = 6


def buckets_before_the_first_layers_backward(folder):
    """Return, for each update, how many buckets have left by then."""
    os.chdir(folder)
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.BatchNorm1d(WIDTH), nn.Linear(WIDTH, WIDTH))
    counts = []

    def count_buckets(gradient):
        counts.append(sum(call.args[0].numel() >= WIDTH**2 for call in all_reduce.call_args_list))

    def watch(module, inputs, output):
        if output.is_cuda and output.requires_grad:
            all_reduce.reset_mock()
            output.register_hook(count_buckets)

    model[0].register_forward_hook(watch)
    inputs = torch.randn(4 * UPDATES, WIDTH)
    options = {"placement": "1x2", "device": "cuda", "pipeline": "dp", "batch_size": 2, "epochs": 1, "no_plots": True}
    with mock.patch.object(dist, "all_reduce", wraps=dist.all_reduce) as all_reduce:
        heturun.fit(model, (inputs, inputs), loss=lambda model, batch: model(batch[0]).mean(), argv=[], **options)
    return counts[-UPDATES:]


@thorough
@pytest.mark.integration
@pytest.mark.xdist_group("simulated_gpu")
def test_a_model_with_batch_norm_and_no_accumulation_overlaps_from_its_fifth_update(tmp_path):
    assert simulated_gpu.run_ranks(2, buckets_before_the_first_layers_backward, tmp_path) == [[0, 0, 0, 0, 1, 1]] * 2
