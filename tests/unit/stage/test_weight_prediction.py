"""--predict-weights against a plain loop."""

import copy
import json
from dataclasses import replace

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from pipeline.loading.sampler import sequential_order
from pipeline.models.criterion import Classification
from pipeline.models.layered import Block, LayeredModel
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.program import peak_versions, updates_of
from pipeline.train.plan import Task
from tests.helpers.scripts.tiny_task import Column, Points, tiny_settings
from tests.helpers.threaded_jobs import train_in_threads

IN_FLIGHT = (4, 2, 1)
BATCHES = 20
RATE = 0.2
SCHEDULE = {"pipeline": "pipedream", "microbatches": None, "extra_in_flight": 1, "predict_weights": True}
RECIPE = {"learning_rate": RATE, "momentum": 0.5, "weight_decay": 0, "lr_schedule": "constant", "warmup_epochs": 0}


def tried(model, optimizer, gradients):
    """Return the weights after a step of copies of the model and the optimiser."""
    model, optimizer = copy.deepcopy((model, optimizer))
    for name, parameter in model.named_parameters():
        parameter.grad = torch.stack([gradient[name] for gradient in gradients]).mean(0)
    optimizer.step()
    return model.state_dict()


def plain_loop(model, points, *, accumulate, tied):
    """Train for two epochs, with a drained pipeline between them."""
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE, momentum=0.5)
    for _ in range(2):
        versions = [copy.deepcopy(model.state_dict())]
        trials = {}  # by stage
        gradients = []
        for batch in range(BATCHES):
            weights = {}
            for name, _ in model.named_parameters():
                stage = int(name[0])
                known = max(0, batch + 1 - IN_FLIGHT[stage]) // accumulate
                weight = versions[known][name].clone()
                if 0 < known < batch // accumulate and not (tied and name == "0.0.weight"):
                    if IN_FLIGHT[stage] <= accumulate:
                        weight = trials[stage][name].clone()
                    else:
                        weight += weight - versions[known - 1][name]
                weights[name] = weight.requires_grad_()
            scores = torch.func.functional_call(model, weights, points.inputs[batch][0])
            nn.functional.cross_entropy(scores, points.targets[batch][0]).backward()
            gradients.append({name: weight.grad for name, weight in weights.items()})
            if len(gradients) == accumulate or batch == BATCHES - 1:
                for stage, window in enumerate(IN_FLIGHT):
                    if window <= accumulate:
                        trials[stage] = tried(model, optimizer, gradients[: accumulate - window + 1])
                for name, parameter in model.named_parameters():
                    parameter.grad = torch.stack([gradient[name] for gradient in gradients]).mean(0)
                optimizer.step()
                gradients = []
                versions.append(copy.deepcopy(model.state_dict()))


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

    plain_loop(model, points, accumulate=accumulate, tied=tied)
    exported = load_file(settings.export)
    for name, parameter in model.named_parameters():
        torch.testing.assert_close(exported[name], parameter.detach(), atol=1e-4, rtol=0)

    spec = replace(settings.stage_placement(3), accumulate=accumulate)
    first_rank = json.loads((tmp_path / "out/summary.json").read_text())["ranks"][0]
    estimate = peak_versions(updates_of(SCHEDULES["pipedream"], spec, 0, range(BATCHES)), predicts=True)
    assert estimate == first_rank["versions"] + 1  # with the last step, or the copies of a trial step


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
