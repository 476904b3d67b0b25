"""A Trainer's pipeline drains once per update, or after each batch if memory is short, with a plain loop's weights."""

import os
from unittest import mock

import pytest
import torch
from torch import nn

import heturun
from pipeline.train.profiling import memory_model
from tests.helpers.plugins.scenarios import is_first_rank, scenario

pytest.importorskip("accelerate")
transformers = pytest.importorskip("transformers")
PASSES = []


class Regression(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(*(nn.Linear(4, 4) for _ in range(4)))

    def forward(self, points, labels):
        return {"loss": nn.functional.mse_loss(self.layers(points), labels)}


def note_passes(module, inputs, output):
    if output.requires_grad:
        PASSES.append("F")
        output.register_hook(lambda gradient: PASSES.append("B"))


@scenario("2x2")
@pytest.mark.parametrize(("memory_bytes", "order"), [(1 << 40, "FFBFBB"), (100, "FBFBFB")])
def test_a_trainers_first_stage_runs_ahead_where_memory_allows(memory_bytes, order):
    plain = Regression()
    points = torch.randn(12, 4)
    plain(points, -points)["loss"].backward()
    torch.optim.SGD(plain.parameters(), lr=0.1).step()

    model = Regression()
    model.layers[0].register_forward_hook(note_passes)
    arguments = {"gradient_accumulation_steps": 3, "max_steps": 1, "optim": "sgd", "learning_rate": 0.1}
    arguments |= {"max_grad_norm": 0, "use_cpu": True, "save_strategy": "no", "disable_tqdm": True}
    flags = f"{os.environ['HETURUN_ARGS']} --batch-size 2 --microbatches 1 --partition 2,2"
    with (
        mock.patch.dict(os.environ, HETURUN_ARGS=flags),
        mock.patch.object(memory_model, "host_memory", lambda: memory_bytes),
    ):
        rows = [{"points": point, "labels": -point} for point in points]
        trainer = heturun.Trainer(model, transformers.TrainingArguments("out", **arguments), train_dataset=rows)
        trainer.train()
        trainer.end()
    if is_first_rank():
        assert "".join(PASSES[-6:]) == order
        torch.testing.assert_close(model.state_dict(), plain.state_dict())
