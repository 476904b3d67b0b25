"""The micro-batches of `fit` and `Pipeline`: in validation, and how many there are by default."""

from __future__ import annotations

import pytest
import torch
from torch import nn

import heturun
from pipeline.data.sampler import ValidationSampler


@pytest.fixture(autouse=True)
def in_empty_directory_without_plots(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("pipeline.train.run.write_reports", lambda *given, **more: None)


def pairs(count):
    return torch.randn(count, 6, generator=torch.Generator().manual_seed(count)), torch.arange(count) % 3


def small(*middle):
    return nn.Sequential(nn.Linear(6, 8), *middle, nn.Linear(8, 3))


def sizes_seen(model):
    """Return training mode -> the batch size of each forward from now on; trial forwards leave no entry."""
    seen = {True: [], False: []}
    model[0].register_forward_pre_hook(lambda module, inputs: seen[module.training].append(len(inputs[0])))
    return seen


@pytest.mark.parametrize(("batch", "microbatches", "least"), [(8, 4, 1), (8, 4, 2), (10, 4, 1), (9, 4, 2), (5, 1, 1)])
def test_validation_covers_each_sample_once_in_parts_no_larger_than_those_of_training(batch, microbatches, least):
    for size in range(1, 30):
        options = {"batch_size": batch, "microbatches": microbatches, "min_samples": least, "pipelines": 2}
        samplers = [ValidationSampler(size=size, pipeline=pipeline, **options) for pipeline in range(2)]
        parts = [each.keys(number) for each in samplers for number in range(each.count)]
        assert [index for part in parts for _, index in part] == list(range(size))
        assert all(0 < len(part) <= max(-(-batch // microbatches), 2 * least - 1) for part in parts)
        assert not any(each.keys(each.count) for each in samplers)


def test_validation_in_micro_batches_gives_the_loss_of_the_whole_set():
    model, (inputs, labels) = small(), pairs(37)
    labels[::5] = -100
    seen = sizes_seen(model)
    result = heturun.fit(model, pairs(32), val=(inputs, labels), batch_size=32, microbatches=8)
    assert max(seen[False]) == 4
    assert result.val_losses[0] == pytest.approx(nn.functional.cross_entropy(model(inputs), labels).item(), abs=1e-6)


def test_a_norm_without_running_statistics_never_validates_a_single_sample():
    model = small(nn.BatchNorm1d(8, track_running_stats=False))
    seen = sizes_seen(model)
    heturun.fit(model, pairs(8), val=pairs(11), microbatches=4)
    assert seen[False] == [2, 2, 2, 2, 3]
