"""A GPU's compute time leaves out its wait for a slow replica, although cuDNN's BatchNorm waits inside the backward."""

import os
from statistics import median
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

import heturun
from pipeline.train.loop.worker import Worker
from tests.conftest import thorough
from tests.cuda_stand_in import occupy, run_ranks

LAYERS = 4
WIDTH = 384  # so that each layer fills a bucket
FORWARD_S = 0.04
UPDATES = 9


class Layer(nn.Module):
    def __init__(self, forward_s):
        super().__init__()
        self.convolution = nn.Conv2d(WIDTH, WIDTH, 3, padding=1)
        self.norm = nn.BatchNorm2d(WIDTH)
        self.forward_s = forward_s

    def forward(self, x):
        y = self.norm(self.convolution(x.contiguous(memory_format=torch.channels_last)))
        if y.is_cuda and y.requires_grad:
            occupy(self.forward_s)
            y.register_hook(self.backward)
        return y

    def backward(self, gradient):
        occupy(2 * self.forward_s)


def status_after_training(folder, accumulate):
    os.chdir(folder)
    rank = int(os.environ["RANK"])
    all_reduce = dist.all_reduce

    def waiting_all_reduce(tensor, *arguments, group=None, async_op=False, **options):
        """The stand-in's own all-reduce waits for no peer."""
        if not (tensor.is_cuda and async_op):
            return all_reduce(tensor, *arguments, group=group, async_op=async_op, **options)
        transfers = [dist.P2POp(way, tensor, 1 - rank, group) for way in (dist.isend, dist.irecv)]
        return dist.batch_isend_irecv(transfers)[-1]

    model = nn.Sequential(*(Layer(FORWARD_S * (3 if rank else 1)) for _ in range(LAYERS)))
    images = torch.zeros(4 * accumulate * UPDATES, WIDTH, 4, 4)
    flags = f"--placement 1x2 --device cuda --pipeline dp --accumulate {accumulate} --amp fp16 --no-plots"
    with (
        mock.patch.object(dist, "all_reduce", waiting_all_reduce),
        mock.patch.object(Worker, "report", autospec=True, side_effect=Worker.report) as report,
    ):
        heturun.fit(
            model,
            (images, images),
            loss=lambda model, batch: (model(batch[0]) - batch[1]).square().mean(),
            batch_size=2,
            check=False,
            argv=flags.split(),
        )
    status = report.call_args.args[0].status()
    updates, seconds = status["computed"]
    return seconds / updates, median(status["reduce_waits"])


@thorough
@pytest.mark.integration
@pytest.mark.parametrize("accumulate", [1, 2])
def test_the_fast_replica_reports_a_wait_and_the_slow_one_computation(tmp_path, accumulate):
    (fast_s, fast_wait_s), (slow_s, slow_wait_s) = run_ranks(2, status_after_training, tmp_path, accumulate)
    assert slow_s > 2 * fast_s
    assert fast_wait_s > fast_s > slow_wait_s
