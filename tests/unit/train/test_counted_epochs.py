"""`fit` refuses a scheduler that was meant for epochs, and steps any other as a plain loop does."""

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler

import heturun
from pipeline.errors import UserError
from tests.helpers.log_capture import logged_lines

EPOCHS = 4
UPDATES = 32


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def scheduled(name, arguments):
    """Return a model, its optimiser and scheduler, and the list that receives the rate of each update."""
    model = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    rates = []
    optimizer.register_step_pre_hook(lambda *_: rates.append(optimizer.param_groups[0]["lr"]))
    return model, optimizer, getattr(lr_scheduler, name)(optimizer, **arguments), rates


def fit(model, optimizer, scheduler, samples=16):
    data = (torch.zeros(samples, 2), torch.arange(samples) % 2)
    heturun.fit(model, data, optimizer=optimizer, scheduler=scheduler, batch_size=2, epochs=EPOCHS, no_plots=True)


@pytest.mark.parametrize(
    ("name", "arguments", "samples"),
    [
        ("StepLR", {"step_size": 2, "gamma": 0.1}, 16),
        ("StepLR", {"step_size": 30, "gamma": 0.1}, 800),
        ("ExponentialLR", {"gamma": 0.9}, 100),
        ("MultiStepLR", {"milestones": [2]}, 16),
        ("CosineAnnealingLR", {"T_max": EPOCHS}, 16),
        ("LambdaLR", {"lr_lambda": lambda epoch: max(0, 1 - epoch / EPOCHS)}, 16),
    ],
)
def test_a_scheduler_that_counts_epochs_is_refused_before_the_first_update(name, arguments, samples):
    model, optimizer, scheduler, rates = scheduled(name, arguments)
    with pytest.raises(UserError, match=rf"{name} seems to count epochs.*\({samples // 2} per epoch\)"):
        fit(model, optimizer, scheduler, samples)
    assert not rates


@pytest.mark.parametrize("warms_up", [False, True])
def test_a_geometric_decay_that_ends_in_the_first_half_is_refused(warms_up):
    model, optimizer, scheduler, rates = scheduled("ExponentialLR", {"gamma": 1e-6 ** (1 / UPDATES)})
    if warms_up:
        scheduler = lr_scheduler.SequentialLR(
            optimizer, [lr_scheduler.LinearLR(optimizer, total_iters=2), scheduler], [2]
        )
    with pytest.raises(UserError, match=rf"1 % of its peak after {11 + 2 * warms_up} of 32 updates.*as a LambdaLR"):
        fit(model, optimizer, scheduler)
    assert not rates


@pytest.mark.parametrize(
    ("name", "arguments", "warns"),
    [
        ("CosineAnnealingLR", {"T_max": UPDATES}, False),
        ("CosineAnnealingLR", {"T_max": UPDATES // EPOCHS}, False),
        ("CosineAnnealingWarmRestarts", {"T_0": 4}, False),
        ("CyclicLR", {"base_lr": 0.0, "max_lr": 0.1, "step_size_up": 2}, False),
        ("MultiStepLR", {"milestones": [16, 24]}, False),
        ("OneCycleLR", {"max_lr": 0.1, "total_steps": UPDATES}, False),
        ("LinearLR", {"total_iters": 2}, False),
        ("ExponentialLR", {"gamma": 1e-3 ** (1 / UPDATES)}, False),
        ("StepLR", {"step_size": 6, "gamma": 0.1}, True),
        ("LambdaLR", {"lr_lambda": lambda step: 1e-6 ** (step / UPDATES)}, True),
        ("LambdaLR", {"lr_lambda": lambda step: 1 / (1 + 30 * step)}, True),
    ],
)
def test_cycles_and_long_tails_have_the_rates_of_a_plain_loop(name, arguments, warns):
    model, optimizer, scheduler, rates = scheduled(name, arguments)
    with logged_lines() as lines:
        fit(model, optimizer, scheduler)
    _, optimizer, scheduler, expected = scheduled(name, arguments)
    for _ in range(UPDATES):
        optimizer.step()
        scheduler.step()
    assert rates == expected
    assert sum("below 1 % of its peak" in line for line in lines) == warns
