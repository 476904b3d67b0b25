"""--predict-weights against a plain loop."""

import copy
import json
from dataclasses import replace

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.optim.optimizer import register_optimizer_step_pre_hook

from pipeline.loading.sampler import sequential_order
from pipeline.models.criterion import Classification
from pipeline.models.layered import Block, LayeredModel
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.program import peak_versions, updates_of
from pipeline.train.plan import Task
from tests.conftest import thorough
from tests.helpers.log_capture import logged_lines
from tests.helpers.scripts.tiny_task import Column, Points, tiny_settings
from tests.helpers.threaded_jobs import train_in_threads

IN_FLIGHT = (4, 2, 1)
BATCHES = 20
RATE = 0.2
SCHEDULE = {"pipeline": "pipedream", "microbatches": None, "extra_in_flight": 1, "predict_weights": True}
RECIPE = {"learning_rate": RATE, "momentum": 0.5, "weight_decay": 0, "lr_schedule": "constant", "warmup_epochs": 0}
AVERAGE = {"model_ema": True, "model_ema_steps": 1, "model_ema_decay": 0.875}


def tried(model, optimizer, gradients):
    """Return the weights after a step of copies of the model and the optimiser."""
    model, optimizer = copy.deepcopy((model, optimizer))
    for name, parameter in model.named_parameters():
        parameter.grad = torch.stack([gradient[name] for gradient in gradients]).mean(0)
    optimizer.step()
    return model.state_dict()


def clamp_gradients(optimizer, *_):
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            parameter.grad.clamp_(-0.01, 0.01)


class PlainPipeline:
    """A pipeline's own model and optimiser. `windows` has the batches in flight at each layer."""

    def __init__(self, model, windows, *, accumulate, tied, hook, predicts, momentum, rate):
        self.model = model
        self.optimizer = torch.optim.SGD(model.parameters(), lr=rate, momentum=momentum)
        self.horizon = {0.5: 0, 0.8: 5, 0.9: 10}[momentum]
        self.windows = windows
        self.accumulate = accumulate
        self.tied = tied
        self.hook = hook
        self.predicts = predicts
        self.gradients = []
        self.versions = []  # of the weights, since the last sync point
        self.steps = []  # the optimiser's own, between those versions
        self.trials = {}  # by the batches in flight

    def train(self, batch, inputs, targets):
        weights = {}
        for name, _ in self.model.named_parameters():
            window = self.windows[int(name[0])]
            known = max(0, batch + 1 - window) // self.accumulate
            weight = self.versions[known][name].clone()
            if self.predicts and 0 < known < batch // self.accumulate and not (self.tied and name == "0.0.weight"):
                if window <= self.accumulate and self.hook is None:
                    weight = self.trials[window][name].clone()
                elif self.horizon:
                    step = self.steps[known - 1][name]
                    change = step - self.steps[max(0, known - 2)][name]
                    delay = max(1, (window - 1) // self.accumulate)  # of the first batch after the last update
                    for _ in range(min(delay, self.horizon)):
                        step = step + change
                        weight += step
                else:
                    weight += self.steps[known - 1][name]
            weights[name] = weight.requires_grad_()
        scores = torch.func.functional_call(self.model, weights, inputs)
        nn.functional.cross_entropy(scores, targets).backward()
        self.gradients.append({name: weight.grad for name, weight in weights.items()})

    def update(self):
        for window in self.windows:
            if window <= self.accumulate:
                self.trials[window] = tried(self.model, self.optimizer, self.gradients[: self.accumulate - window + 1])
        for name, parameter in self.model.named_parameters():
            parameter.grad = torch.stack([gradient[name] for gradient in self.gradients]).mean(0)
        if self.hook is not None:
            self.hook(self.optimizer)
        self.optimizer.step()
        self.gradients = []
        self.steps.append({name: value - self.versions[-1][name] for name, value in self.model.state_dict().items()})


def plain_loop(
    model, points, *, accumulate, tied=False, windows=(IN_FLIGHT,), hook=None, predicts=True, momentum=0.5, rate=RATE
):
    """Train for two epochs, with drained pipelines between them; return their mean weights after each update."""
    recipe = {
        "accumulate": accumulate,
        "tied": tied,
        "hook": hook,
        "predicts": predicts,
        "momentum": momentum,
        "rate": rate,
    }
    pipelines = [PlainPipeline(copy.deepcopy(model), own, **recipe) for own in windows]
    history = [model.state_dict()]
    for _ in range(2):
        for pipeline in pipelines:
            pipeline.versions = [history[-1]]
            pipeline.steps = []
        for batch in range(BATCHES):
            for index, pipeline in enumerate(pipelines, start=batch * len(pipelines)):
                pipeline.train(batch, points.inputs[index][0], points.targets[index][0])
            if (batch + 1) % accumulate == 0 or batch == BATCHES - 1:
                for pipeline in pipelines:
                    pipeline.update()
                states = [pipeline.model.state_dict() for pipeline in pipelines]
                history.append({name: torch.stack([state[name] for state in states]).mean(0) for name in states[0]})
                for pipeline in pipelines:
                    pipeline.model.load_state_dict(history[-1])
                    pipeline.versions.append(history[-1])
    return history[1:]


def three_layers(model, *, tied=False):
    blocks = tuple(Block(str(n), f"{n}.", lambda n=n: copy.deepcopy(model[n])) for n in range(3))
    ties = {"2.0.weight": "0.0.weight"} if tied else {}
    return LayeredModel("three", blocks, 0, 0, lambda batch: (torch.zeros(batch, 12),), ties=ties)


# With 3 batches to an update, the first stage repeats its last step, and the second makes a trial step.
@pytest.mark.parametrize(
    ("accumulate", "tied", "recompute"), [(4, False, False), (4, True, True), (3, False, False), (1, True, False)]
)
def test_three_stages_follow_the_recurrence(tmp_path, accumulate, tied, recompute):
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Sequential(nn.Linear(12, 12), nn.Tanh()) for _ in IN_FLIGHT))
    if tied:
        model[2][0].weight = model[0][0].weight
    layered = three_layers(model, tied=tied)
    points = Points.make(BATCHES, 1)
    batches = {"batch_size": 1, "accumulate": accumulate, "recompute": recompute, "partition": "1,1,1"}
    settings = tiny_settings(tmp_path, export=str(tmp_path / "weights.safetensors"), **SCHEDULE, **RECIPE, **batches)
    task = Task(model=layered, criterion=Classification(), train=points, val=points, order=sequential_order)
    train_in_threads(settings, task, stages=3)

    expected = plain_loop(model, points, accumulate=accumulate, tied=tied)[-1]
    exported = load_file(settings.export)
    for name, _ in model.named_parameters():
        torch.testing.assert_close(exported[name], expected[name], atol=1e-4, rtol=0)

    spec = replace(settings.stage_placement(3), accumulate=accumulate)
    first_rank = json.loads((tmp_path / "out/summary.json").read_text())["ranks"][0]
    estimate = peak_versions(updates_of(SCHEDULES["pipedream"], spec, 0, range(BATCHES)), predicts=True)
    assert estimate == first_rank["versions"] + 1  # with the last step, or the copies of a trial step


@pytest.mark.parametrize(
    ("momentum", "windows", "accumulate", "tied"),
    [(0.9, IN_FLIGHT, 1, True), (0.9, (7, 4, 1), 2, False), (0.9, (7, 4, 1), 3, False), (0.8, (7, 4, 1), 1, False)],
    ids=["tied", "accumulated", "short_last_update", "beyond_the_horizon"],
)
def test_with_momentum_two_steps_are_extrapolated_over_the_delay(tmp_path, momentum, windows, accumulate, tied):
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Sequential(nn.Linear(12, 12), nn.Tanh()) for _ in windows))
    if tied:
        model[2][0].weight = model[0][0].weight
    points = Points.make(BATCHES, 1)
    schedule = SCHEDULE | {
        "extra_in_flight": 0,
        "in_flight": windows[0],
        "accumulate": accumulate,
        "partition": "1,1,1",
    }
    recipe = RECIPE | {"momentum": momentum, "learning_rate": 0.02, "batch_size": 1}
    settings = tiny_settings(tmp_path, export=str(tmp_path / "weights.safetensors"), **schedule, **recipe)
    layered = three_layers(model, tied=tied)
    task = Task(model=layered, criterion=Classification(), train=points, val=points, order=sequential_order)
    train_in_threads(settings, task, stages=3)

    history = plain_loop(
        model, points, accumulate=accumulate, tied=tied, windows=[windows], momentum=momentum, rate=0.02
    )
    exported = load_file(settings.export)
    for name, _ in model.named_parameters():
        torch.testing.assert_close(exported[name], history[-1][name], atol=2e-5, rtol=0)


def test_a_trial_step_does_not_depend_on_its_pipelines_share_of_the_batch(tmp_path):
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Sequential(nn.Linear(12, 12), nn.Tanh()) for _ in IN_FLIGHT))
    alike = Points(Column(torch.randn(12).repeat(64, 1)), Column(torch.zeros(64, dtype=torch.long)), 64)
    task = Task(model=three_layers(model), criterion=Classification(), train=alike, val=alike)

    def trained(*sizes):
        export = str(tmp_path / f"{sizes[0]}.safetensors")
        batches = {"batch_size": max(sizes), "batch_sizes": sizes, "accumulate": 4, "epochs": 1, "partition": "1,2"}
        settings = tiny_settings(tmp_path, export=export, **SCHEDULE, **RECIPE, **batches)
        train_in_threads(settings, task, stages=2, pipelines=2)
        return load_file(export)

    torch.testing.assert_close(trained(1, 3), trained(2, 2))


def train_three_layers(folder, depths, **options):
    """Return the initial model, the data, the exported weights and the start-up lines on prediction."""
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Sequential(nn.Linear(12, 12), nn.Tanh()) for _ in IN_FLIGHT))
    points = Points.make(BATCHES * len(depths), 1)
    export = str(folder / "weights.safetensors")
    settings = tiny_settings(folder, export=export, batch_size=1, log_level="info", **SCHEDULE, **RECIPE, **options)
    task = Task(model=three_layers(model), criterion=Classification(), train=points, val=points, order=sequential_order)
    with logged_lines() as lines:
        train_in_threads(settings, task, depths=depths)
    return model, points, load_file(export), [line for line in lines if line.startswith("--predict-weights: ")]


def test_a_step_hook_keeps_all_stages_on_the_last_step(tmp_path):
    with register_optimizer_step_pre_hook(clamp_gradients):
        model, points, exported, lines = train_three_layers(tmp_path, (3,), accumulate=4, partition="1,1,1")
    expected = plain_loop(model, points, accumulate=4, hook=clamp_gradients)[-1]
    torch.testing.assert_close(exported, expected, atol=1e-6, rtol=0)
    (line,) = lines
    assert line.endswith("last step instead of a trial step on stages 0, 1, since the optimiser has a step hook")


@pytest.mark.parametrize("is_hooked", ["True", "not _is_rank_zero.get()"], ids=["all_ranks", "later_ranks"])
def test_under_a_hook_after_the_step_a_job_trains_as_without_prediction(tmp_path, is_hooked):
    plugin = tmp_path / "clamped.py"
    plugin.write_text(
        "import torch\n"
        "from pipeline.core.log import _is_rank_zero\n"
        "def sgd(parameters, lr, momentum):\n"
        "    optimizer = torch.optim.SGD(parameters, lr, momentum)\n"
        f"    if {is_hooked}:\n"
        "        optimizer.register_step_post_hook(lambda *_: None)\n"
        "    return optimizer\n"
    )
    options = {"accumulate": 1, "partition": "1,1,1", "optimizer": f"{plugin}:sgd"}
    model, points, exported, lines = train_three_layers(tmp_path, (3,), **options)
    expected = plain_loop(model, points, accumulate=1, predicts=False)[-1]
    torch.testing.assert_close(exported, expected, atol=1e-6, rtol=0)
    (line,) = lines
    assert "no stage predicts its weights, since the optimiser has a post-step hook" in line


def moving_average(history, *, global_batch):
    rate = (1 - AVERAGE["model_ema_decay"]) * global_batch / 2  # over the epochs, as in torchvision
    average, *later = history
    for weights in later:
        average = {name: value.lerp(weights[name], rate) for name, value in average.items()}
    return average


@thorough
@pytest.mark.parametrize("average", [{}, AVERAGE], ids=["weights", "moving_average"])
def test_unequal_pipelines_follow_the_recurrence_each_by_its_own_rules(tmp_path, average):
    pairs = {"adpsgd": True, "adpsgd_matching": "sync", "heartbeat_timeout": 60}  # the mean after every update
    options = {"accumulate": 3, "partition": "1,1,1/2,1", **pairs, **average}
    model, points, exported, lines = train_three_layers(tmp_path, (3, 2), **options)
    history = plain_loop(model, points, accumulate=3, windows=(IN_FLIGHT, (3, 3, 1)))
    expected = moving_average(history, global_batch=6) if average else history[-1]
    torch.testing.assert_close(exported, expected, atol=1e-5, rtol=0)
    (line,) = lines
    assert line.endswith("on stage 0 of pipeline 0, since more batches are in flight than --accumulate 3")


def test_the_moving_average_follows_the_real_steps_and_no_trial(tmp_path):
    model, points, exported, lines = train_three_layers(tmp_path, (3,), accumulate=4, partition="1,1,1", **AVERAGE)
    expected = moving_average(plain_loop(model, points, accumulate=4), global_batch=4)
    torch.testing.assert_close(exported, expected, atol=1e-5, rtol=0)
    assert lines == ["--predict-weights: every stage takes a trial step, except the last, which needs no prediction"]
