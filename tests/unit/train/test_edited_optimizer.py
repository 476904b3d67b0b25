"""Under `fit`, a resume applies the options that were edited in the script's optimiser; elsewhere it warns."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.optim import lr_scheduler

import heturun
from pipeline.train.saving.user_optimizer import UserOptimizerState
from tests.conftest import thorough

X = torch.randn(8, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
SCHEDULERS = {
    "none": lambda optimizer: None,
    "warm-up": lambda optimizer: lr_scheduler.LambdaLR(optimizer, lambda step: step / 8),
    "exponential": lambda optimizer: lr_scheduler.ExponentialLR(optimizer, 0.5),
    "plateau": lambda optimizer: lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.9, factor=0.5),
    "one cycle": lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=8),
}


def build(schedule="none", **options):
    torch.manual_seed(0)
    model = nn.Linear(4, 2)
    optimizer = torch.optim.SGD(model.parameters(), **{"lr": 0.5, "momentum": 0.9, **options})
    return model, optimizer, SCHEDULERS[schedule](optimizer)


def set_rate(optimizer, scheduler, rate):
    """Continue the schedule from a new base rate, as the manual describes it for a custom loop."""
    for group in optimizer.param_groups:
        group["lr"] *= rate / group.get("initial_lr", group["lr"])
        group["initial_lr"] = rate
    if scheduler is not None:
        scheduler.base_lrs = [rate] * len(optimizer.param_groups)


def set_rate_at_first_step(optimizer, scheduler, rate):
    def set_rate_once(*_):
        set_rate(optimizer, scheduler, rate)
        handle.remove()

    handle = optimizer.register_step_pre_hook(set_rate_once)


def plain_weights(schedule, rates):
    """Train a step at each of these base rates."""
    model, optimizer, _ = build()
    factor = {"none": lambda step: 1, "warm-up": lambda step: step / 8, "exponential": lambda step: 0.5**step}[schedule]
    for step, rate in enumerate(rates):
        optimizer.param_groups[0]["lr"] = rate * factor(step)
        optimizer.zero_grad()
        F.cross_entropy(model(X), Y).backward()
        optimizer.step()
    return model.state_dict()


@pytest.fixture
def warnings(capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return lambda: [line for line in "".join(capsys.readouterr()).splitlines() if "builds its optimiser" in line]


def fit(model, optimizer, scheduler, steps):
    options = {"batch_size": 8, "epochs": 8, "checkpoint": "ck", "resume": True, "no_plots": True, "device": "cpu"}
    heturun.fit(model, (X, Y), val=(X, Y), optimizer=optimizer, scheduler=scheduler, max_steps=steps, **options)
    return model.state_dict()


@thorough(except_cases=["warm-up"])
@pytest.mark.parametrize("schedule", ["none", "warm-up", "exponential"])
def test_a_new_rate_applies_once_and_keeps_the_decay_so_far(warnings, schedule):
    for steps, rate in ((2, 0.5), (4, 0.03), (6, 0.03), (8, 0.5)):
        weights = fit(*build(schedule, lr=rate), steps=steps)
    torch.testing.assert_close(weights, plain_weights(schedule, [0.5] * 2 + [0.03] * 4 + [0.5] * 2))
    assert not warnings()


@thorough(except_cases=["0.125"])
@pytest.mark.parametrize("rate", [0.02, 0.125])  # the second is the rate that the decay has reached
def test_a_new_rate_keeps_the_decay_of_a_plateau(warnings, rate):
    _, optimizer, _ = built = build("plateau")
    fit(*built, steps=3)
    assert optimizer.param_groups[0]["lr"] == 0.125
    _, optimizer, _ = built = build("plateau", lr=rate)
    fit(*built, steps=4)
    assert optimizer.param_groups[0]["lr"] == pytest.approx(rate / 8)


@thorough
def test_the_decayed_rate_of_an_optimiser_that_is_used_again_is_no_edit(warnings):
    built = build("plateau")
    fit(*built, steps=3)
    fit(*built, steps=4)
    _, optimizer, _ = built = build("plateau")
    fit(*built, steps=5)
    assert optimizer.param_groups[0]["lr"] == 0.5 / 16


def test_another_option_applies_and_leaves_the_schedule_as_it_is(warnings):
    fit(*build("one cycle"), steps=3)
    weights = fit(*build("one cycle", weight_decay=0.3), steps=6)
    model, optimizer, scheduler = build("one cycle")
    for step in range(6):
        optimizer.param_groups[0]["weight_decay"] = 0.3 * (step >= 3)
        optimizer.zero_grad()
        F.cross_entropy(model(X), Y).backward()
        optimizer.step()
        scheduler.step()
    torch.testing.assert_close(weights, model.state_dict())


@thorough
def test_a_run_that_records_no_world_size_is_warned_until_a_hook_applies_the_new_rate(warnings, monkeypatch):
    values = UserOptimizerState.values
    with monkeypatch.context() as older:
        older.setattr(UserOptimizerState, "values", lambda self: values(self) | {"world_size": None})
        fit(*build("exponential"), steps=2)
    for steps, has_hook, warns in ((3, False, True), (4, True, True), (5, False, False)):
        model, optimizer, scheduler = build("exponential", lr=0.003)
        if has_hook:
            set_rate_at_first_step(optimizer, scheduler, 0.003)
        weights = fit(model, optimizer, scheduler, steps=steps)
        assert ["lr=0.003 (the run began with 0.5)" in line for line in warnings()] == [True] * warns
    torch.testing.assert_close(weights, plain_weights("exponential", [0.5] * 3 + [0.003] * 2))


def test_a_run_that_an_older_release_began_gets_no_warning(warnings, monkeypatch):
    values = UserOptimizerState.values
    with monkeypatch.context() as older:
        older.setattr(
            UserOptimizerState, "values", lambda self: {k: v for k, v in values(self).items() if k != "built"}
        )
        fit(*build(), steps=1)
    fit(*build(lr=0.003), steps=2)
    fit(*build(), steps=3)
    assert not warnings()


def test_an_own_loop_is_warned_and_may_set_the_rate_after_its_load(warnings):
    for run, rate in enumerate((0.5, 0.003, 0.003)):
        model, optimizer, _ = build(lr=rate)
        with heturun.Pipeline(model, optimizer, batch_size=8, device="cpu") as pipe:
            if run > 0:
                pipe.load("ck")
            if run == 2:
                set_rate(optimizer, None, rate)
            pipe.step((X, Y))
            pipe.save("ck")
    (warning,) = warnings()
    assert "lr=0.003 (the run began with 0.5)" in warning and "after pipe.load" in warning
    torch.testing.assert_close(model.state_dict(), plain_weights("none", [0.5, 0.5, 0.003]))


@thorough
def test_a_trainer_is_warned_and_may_set_the_rate_in_a_callback(warnings):
    transformers = pytest.importorskip("transformers")

    class Net(nn.Linear):
        def forward(self, x, labels):
            return {"loss": F.cross_entropy(super().forward(x), labels)}

    class SetRate(transformers.TrainerCallback):
        def on_train_begin(self, args, state, control, optimizer, lr_scheduler, **_):
            set_rate(optimizer, lr_scheduler, args.learning_rate)

    def logged_rates(rate, checkpoint=None, callbacks=None):
        options = {"max_steps": 4, "save_steps": 1, "logging_steps": 1, "use_cpu": True, "disable_tqdm": True}
        args = transformers.TrainingArguments("out", learning_rate=rate, **options)
        rows = [{"x": x, "labels": y} for x, y in zip(X, Y, strict=True)]
        trainer = heturun.Trainer(Net(4, 2), args, train_dataset=rows, callbacks=callbacks)
        trainer.train(checkpoint)
        return [entry["learning_rate"] for entry in trainer.state.log_history if "learning_rate" in entry]

    stored = [0.5, 0.375, 0.25, 0.125]
    assert logged_rates(0.5) == logged_rates(0.5, "out/checkpoint-1") == stored and not warnings()
    assert logged_rates(0.004, "out/checkpoint-1") == stored
    assert "lr=0.004 (the run began with 0.5)" in warnings()[0]
    assert logged_rates(0.004, "out/checkpoint-1", [SetRate()])[2:] == pytest.approx([0.002, 0.001])
