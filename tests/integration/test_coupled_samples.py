"""Two stages: a loss that is no mean over the samples, or a model that couples them, trains as in a plain loop."""

import copy
import os
from unittest import mock

import pytest
import torch
import torch.nn.functional as F
import transformers
from torch import nn

import heturun
from pipeline.errors import UserError
from tests.helpers.log_capture import logged_lines
from tests.helpers.plugins.scenarios import is_first_rank, scenario

X = torch.randn(8, 6, generator=torch.Generator().manual_seed(1))
Y = torch.arange(8) % 3
ROWS = [{"x": x, "labels": y} for x, y in zip(X, Y, strict=True)]


class Centred(nn.Identity):
    def forward(self, x):
        return x - x.mean(0) if self.training else x


class Frozen(nn.BatchNorm1d):
    def train(self, mode=True):
        return super().train(False)


class Noisy(nn.Identity):
    def forward(self, x):
        return x + torch.randn_like(x) if self.training else x


class Bulky(nn.Module):
    """Keeps 6 MiB per sample for the backward."""

    def forward(self, x):
        return x[..., None].expand(-1, -1, 1 << 18).tanh().mean(-1)


LAYERS = {
    "BatchNorm": nn.BatchNorm1d,
    "BatchNorm after eval": lambda width: nn.BatchNorm1d(width).eval(),  # Trainer undoes that
    "hand-written": Centred,
    "hand-written with dropout": lambda width: nn.Sequential(Centred(), nn.Dropout()),
    "frozen": Frozen,
    "dropout": lambda width: nn.Dropout(),
    "noise": Noisy,
}


class Net(nn.Module):
    def __init__(self, layer):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(*(nn.Sequential(nn.Linear(6, 6), LAYERS[layer](6), nn.Tanh()) for _ in range(3)))
        self.head = nn.Linear(6, 3)

    def forward(self, x, labels):
        return {"loss": F.cross_entropy(self.head(self.layers(x)), labels)}


def train(model, flags="", **more):
    """Return the trainer after three steps on the whole data, and what this rank has logged."""
    values = {"optim": "sgd", "learning_rate": 0.1, "lr_scheduler_type": "constant", "max_grad_norm": 0}
    values |= {"max_steps": 3, "logging_steps": 1, "save_strategy": "no", "use_cpu": True, "disable_tqdm": True}
    with mock.patch.dict(os.environ, HETURUN_ARGS=f"--placement 2x1 {flags}"), logged_lines() as lines:
        trainer = heturun.Trainer(model, transformers.TrainingArguments("out", **values), train_dataset=ROWS, **more)
        trainer.train()
        trainer.end()
    return trainer, "\n".join(lines)


@scenario("2x1")
@pytest.mark.parametrize("layer", ["BatchNorm", "BatchNorm after eval", "hand-written", "frozen"])
def test_a_trainer_equals_a_plain_loop(layer):
    trainer, output = train(Net(layer))
    plain = Net(layer).train()
    optimizer = torch.optim.SGD(plain.parameters(), 0.1)
    for _ in range(3):
        optimizer.zero_grad()
        plain(X, Y)["loss"].backward()
        optimizer.step()
    torch.testing.assert_close(trainer.model.state_dict(), plain.state_dict())
    assert "warning" not in output


@scenario("2x1")
@pytest.mark.parametrize(
    ("layer", "count"), [("frozen", 4), ("dropout", 4), ("noise", 4), ("hand-written with dropout", 1)]
)
def test_only_coupled_samples_keep_a_trainer_from_dividing(layer, count):
    _, output = train(Net(layer))
    assert not is_first_rank() or f"{count} micro-batch" in output


@scenario("2x1")
def test_a_trainer_divides_if_microbatches_are_typed():
    trainer, _ = train(Net("BatchNorm"), "--microbatches 2")
    assert trainer.model.layers[0][1].num_batches_tracked == 6


@scenario("2x1")
def test_a_trainer_whose_whole_batch_does_not_fit_is_refused_and_told_a_count_that_works():
    model = Net("BatchNorm")
    model.layers[1].append(Bulky())
    model.spare = nn.Parameter(torch.zeros(1 << 20))  # the first guess of the memory goes by the weights
    with mock.patch("pipeline.train.profiling.memory_model.host_memory", lambda: 70 << 20):
        with pytest.raises(UserError, match=r"do not fit in memory.*with --microbatches \d+$") as refusal:
            train(copy.deepcopy(model))
        trainer, _ = train(model, f"--microbatches {str(refusal.value).split()[-1]}")
    assert trainer.state.global_step == 3


@scenario("2x1")
def test_a_trainer_logs_the_rates_that_adafactor_has_in_a_plain_loop():
    def optimizers(model):
        optimizer = transformers.Adafactor(model.parameters())
        return optimizer, transformers.optimization.AdafactorSchedule(optimizer)

    model = Net("frozen")
    trainer, _ = train(model, optimizers=optimizers(model))
    plain = Net("frozen").train()
    optimizer, scheduler = optimizers(plain)
    expected = []
    for _ in range(3):
        optimizer.zero_grad()
        plain(X, Y)["loss"].backward()
        optimizer.step()
        expected.append(float(scheduler.get_last_lr()[0]))
        scheduler.step()
    assert expected[-1] > 0
    assert [entry["learning_rate"] for entry in trainer.state.log_history[:3]] == pytest.approx(expected, rel=1e-4)
