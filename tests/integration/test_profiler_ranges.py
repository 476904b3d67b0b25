"""`torch.profiler` shows a job's actions and exchanges by name."""

from collections import Counter
from unittest import mock

import pytest
import torch
from torch import nn

import heturun
from tests.helpers.plugins.scenarios import scenario


def train_three_updates(**options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(16, 16), nn.Linear(16, 16))
    data = torch.randn(24, 16), torch.arange(24) % 16
    flags = "--placement 2x2 --pipeline 1f1b --microbatches 2 --no-plots"
    return heturun.fit(model, data, batch_size=4, epochs=1, argv=flags.split(), **options)


@scenario("2x2")
@pytest.mark.parametrize(
    ("sync", "exchange", "count"), [("allreduce", "all_reduce_bucket", 3), ("powersgd", "Average", 6)]
)
def test_a_profile_has_a_range_for_each_action_and_exchange(sync, exchange, count):
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
        train_three_updates(sync=sync)
    ranges = Counter(event.name for event in profile.events())
    assert [ranges[f"heturun::{name}"] for name in ("forward", "backward", "reduce", "update")] == [6, 6, 3, 3]
    assert ranges[f"heturun::{exchange}"] >= count  # start-up and the end may add some


@scenario("2x2")
def test_no_range_is_made_without_a_profiler():
    with mock.patch("pipeline.stage.profiler_ranges.record_function", side_effect=AssertionError):
        assert train_three_updates().steps == 3
