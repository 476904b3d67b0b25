"""A user's optimiser and scheduler objects, and `--optimizer FILE.py:NAME`, against a plain PyTorch loop."""

import copy
import json
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from torch import nn, optim
from torch.optim import lr_scheduler as schedulers

import heturun
from pipeline.errors import UserError
from pipeline.frontend.options import resolve_options
from pipeline.stage.json_state import encode
from pipeline.stage.optim.user import UserOptimizer
from pipeline.train.loop.fit_loop import FitLoop
from pipeline.train.saving.user_optimizer import UserOptimizerState
from tests.conftest import thorough
from tests.helpers.threaded_jobs import task_for_threads, train_in_threads

pytestmark = pytest.mark.filterwarnings("error:.*lr_scheduler.step.*", "error:.*has been overridden.*")

UPDATES = 6  # an epoch is one batch, so that the order of the samples does not matter
GENERATOR = torch.Generator().manual_seed(0)
X = torch.randn(8, 4, generator=GENERATOR)
Y = torch.randint(4, (8,), generator=GENERATOR)
DATA = list(zip(X, Y, strict=True))


class Net(nn.Module):
    """Four layers; the first and the last share their weight, and one bias is frozen."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(1)
        self.layers = nn.ModuleList(nn.Linear(4, 4) for _ in range(4))
        self.layers[3].weight = self.layers[0].weight
        self.layers[1].bias.requires_grad_(False)

    def forward(self, x):
        for layer in self.layers:
            x = torch.tanh(layer(x))
        return x


def groups(model):
    """Return two groups, of which the first stage holds only the first; `layers.2.bias` is in neither."""
    first, second, third, last = model.layers
    return [
        {"params": [last.weight, first.bias, second.weight, second.bias]},
        {"params": [third.weight, last.bias], "lr": 0.003, "weight_decay": 0.1},
    ]


class HandWritten(optim.Optimizer):
    """Has state of every kind: an int, a list, a float64 tensor and a count in the group; assigns to `.data`."""

    def __init__(self, params, lr=0.05, weight_decay=0.0):
        super().__init__(params, {"lr": lr, "weight_decay": weight_decay})

    def step(self, closure=None):
        for group in self.param_groups:
            group["count"] = group.get("count", 0) + 1
            for p in (p for p in group["params"] if p.grad is not None):
                old = self.state[p] or {"step": 0, "last": [p.grad * 0], "sum": p.grad.double() * 0}
                new = {"step": old["step"] + 1, "last": [p.grad.clone()], "sum": old["sum"] + p.grad}
                direction = (new["sum"] / new["step"]).float() + old["last"][0] / group["count"]
                p.data = p.data - group["lr"] * (direction + group["weight_decay"] * p.data)
                self.state[p] = new


class ByPosition(optim.Optimizer):
    """Keeps a list beside its parameters, as peft's LoRA-FA does."""

    def __init__(self, model):
        parameters = list(model.parameters())
        super().__init__([{"params": parameters, "factors": list(range(1, len(parameters) + 1))}], {"lr": 0.02})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for p, factor in zip(group["params"], group["factors"], strict=False):
                if p.grad is not None:
                    self.state[p]["sum"] = self.state[p].get("sum", 0) + p.grad
                    p -= group["lr"] * factor * self.state[p]["sum"]


class ByName(optim.Optimizer):
    """Keeps each parameter's state under `key_of` its name, as peft's LoRA-FA does."""

    def __init__(self, model, key_of):
        names, parameters = map(list, zip(*model.named_parameters(), strict=True))
        super().__init__([{"params": parameters, "keys": [key_of(name) for name in names]}], {"lr": 0.02})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for p, key in zip(group["params"], group["keys"], strict=False):
                if p.grad is not None:
                    state = self.state[key]
                    state["step"] = state.get("step", 0) + 1
                    state["sum"] = state.get("sum", 0) + p.grad
                    p -= group["lr"] * state["step"] * state["sum"]


class GlobalNorm(optim.SGD):
    def step(self, closure=None):
        nn.utils.clip_grad_norm_([p for group in self.param_groups for p in group["params"]], 1.0)
        super().step()


class NeedsClosure(optim.SGD):
    def step(self, closure=None):
        assert closure is not None, "requires a closure"


def one_cycle(model):
    optimizer = optim.AdamW(groups(model), eps=1e-4)
    return optimizer, schedulers.OneCycleLR(optimizer, [0.05, 0.01], total_steps=UPDATES)


def sequential(model):
    optimizer = optim.NAdam(groups(model), lr=0.02, eps=1e-4)
    parts = [schedulers.LambdaLR(optimizer, lambda step: (step + 1) / 2), schedulers.MultiStepLR(optimizer, [1, 3])]
    return optimizer, schedulers.SequentialLR(optimizer, parts, [2])


def plateau(model):
    optimizer = optim.SGD(groups(model), lr=0.2, momentum=0.9)
    return optimizer, schedulers.ReduceLROnPlateau(optimizer, factor=0.5, patience=1, threshold=0.5)


def hand_written(model):
    optimizer = HandWritten(groups(model))
    return optimizer, schedulers.CosineAnnealingLR(optimizer, UPDATES)


def by_position(model):
    optimizer = ByPosition(model)
    return optimizer, schedulers.CosineAnnealingLR(optimizer, UPDATES)


def by_name(model):
    optimizer = ByName(model, lambda name: name.removesuffix(".weight"))
    return optimizer, schedulers.CosineAnnealingLR(optimizer, UPDATES)


def by_other_keys(model):
    optimizer = ByName(model, str.upper)
    return optimizer, schedulers.CosineAnnealingLR(optimizer, UPDATES)


RECIPES = [one_cycle, sequential, plateau, hand_written, by_position, by_name]


def plain_loop(model, optimizer, scheduler, updates=UPDATES):
    """Train, and return the first group's rate in every update."""
    rates = []
    for _ in range(updates):
        model.zero_grad()
        F.cross_entropy(model(X), Y).backward()
        rates.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        if isinstance(scheduler, schedulers.ReduceLROnPlateau):
            scheduler.step(F.cross_entropy(model(X), Y).item())
        elif scheduler is not None:
            scheduler.step()
    return rates


def expected(recipe):
    model = Net()
    plain_loop(model, *recipe(model))
    return model.state_dict()


def fit(folder, model, optimizer=None, scheduler=None, **options):
    options = {"epochs": UPDATES, "val": DATA, "out": folder / "out", "device": "cpu", **options}
    return heturun.fit(model, DATA, optimizer=optimizer, scheduler=scheduler, **options)


def fit_in_threads(folder, monkeypatch, model, optimizer, scheduler, *, pipelines=1, **options):
    """Train on two stages per pipeline, and return the trainers in the order of their ranks."""
    options = {"epochs": UPDATES, "batch_size": 8 // pipelines, "out": folder / "out", "partition": "2,2", **options}
    named = optimizer if isinstance(optimizer, str) else None
    settings = resolve_options({"device": "cpu", "optimizer": named, **options}, []).settings
    task = task_for_threads(model, DATA, settings, val=DATA)
    trainers = []
    run = FitLoop.run
    monkeypatch.setattr(FitLoop, "run", lambda self: (trainers.append(self), run(self)))
    user = None if named else UserOptimizer(model, optimizer, scheduler)
    train_in_threads(settings, replace(task, optimizer=user), pipelines=pipelines, stages=2)
    monkeypatch.undo()
    return sorted(trainers, key=lambda each: each.world.rank)


def weights_of(trainers):
    state = {
        name[len("model.") :]: value for each in trainers for name, value in each.stage.state.model_state().items()
    }
    return state | {"layers.3.weight": state["layers.0.weight"]}


def assert_close(actual, wanted):
    torch.testing.assert_close(dict(actual), dict(wanted), rtol=0, atol=2e-6)


@pytest.mark.parametrize("recipe", RECIPES)
def test_fit_equals_a_plain_loop_and_logs_its_rates(tmp_path, recipe):
    reference = Net()
    model = Net()
    steps = []
    reference_optimizer, reference_scheduler = recipe(reference)
    rates = plain_loop(reference, reference_optimizer, reference_scheduler)
    optimizer, scheduler = recipe(model)
    optimizer.register_step_post_hook(lambda own, *_: steps.append(own.param_groups[0]["lr"]))
    fit(tmp_path, model, optimizer, scheduler, metrics=tmp_path / "metrics.jsonl")
    assert_close(model.state_dict(), reference.state_dict())
    assert steps == rates and len(set(rates)) > 2
    assert scheduler.last_epoch == reference_scheduler.last_epoch
    assert optimizer.state_dict()["param_groups"] == reference_optimizer.state_dict()["param_groups"]
    rows = [json.loads(line) for line in (tmp_path / "metrics.jsonl").read_text().splitlines()]
    assert {row["update"]: row["lr"] for row in rows if "lr" in row} == pytest.approx(dict(enumerate(rates, start=1)))


def test_an_optimiser_keeps_its_state_before_and_after_fit(tmp_path):
    model = Net()
    optimizer, scheduler = one_cycle(model)
    plain_loop(model, optimizer, scheduler, updates=2)
    fit(tmp_path, model, optimizer, scheduler, epochs=1)
    fit(tmp_path, model, scheduler=scheduler, epochs=1)
    plain_loop(model, optimizer, scheduler, updates=2)
    assert_close(model.state_dict(), expected(one_cycle))


@thorough(except_cases=["one_cycle"])
@pytest.mark.parametrize("recipe", RECIPES)
def test_a_checkpoint_of_one_stage_resumes_on_two_stages_and_two_replicas(tmp_path, monkeypatch, recipe):
    first = Net()
    second = Net()
    fit(tmp_path, first, *recipe(first), max_steps=3, checkpoint=tmp_path / "saved", batch_size=4, accumulate=2)
    trainers = fit_in_threads(tmp_path, monkeypatch, second, *recipe(second), pipelines=2, resume=tmp_path / "saved")
    assert [each.stage.updater.updates for each in trainers] == [UPDATES] * 4
    assert_close(weights_of(trainers[:2]), expected(recipe))
    assert_close(weights_of(trainers[2:]), expected(recipe))


def test_named_state_among_a_checkpoints_values_goes_to_the_stage_that_owns_it(tmp_path, monkeypatch):
    """Up to release 0.11.0, checkpoints had such state in "common"."""
    model = Net()
    trainers = fit_in_threads(tmp_path, monkeypatch, model, *by_name(model), max_steps=1)
    entries = {name: {"step": 7, "sum": torch.full((4, 4), 2.0)} for name in ("layers.1", "layers.2")}
    for trainer, (name, entry) in zip(trainers, entries.items(), strict=True):
        part = UserOptimizerState(trainer.stage.updater.user_optimizer, trainer.stage.weights)
        part.load({}, part.values() | {"common": encode(entries)})
        named = {key: value for key, value in trainer.stage.updater.optimizer.state.items() if isinstance(key, str)}
        torch.testing.assert_close(named, {name: entry})


@thorough(except_cases=["*hand_written*", "*by_name*"])
@pytest.mark.parametrize("recipe", RECIPES)
def test_a_joining_replica_gets_the_optimiser_and_the_scheduler(tmp_path, monkeypatch, recipe):
    old = Net()
    new = Net()
    donors = fit_in_threads(tmp_path, monkeypatch, old, *recipe(old), max_steps=4)
    joiners = fit_in_threads(tmp_path, monkeypatch, new, *recipe(new), max_steps=1)
    for donor, joiner in zip(donors, joiners, strict=True):
        tensors, values = donor.replica_state.state_dict()
        joiner.replica_state.load_state_dict(tensors, json.loads(json.dumps(values, allow_nan=False)))
        theirs = donor.stage.updater.user_optimizer
        mine = joiner.stage.updater.user_optimizer
        assert mine.scheduler.state_dict() == theirs.scheduler.state_dict() and mine.scheduler.last_epoch == 4
        assert mine.optimizer.state_dict()["param_groups"] == theirs.optimizer.state_dict()["param_groups"]
        assert any(theirs.optimizer.state.values())
        torch.testing.assert_close(
            mine.optimizer.state_dict()["state"], theirs.optimizer.state_dict()["state"], rtol=0, atol=0
        )


def test_optimizer_object_matches_the_built_in_optimizer_under_weight_stashing(tmp_path, monkeypatch):
    options = {"pipeline": "pipedream", "batch_size": 2, "epochs": 2}
    model = Net()
    optimizer = optim.SGD([{"params": [each]} for each in model.parameters()], lr=0.1, momentum=0.9)
    own = fit_in_threads(tmp_path, monkeypatch, model, optimizer, None, **options)
    options |= {"learning_rate": 0.1, "momentum": 0.9, "weight_decay": 0}
    built_in = fit_in_threads(tmp_path, monkeypatch, Net(), "sgd", None, **options)
    assert own[0].stage.weights.versions > 1
    assert_close(weights_of(own), weights_of(built_in))


@thorough(except_cases=["*dist_sync*", "*preduce*"])
@pytest.mark.parametrize("options", [{"sync": "dist_sync"}, {"preduce": True}, {"local_sgd": True}], ids=str)
def test_optimizer_and_scheduler_step_once_per_update_under_each_synchroniser(tmp_path, monkeypatch, options):
    model = Net()
    steps = []
    optimizer, scheduler = one_cycle(model)
    optimizer.register_step_pre_hook(lambda own, *_: steps.append(own))
    trainers = fit_in_threads(tmp_path, monkeypatch, model, optimizer, scheduler, pipelines=2, **options)
    assert [steps.count(each.stage.updater.optimizer) for each in trainers] == [
        each.stage.updater.updates for each in trainers
    ]
    assert len(steps) == 4 * UPDATES
    assert [each.stage.updater.user_optimizer.scheduler.last_epoch for each in trainers] == [UPDATES] * 4
    if "sync" in options:
        assert_close(weights_of(trainers[:2]), expected(one_cycle))


def test_an_optimiser_that_couples_parameters_is_refused_on_several_stages(tmp_path, monkeypatch):
    model = Net()
    with pytest.raises(UserError, match="GlobalNorm needs all parameters at once"):
        fit_in_threads(tmp_path, monkeypatch, model, GlobalNorm(model.parameters(), lr=0.1), None)


def lookahead(model):
    optimizer = optim.SGD(model.parameters())
    optimizer.inner = optim.Adam(model.parameters())
    return optimizer, None


REFUSED = {
    "LBFGS needs a closure": (lambda model: (optim.LBFGS(model.parameters()), None), {}),
    "NeedsClosure needs a closure": (lambda model: (NeedsClosure(model.parameters()), None), {}),
    "another optimiser in `inner`": (lookahead, {}),
    "not a parameter of the model": (lambda model: one_cycle(copy.deepcopy(model)), {}),
    "built on a different optimiser": (lambda model: (one_cycle(model)[0], one_cycle(model)[1]), {}),
    "set total_steps=7": (one_cycle, {"epochs": 7}),
    "needs a validation loss": (plateau, {"val": None}),
    "--optimizer cannot be used with": (one_cycle, {"argv": ["--optimizer", "adamw"]}),
    "--learning-rate cannot be used with": (one_cycle, {"learning_rate": 0.1}),
    "--lr-schedule cannot be used with": (one_cycle, {"lr_schedule": "cosine"}),
    "dist_async cannot use the AdamW object": (one_cycle, {"sync": "dist_async"}),
    "dgc cannot use the SGD object": (plateau, {"sync": "dgc"}),
}


@pytest.mark.parametrize("message", REFUSED)
def test_unsupported_optimizer_setup_gives_a_one_line_error(tmp_path, message):
    (recipe, options) = REFUSED[message]
    model = Net()
    with pytest.raises(UserError, match=message) as error:
        fit(tmp_path, model, *recipe(model), **options)
    assert "\n" not in str(error.value)


def test_a_checkpoint_of_another_optimiser_is_refused(tmp_path):
    model = Net()
    fit(tmp_path, model, *one_cycle(model), max_steps=1, checkpoint=tmp_path / "saved")
    for objects in (plateau(model), ()):
        with pytest.raises(UserError, match=r"written with AdamW \(2 groups\) and OneCycleLR, but this run has"):
            fit(tmp_path, model, *objects, resume=tmp_path / "saved")


PLUGINS = """
import torch
from tests.unit.train.test_user_optimizer import HandWritten

def by_name(named_parameters, lr):
    biases = [p for name, p in named_parameters if name.endswith("bias")]
    weights = [p for name, p in named_parameters if name.endswith("weight")]
    return HandWritten([{"params": biases, "lr": lr / 10}, {"params": weights}], lr=lr)

def fixed(params):
    return torch.optim.SGD(params, lr=0.3)

def wrong(params):
    return None
"""


@thorough(except_cases=["by_name-*"])
@pytest.mark.parametrize(
    ("name", "options", "build"),
    [
        ("HandWritten", {"weight_decay": 0.2}, lambda own, model: HandWritten(model.parameters(), weight_decay=0.2)),
        ("by_name", {"learning_rate": 0.2}, lambda own, model: own["by_name"](list(model.named_parameters()), 0.2)),
        ("fixed", {}, lambda own, model: optim.SGD(model.parameters(), lr=0.3)),
        ("fixed", {"learning_rate": 0.1}, lambda own, model: optim.SGD(model.parameters(), lr=0.1)),
    ],
)
def test_a_plugin_follows_the_schedule_and_resumes(tmp_path, name, options, build):
    (tmp_path / "own.py").write_text(PLUGINS)
    reference = Net()
    model = Net()
    plugins = {}
    exec(PLUGINS, plugins)
    optimizer = build(plugins, reference)
    plain_loop(reference, optimizer, schedulers.CosineAnnealingLR(optimizer, UPDATES))
    options = {**options, "lr_schedule": "cosine", "optimizer": f"{tmp_path}/own.py:{name}"}
    fit(tmp_path, Net(), max_steps=3, checkpoint=tmp_path / "saved", **options)
    fit(tmp_path, model, resume=tmp_path / "saved", **options)
    assert_close(model.state_dict(), reference.state_dict())


@pytest.mark.parametrize(
    ("name", "options", "message"),
    [("wrong", {}, "wrong: the optimiser is a NoneType"), ("fixed", {"momentum": 0.5}, "has no `momentum`")],
)
def test_a_plugin_that_does_not_fit_is_refused(tmp_path, name, options, message):
    (tmp_path / "own.py").write_text(PLUGINS)
    with pytest.raises(UserError, match=message):
        fit(tmp_path, Net(), f"{tmp_path}/own.py:{name}", **options)


@pytest.mark.parametrize("form", ["list", "dict", "object", "wrapper"])
def test_several_optimisers_are_refused_with_the_name_of_the_built_in_muon(form):
    model = nn.Linear(2, 2)
    pair = [torch.optim.Muon([model.weight]), torch.optim.AdamW([model.bias])]
    wrapper = torch.optim.SGD(model.parameters())
    wrapper.inner = pair
    given = {"list": pair, "dict": dict(enumerate(pair)), "object": SimpleNamespace(both=pair), "wrapper": wrapper}
    with pytest.raises(UserError, match='optimizer="muon"'):
        heturun.fit(model, (torch.zeros(4, 2), torch.zeros(4).long()), optimizer=given[form])
