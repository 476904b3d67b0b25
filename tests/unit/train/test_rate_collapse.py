"""The warning about a scheduler that was meant for epochs."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler

import heturun
from tests.helpers.log_capture import logged_lines


@pytest.mark.parametrize(
    ("name", "arguments", "warns"),
    [
        ("StepLR", {"step_size": 1, "gamma": 0.5}, True),
        ("MultiStepLR", {"milestones": [2, 3]}, True),
        ("CosineAnnealingLR", {"T_max": 4}, True),
        ("CosineAnnealingLR", {"T_max": 32}, False),
        ("MultiStepLR", {"milestones": [16, 24]}, False),
        ("CosineAnnealingWarmRestarts", {"T_0": 16}, False),
        ("OneCycleLR", {"max_lr": 0.1, "total_steps": 32}, False),
        ("LambdaLR", {"lr_lambda": lambda step: min(step / 4, (32 - step) / 28)}, False),
    ],
)
def test_fit_warns_once_if_the_rate_collapses_early(tmp_path, monkeypatch, name, arguments, warns):
    monkeypatch.chdir(tmp_path)
    model = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    scheduler = getattr(lr_scheduler, name)(optimizer, **arguments)
    data = (torch.zeros(16, 2), torch.arange(16) % 2)
    with logged_lines() as lines:
        heturun.fit(model, data, optimizer=optimizer, scheduler=scheduler, batch_size=2, epochs=4, no_plots=True)
    warnings = [line for line in lines if "collapsed" in line]
    assert len(warnings) == warns
    assert all(f"fit steps {name} after every update" in line and "(8 per epoch)" in line for line in warnings)
