"""What a worker under --max-restarts makes of a program that has changed since its first start."""

from contextlib import suppress
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import heturun
from pipeline.core.extra_arguments import COMPARES
from pipeline.errors import UserError
from pipeline.train import run
from pipeline.train.attempts import first_start, job_identity


class Layer(nn.Linear):
    activation = "tanh"

    def forward(self, x):
        return getattr(torch, self.activation)(super().forward(x))


class Admitted(BaseException):
    """The worker would now train."""


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that starts a worker for some trainings, and returns its warnings."""
    values = {}
    control = SimpleNamespace(publish=values.__setitem__, peek=lambda keys: [values.get(key, "") for key in keys])

    def identify(settings, task_of, world):
        with monkeypatch.context() as patch:
            patch.setattr(world, "control", control)
            job_identity.identify_task(settings, task_of, world)
        raise Admitted

    def fit(activation="tanh", width=8, data_seed=0, **options):
        model = nn.Sequential(Layer(4, width), nn.Linear(width, 3))
        model[0].activation = activation
        inputs = torch.randn(32, 4, generator=torch.Generator().manual_seed(data_seed))
        with suppress(Admitted):
            heturun.fit(model, (inputs, inputs[:, :3].argmax(1)), batch_size=8, **options)

    def start(*trainings):
        warnings = []
        monkeypatch.setattr(first_start, "_runs", [])
        monkeypatch.setattr(first_start, "logger", SimpleNamespace(warning=warnings.append))
        for training in trainings:
            fit(**training)
        return warnings

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(COMPARES, "1")
    monkeypatch.setattr(run, "identify_task", identify)
    return start


@pytest.mark.parametrize(
    ("edit", "problem"),
    [
        ({"activation": "relu"}, "the model's results differ"),
        ({"activation": "relu", "data_seed": 1}, "the model's results differ"),
        ({"width": 9}, "the model differs"),
        ({"learning_rate": 0.5, "data_seed": 1}, "--learning-rate is 0.5"),
    ],
)
def test_another_model_or_option_is_refused_whatever_the_data(start, edit, problem):
    start({})
    with pytest.raises(UserError, match=problem):
        start(edit)
    assert start({}) == []


def test_a_restart_says_so_if_the_trial_forward_has_failed(start, monkeypatch):
    forward = Layer.forward

    def needs_its_own_weights(layer, x):
        assert not layer.bias.any(), "dummy weights"
        return forward(layer, x)

    monkeypatch.setattr(Layer, "reset_parameters", lambda layer: [nn.init.zeros_(each) for each in layer.parameters()])
    monkeypatch.setattr(Layer, "forward", needs_its_own_weights)
    start({})
    (warning,) = start({"activation": "relu"})
    assert "the model's outputs cannot be compared" in warning


def test_other_data_cause_only_a_warning(start):
    start({})
    (warning,) = start({"data_seed": 1})
    assert "the data differ" in warning


def test_each_training_of_a_script_is_compared_and_finished_ones_may_be_skipped(start):
    start({}, {"width": 9})
    assert start({"width": 9}, {"width": 10}) == []
    with pytest.raises(UserError, match="the model differs"):
        start({}, {"width": 11})
