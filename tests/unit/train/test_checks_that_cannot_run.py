"""A check that fails to run says so, and the training goes on."""

from dataclasses import replace

import pytest
import torch
from torch import nn, optim

import heturun
from pipeline.errors import UserError
from pipeline.frontend.options import resolve_options
from pipeline.stage.optim.checks import check_independent_updates
from pipeline.stage.optim.user import UserOptimizer
from pipeline.train.checks.data import check_resumed_data, summarise_samples
from tests.helpers.log_capture import logged_lines
from tests.helpers.threaded_jobs import task_for_threads, train_in_threads

WIDTH = 8  # more than a stand-in parameter has
X = torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(0))
Y = torch.arange(8)


class OnlyRealShapes(optim.SGD):
    def step(self, closure=None):
        for group in self.param_groups:
            assert all(len(parameter) == WIDTH for parameter in group["params"]), "another shape"
        super().step()


class GlobalNorm(optim.Optimizer):
    """Has a rate that is None, as Adafactor's may be, or a tensor, as torchao's must be."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        (group,) = self.param_groups
        assert not isinstance(group["lr"], float)
        norm = torch.cat([parameter.grad.flatten() for parameter in group["params"]]).norm()
        for parameter in group["params"]:
            parameter -= parameter.grad / norm


def net():
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH))


class NoStandIns(optim.SGD):
    def step(self, closure=None):
        for group in self.param_groups:
            assert all(parameter.abs().max() > 0.05 for parameter in group["params"] if parameter.dim() > 1), "tiny"
        super().step()


@pytest.mark.parametrize(("stages", "warns"), [(1, False), (2, True)])
def test_an_optimiser_that_fails_on_stand_ins_trains_with_a_warning_if_it_is_split(tmp_path, stages, warns):
    model = net()
    options = {"device": "cpu", "epochs": 1, "batch_size": 8, "out": tmp_path, "partition": "1,1" if warns else "2"}
    settings = resolve_options(options, []).settings
    task = task_for_threads(model, (X, Y), settings)
    optimizer = UserOptimizer(model, NoStandIns(model.parameters(), lr=0.1), None)
    with logged_lines() as lines:
        train_in_threads(settings, replace(task, optimizer=optimizer), pipelines=1, stages=stages)
    warnings = [line for line in lines if "could not check that NoStandIns updates each parameter" in line]
    assert bool(warnings) == warns
    assert all("AssertionError: tiny" in line for line in warnings)


def test_an_optimiser_that_needs_real_shapes_is_checked_on_them():
    class Clipping(OnlyRealShapes):
        def step(self, closure=None):
            nn.utils.clip_grad_norm_(self.param_groups[0]["params"], 1.0)
            super().step()

    check_independent_updates(OnlyRealShapes(net().parameters(), lr=0.1))
    with pytest.raises(UserError, match="Clipping needs all parameters at once"):
        check_independent_updates(Clipping(net().parameters(), lr=0.1))


@pytest.mark.parametrize("rate", [None, torch.tensor(0.1)], ids=["none", "tensor"])
def test_a_rate_that_is_no_float_does_not_hide_coupled_updates(rate):
    with pytest.raises(UserError, match="GlobalNorm needs all parameters at once"):
        check_independent_updates(GlobalNorm(net().parameters(), rate))


def test_nothing_is_claimed_of_an_optimiser_that_cannot_be_tried_on_16_bits(tmp_path):
    model = net().bfloat16()
    optimizer = OnlyRealShapes(model.parameters(), lr=0.1)
    with logged_lines() as lines:
        heturun.fit(model, (X.bfloat16(), Y), optimizer=optimizer, batch_size=8, epochs=1, device="cpu", out=tmp_path)
    assert sum("could not check whether OnlyRealShapes works on bfloat16" in line for line in lines) == 1
    assert not any("loses any update" in line for line in lines)


@pytest.mark.parametrize(
    ("stored", "data", "reason"),
    [([[1, "", 0.0, 0.0]], None, "a sample cannot be read"), (None, [[1, "", 0.0, 0.0]], "has no data fingerprint")],
)
def test_a_resume_says_why_it_has_not_compared_the_data(stored, data, reason):
    with logged_lines() as lines:
        check_resumed_data(stored, data, directory="ck", run="")
    (line,) = lines
    assert "cannot check that ck was trained on the same data" in line and reason in line


def test_an_identity_without_its_samples_comes_with_a_warning():
    def read(index):
        raise OSError("stale file handle")

    with logged_lines() as lines:
        assert summarise_samples(4, read) == []
    assert sum("a difference in the data may go unnoticed" in line for line in lines) == 1
