"""Building a stage and its optimiser."""

from __future__ import annotations

from unittest import mock

import pytest

from pipeline.core.config.optimizer import OPTIMIZERS
from pipeline.errors import UserError
from pipeline.models import shared
from pipeline.settings import FLAGS
from pipeline.stage import build
from pipeline.stage.optim.factory import make_optimizer
from tests.helpers.tiny_task import tiny_task


def test_make_stage_finds_the_shared_parameters_once() -> None:
    model = tiny_task().model
    spy = mock.Mock(wraps=shared.shared_parameters)
    with mock.patch.object(build, "shared_parameters", spy), mock.patch.object(shared, "shared_parameters", spy):
        build.make_stage(
            model, [len(model.blocks)], 0, make_optimizer("sgd", learning_rate=0.1), seed=0, criterion=None
        )
    assert spy.call_count == 1


def test_the_registry_describes_exactly_the_optimisers_that_exist() -> None:
    assert next(flag for flag in FLAGS if flag.field == "optimizer").choices == tuple(OPTIMIZERS)
    with pytest.raises(UserError, match=f"choose from {', '.join(OPTIMIZERS)}$"):
        make_optimizer("unknown", learning_rate=0.1)
