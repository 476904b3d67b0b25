"""Under `fit`, a resume applies the arguments that were edited in the script's scheduler; elsewhere it warns."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.optim import lr_scheduler as schedulers

import heturun
from pipeline.train.lr.user_scheduler import UserLRScheduler, restore_scheduler
from pipeline.train.saving.user_optimizer import UserOptimizerState
from tests.conftest import thorough

X = torch.randn(8, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()


class WarmUp(schedulers.LRScheduler):
    """A custom class with a counter of its own, which hands over to another scheduler."""

    def __init__(self, optimizer, gamma):
        self.after = schedulers.ExponentialLR(optimizer, gamma)
        self.calls = 0
        super().__init__(optimizer)

    def get_lr(self):
        self.calls += 1
        return [rate * min(self.calls / 2, 1) * self.after.gamma**self.calls for rate in self.base_lrs]


def in_sequence(optimizer, eta_min):
    parts = [schedulers.LinearLR(optimizer), schedulers.CosineAnnealingLR(optimizer, 8, eta_min)]
    return schedulers.SequentialLR(optimizer, parts, [1])


# name -> (scheduler of an optimiser and a value, first value, edited value)
EDITS = {
    "milestones": (schedulers.MultiStepLR, [6], [2, 5]),
    "cosine": (schedulers.CosineAnnealingLR, 8, 9),
    "restarts": (lambda on, mult: schedulers.CosineAnnealingWarmRestarts(on, 1, mult), 2, 3),
    "cyclic": (lambda on, top: schedulers.CyclicLR(on, 0.1, top, 2), 0.5, 0.7),
    "one cycle": (lambda on, up: schedulers.OneCycleLR(on, 0.1, 8, pct_start=up), 0.3, 0.5),
    "peak": (lambda on, top: schedulers.OneCycleLR(on, top, 8), 0.1, 0.5),
    "plateau": (lambda on, factor: schedulers.ReduceLROnPlateau(on, "min", factor, 0, 0.9), 0.5, 0.2),
    "sequence": (in_sequence, 0.0, 0.1),
    "custom": (WarmUp, 0.9, 0.7),
}


def build(make, value):
    torch.manual_seed(0)
    model = nn.Linear(4, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    return model, optimizer, make(optimizer, value)


def fit(model, optimizer, scheduler, *, stop, epochs=8):
    """Train up to step `stop`; unlike `max_steps`, a callback leaves the run's length as it is."""

    class Stop:
        def on_evaluate(self, args, state, control, **_):
            control.should_training_stop = state.global_step == stop

    options = {"batch_size": 8, "checkpoint": "ck", "resume": True, "no_plots": True, "device": "cpu"}
    heturun.fit(
        model,
        (X, Y),
        val=(X, Y),
        optimizer=optimizer,
        scheduler=scheduler,
        epochs=epochs,
        callbacks=[Stop()],
        **options,
    )
    return model.state_dict()


@pytest.fixture
def warnings(capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return lambda: [line for line in "".join(capsys.readouterr()).splitlines() if "the script builds its" in line]


def options_of_steps(make, value):
    """Return the learning rate and the momentum of each step in a plain loop."""
    _, optimizer, scheduler = build(make, value)
    options = []
    for _ in range(8):
        options.append({name: optimizer.param_groups[0][name] for name in ("lr", "momentum")})
        optimizer.step()
        scheduler.step()
    return options


@thorough(except_cases=["milestones", "custom"])
@pytest.mark.parametrize("name", [name for name in EDITS if name != "plateau"])
def test_an_edited_schedule_applies_from_the_step_that_was_reached(warnings, name):
    make, first, edited = EDITS[name]
    for value, stop in ((first, 3), (edited, 5), (edited, 7)):
        weights = fit(*build(make, value), stop=stop)
    model, optimizer, _ = build(make, first)
    for options in options_of_steps(make, first)[:3] + options_of_steps(make, edited)[3:7]:
        optimizer.param_groups[0].update(options)
        optimizer.zero_grad()
        F.cross_entropy(model(X), Y).backward()
        optimizer.step()
    torch.testing.assert_close(weights, model.state_dict())
    assert not warnings()


def test_an_edited_plateau_keeps_its_history(warnings):
    make, first, edited = EDITS["plateau"]
    fit(*build(make, first), stop=3)
    _, optimizer, _ = built = build(make, edited)
    fit(*built, stop=4)
    assert optimizer.param_groups[0]["lr"] == pytest.approx(0.5 * first * first * edited)


@thorough
def test_a_scheduler_that_is_resized_with_the_run_applies_without_a_warning(warnings):
    fit(*build(schedulers.CosineAnnealingLR, 8), stop=2)
    for stop in (3, 4):
        model, optimizer, scheduler = build(schedulers.CosineAnnealingLR, 12)
        fit(model, optimizer, scheduler, stop=stop, epochs=12)
        assert scheduler.T_max == 12 and not warnings()


@thorough
@pytest.mark.parametrize(("name", "warns"), [("milestones", True), ("custom", False)])
def test_of_an_older_release_s_run_only_torch_s_own_schedulers_are_compared(warnings, monkeypatch, name, warns):
    make, first, edited = EDITS[name]
    values = UserLRScheduler.values
    of_optimizer = UserOptimizerState.values
    with monkeypatch.context() as older:
        older.setattr(UserLRScheduler, "values", lambda self: {k: v for k, v in values(self).items() if k != "built"})
        older.setattr(UserOptimizerState, "values", lambda self: of_optimizer(self) | {"world_size": None})
        fit(*build(make, first), stop=2)
    fit(*build(make, edited), stop=3)
    assert len(warnings()) == warns


def test_a_loop_that_loads_its_scheduler_learns_of_edits_alone():
    make, first, edited = EDITS["plateau"]
    _, _, trained = build(make, first)
    for metric in (3.0, 2.0, 1.0):
        trained.step(metric)
    assert restore_scheduler(build(make, first)[2], trained.state_dict()) == ""
    _, _, scheduler = build(make, edited)
    assert restore_scheduler(scheduler, trained.state_dict()) == "factor=0.2 (stored: 0.5)"
    assert scheduler.state_dict() == trained.state_dict()


@thorough
def test_a_trainer_is_warned(warnings):
    transformers = pytest.importorskip("transformers")

    class Net(nn.Linear):
        def forward(self, x, labels):
            return {"loss": F.cross_entropy(super().forward(x), labels)}

    def train(gamma, checkpoint=None):
        model = Net(4, 2)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
        args = transformers.TrainingArguments("out", max_steps=2, save_steps=1, use_cpu=True, disable_tqdm=True)
        rows = [{"x": x, "labels": y} for x, y in zip(X, Y, strict=True)]
        optimizers = (optimizer, schedulers.ExponentialLR(optimizer, gamma))
        heturun.Trainer(model, args, train_dataset=rows, optimizers=optimizers).train(checkpoint)

    train(0.9)
    train(0.9, "out/checkpoint-1")
    assert not warnings()
    train(0.5, "out/checkpoint-1")
    assert "gamma=0.5 (stored: 0.9)" in warnings()[0]
