"""A resume warns if it overrules arguments that were edited in the script's scheduler, and its remedy works."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.optim import lr_scheduler as schedulers

import heturun
from pipeline.train.lr.user_scheduler import UserLRScheduler, restore_scheduler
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


# name -> (scheduler of an optimiser and a value, first value, edited value, what the warning names)
EDITS = {
    "milestones": (schedulers.MultiStepLR, [1, 6], [1, 3], "milestones=[1, 3] (the run began with [1, 6])"),
    "cosine": (schedulers.CosineAnnealingLR, 8, 9, "T_max=9 (the run began with 8)"),
    "restarts": (lambda on, mult: schedulers.CosineAnnealingWarmRestarts(on, 1, mult), 2, 3, "T_mult=3 (the run"),
    "cyclic": (lambda on, top: schedulers.CyclicLR(on, 0.1, top, 2), 0.5, 0.7, "max_lrs=[0.7] (the run began"),
    "one cycle": (lambda on, up: schedulers.OneCycleLR(on, 0.1, 8, pct_start=up), 0.3, 0.5, "_schedule_phases=["),
    "plateau": (
        lambda on, factor: schedulers.ReduceLROnPlateau(on, "min", factor, 0, 0.9),
        0.5,
        0.2,
        "factor=0.2 (the",
    ),
    "sequence": (in_sequence, 0.0, 0.1, "CosineAnnealingLR 2's eta_min=0.1 (the run began with 0.0)"),
    "custom": (WarmUp, 0.9, 0.5, "after.gamma=0.5 (the run began with 0.9)"),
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


@thorough(except_cases=["milestones", "custom"])
@pytest.mark.parametrize("name", EDITS)
def test_only_an_edit_is_named_and_not_what_the_steps_have_changed(warnings, name):
    make, first, edited, named = EDITS[name]
    fit(*build(make, first), stop=3)
    fit(*build(make, first), stop=4)
    assert not warnings()
    fit(*build(make, edited), stop=5)
    (warning,) = warnings()
    assert f" with {named}" in warning and warning.count("the run began with") == 1


@thorough
def test_every_resume_warns_until_a_hook_applies_the_edit(warnings):
    fit(*build(schedulers.ExponentialLR, 0.9), stop=2)
    for stop, has_hook, warns in ((3, False, True), (4, False, True), (6, True, True), (8, False, False)):
        model, optimizer, scheduler = build(schedulers.ExponentialLR, 0.5)
        if has_hook:
            optimizer.register_step_pre_hook(lambda *_, scheduler=scheduler: setattr(scheduler, "gamma", 0.5))
        weights = fit(model, optimizer, scheduler, stop=stop)
        assert len(warnings()) == warns

    model, optimizer, scheduler = build(schedulers.ExponentialLR, 0.9)
    for step in range(8):
        scheduler.gamma = 0.9 if step < 4 else 0.5
        optimizer.zero_grad()
        F.cross_entropy(model(X), Y).backward()
        optimizer.step()
        scheduler.step()
    torch.testing.assert_close(weights, model.state_dict())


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
    make, first, edited, _ = EDITS[name]
    values = UserLRScheduler.values
    with monkeypatch.context() as older:
        older.setattr(UserLRScheduler, "values", lambda self: {k: v for k, v in values(self).items() if k != "built"})
        fit(*build(make, first), stop=2)
    fit(*build(make, edited), stop=3)
    assert len(warnings()) == warns


def test_a_loop_that_loads_its_scheduler_learns_of_edits_alone():
    make, first, edited, _ = EDITS["plateau"]
    _, _, trained = build(make, first)
    for metric in (3.0, 2.0, 1.0):
        trained.step(metric)
    assert restore_scheduler(build(make, first)[2], trained.state_dict()) == ""
    _, _, scheduler = build(make, edited)
    assert restore_scheduler(scheduler, trained.state_dict()) == "factor=0.2 (stored: 0.5)"
    assert scheduler.state_dict() == trained.state_dict()


@thorough
def test_a_trainer_is_warned(warnings):
    transformers = pytest.importorskip("transformers", minversion="5.15")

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
