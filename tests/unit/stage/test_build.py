"""Building a stage and its optimiser."""

from __future__ import annotations

from unittest import mock

import pytest
import torch
from torch import nn

from pipeline.core.config.optimizer import OPTIMIZERS
from pipeline.errors import UserError
from pipeline.models import shared
from pipeline.settings import FLAGS
from pipeline.stage import build
from pipeline.stage.optim.factory import make_optimizer
from pipeline.stage.optim.unwrapped_step import build_optimizer
from tests.helpers.tiny_task import tiny_task


def test_make_stage_finds_the_shared_parameters_once() -> None:
    model, spy = tiny_task().model, mock.Mock(wraps=shared.shared_parameters)
    with mock.patch.object(build, "shared_parameters", spy), mock.patch.object(shared, "shared_parameters", spy):
        build.make_stage(
            model, [len(model.blocks)], 0, make_optimizer("sgd", learning_rate=0.1), seed=0, criterion=None
        )
    assert spy.call_count == 1


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_unwrapped_step_is_bitwise_equal_and_skips_hooks_only_for_its_instance(name: str) -> None:
    make = make_optimizer(name, learning_rate=0.1, weight_decay=0.01)
    ours, torchs = (nn.Parameter(torch.linspace(-1, 1, 32).view(4, 8)) for _ in range(2))
    unwrapped, plain, hooked = build_optimizer(make, [ours]), make([torchs]), []
    for optimizer, weight in ((unwrapped, ours), (plain, torchs)):
        optimizer.register_step_post_hook(lambda optimizer, *_: hooked.append(optimizer))
        for _ in range(3):
            weight.grad = weight.detach().cos()
            optimizer.step()
    assert torch.equal(ours, torchs) and isinstance(unwrapped, type(plain))
    assert hooked == [plain] * 3


def test_the_registry_describes_exactly_the_optimisers_that_exist() -> None:
    assert next(flag for flag in FLAGS if flag.field == "optimizer").choices == tuple(OPTIMIZERS)
    with pytest.raises(UserError, match=f"choose from {', '.join(OPTIMIZERS)}$"):
        make_optimizer("unknown", learning_rate=0.1)
