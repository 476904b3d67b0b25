"""The device memory that synchronisers need beyond that of training alone."""

from functools import partial

import pytest
from torch import nn

from tests import simulated_gpu
from tests.conftest import thorough

pytestmark = pytest.mark.xdist_group("simulated_gpu")
WIDTH = 512
DEPTH = 20
WEIGHT_BYTES = 4 * DEPTH * WIDTH**2


def perceptron(num_classes):
    first = [partial(nn.AdaptiveAvgPool2d, 1), nn.Flatten, partial(nn.Linear, 3, WIDTH), partial(nn.BatchNorm1d, WIDTH)]
    return [*first, *[partial(nn.Linear, WIDTH, WIDTH)] * DEPTH, partial(nn.Linear, WIDTH, num_classes)]


def train(folder, shape, *flags):
    """Return the peak of the fullest GPU, in copies of the weights."""
    model = ("--model", f"{__file__}:perceptron", "--max-steps", "3", "--pipeline", "dp")
    job = simulated_gpu.train(folder, shape, *model, *flags, *(("--heartbeat-timeout", "60") if flags else ())).check()
    return max(rank.peak_device_bytes for rank in job.ranks) / WEIGHT_BYTES


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    return train(tmp_path_factory.mktemp("alone"), "1x1")


@thorough
@pytest.mark.integration
@pytest.mark.parametrize(
    "flags",
    [
        "",
        "--preduce --no-overlap-sync",
        "--local-sgd --local-steps 2 --outer diloco",
        "--local-sgd --local-steps 2 --outer sparseloco --overlap-steps 1 --compressor int8",
    ],
)
def test_replicas_need_at_most_half_a_copy_of_the_weights_more(tmp_path, alone, flags):
    assert alone >= 3  # weights, gradients and momentum
    assert train(tmp_path, "1x2", *flags.split()) - alone <= 0.5
