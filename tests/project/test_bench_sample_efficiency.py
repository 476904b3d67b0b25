"""The arithmetic of bench/sample_efficiency.py, and its short cuts."""

import math

import pytest
import torch

from bench.efficiency_run import Int8Mean, Setting, StackedModel, final_loss
from bench.efficiency_tasks import TASKS, Samples
from bench.sample_efficiency import PRESETS, sample_efficiency, tuned_rate


def loss_after(length):
    return 2 - 0.3 * math.log(length)


@pytest.mark.parametrize("length", [0.2, 0.8, 1.0, 1.7])
def test_a_run_is_worth_the_synchronous_run_that_ends_at_its_loss(length):
    assert sample_efficiency(loss_after(length), loss_after) == pytest.approx(length)


def test_no_efficiency_is_extrapolated():
    assert math.isnan(sample_efficiency(loss_after(0.01), loss_after))


@pytest.mark.parametrize("start", [0.0125, 0.1, 0.8])
def test_tuning_finds_the_best_rate_from_either_side(start):
    assert tuned_rate(lambda rate: abs(math.log(rate / 0.11)), start) == 0.1


def loss_after_four_updates(name, setting):
    torch.manual_seed(0)
    samples = Samples(torch.randn(100, 14, 14), torch.randint(10, (100,)))
    if name == "transformer":
        samples = Samples(*torch.randint(128, (2, 100, 24)))
    task = TASKS[name]
    return final_loss(task, (samples, samples), setting, updates=4, rate=task.first_rate, seed=0)


@pytest.mark.parametrize("name", TASKS)
@pytest.mark.parametrize("predicts", [0, 1])
def test_passes_that_are_differentiated_together_train_as_single_ones_do(name, predicts, monkeypatch):
    setting = PRESETS._replace(sync="preduce", replicas=2, accumulate=4, updates_per_round=1, predict_weights=predicts)
    together = loss_after_four_updates(name, setting)
    differentiate = StackedModel.differentiate

    def one_by_one(model, passes):
        for each in passes:
            differentiate(model, [each])

    monkeypatch.setattr(StackedModel, "differentiate", one_by_one)
    assert loss_after_four_updates(name, setting) == pytest.approx(together, abs=1e-5)


@pytest.mark.parametrize("hosts", [2, 4])
def test_int8_rounds_each_matrix_by_its_own_scale_and_no_vector(hosts):
    torch.manual_seed(0)
    shapes = {"large": torch.Size((10, 10)), "small": torch.Size((10, 10)), "bias": torch.Size((100,))}
    scales = torch.tensor([[1000.0], [1.0], [1.0]])
    gradients = scales * torch.rand(hosts, 3, 100)
    mean = Int8Mean(shapes)(list(gradients.flatten(1))).view(3, 100)
    large, small, bias = ((mean - gradients.mean(0)) / scales).abs().amax(1).tolist()
    assert 1e-3 < min(large, small) <= max(large, small) < 1 / 127
    assert bias < 1e-6


@pytest.mark.parametrize("codec", ["int8", "bf16"])
def test_a_codec_changes_the_loss_a_little(codec):
    compressed = loss_after_four_updates("resnet", Setting(sync=codec, replicas=2))
    assert 1e-6 < abs(compressed - loss_after_four_updates("resnet", Setting())) < 1e-2


def test_replicas_that_average_after_every_step_of_sgd_have_the_synchronous_loss():
    synchronous = loss_after_four_updates("resnet", Setting())
    blocking = loss_after_four_updates("resnet", Setting(sync="preduce", replicas=4))
    late = loss_after_four_updates("resnet", Setting(sync="preduce", replicas=4, updates_per_round=3))
    assert blocking == pytest.approx(synchronous, abs=1e-5)
    assert late != pytest.approx(synchronous, abs=1e-4)
