"""Building a stage and its optimiser."""

import json
from unittest import mock

import pytest
import torch

from pipeline.core.config.optimizer import OPTIMIZERS
from pipeline.errors import UserError
from pipeline.models import shared
from pipeline.settings import FLAGS
from pipeline.stage import build
from pipeline.stage.optim.factory import make_optimizer
from pipeline.zoo import make_model


def test_make_stage_finds_the_shared_parameters_once_and_copies_the_owner_s_value() -> None:
    shape = {"vocab_size": 16, "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = make_model("bert", config=json.dumps(shape), seq_length=8)
    counts = [1, len(model.blocks) - 1]
    optimizer = make_optimizer("sgd", learning_rate=0.1)
    first = build.make_stage(model, counts, 0, optimizer, seed=0, criterion=None)
    spy = mock.Mock(wraps=shared.shared_parameters)
    with mock.patch.object(build, "shared_parameters", spy), mock.patch.object(shared, "shared_parameters", spy):
        last = build.make_stage(model, counts, 1, optimizer, seed=0, criterion=None)
    assert spy.call_count == 1
    name = "model.bert.embeddings.word_embeddings.weight"
    torch.testing.assert_close(last.state.borrowed_state(), {name: first.state.model_state()[name]}, rtol=0, atol=0)


def test_the_registry_describes_exactly_the_optimisers_that_exist() -> None:
    assert next(flag for flag in FLAGS if flag.field == "optimizer").choices == tuple(OPTIMIZERS)
    with pytest.raises(UserError, match=f"choose from {', '.join(OPTIMIZERS)}$"):
        make_optimizer("unknown", learning_rate=0.1)
