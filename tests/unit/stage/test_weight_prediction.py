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
from tests.helpers.scripts.tiny_task import Points, tiny_settings
from tests.helpers.threaded_jobs import train_in_threads

IN_FLIGHT = (4, 2, 1)
BATCHES = 20
RATE = 0.2


def plain_loop(model, points, *, accumulate, tied):
    """Train for two epochs, with a drained pipeline between them."""
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE, momentum=0.5)
    for _ in range(2):
        versions = [copy.deepcopy(model.state_dict())]
        for batch in range(BATCHES):
            weights = {}
            for name, _ in model.named_parameters():
                known = max(0, batch + 1 - IN_FLIGHT[int(name[0])]) // accumulate
                weight = versions[known][name].clone()
                if 0 < known < batch // accumulate and not (tied and name == "0.0.weight"):
                    weight += weight - versions[known - 1][name]
                weights[name] = weight.requires_grad_()
            scores = torch.func.functional_call(model, weights, points.inputs[batch][0])
            (nn.functional.cross_entropy(scores, points.targets[batch][0]) / accumulate).backward()
            for name, parameter in model.named_parameters():
                parameter.grad = weights[name].grad + (0 if parameter.grad is None else parameter.grad)
            if (batch + 1) % accumulate == 0:
                optimizer.step()
                optimizer.zero_grad()
                versions.append(copy.deepcopy(model.state_dict()))


@pytest.mark.parametrize(("accumulate", "tied", "recompute"), [(4, False, False), (4, True, True), (1, True, False)])
def test_three_stages_follow_the_recurrence(tmp_path, accumulate, tied, recompute):
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Sequential(nn.Linear(12, 12), nn.Tanh()) for _ in IN_FLIGHT))
    if tied:
        model[2][0].weight = model[0][0].weight
    blocks = tuple(Block(str(n), f"{n}.", lambda n=n: copy.deepcopy(model[n])) for n in range(3))
    ties = {"2.0.weight": "0.0.weight"} if tied else {}
    layered = LayeredModel("three", blocks, 0, 0, lambda batch: (torch.zeros(batch, 12),), ties=ties)
    points = Points.make(BATCHES, 1)
    schedule = {"pipeline": "pipedream", "microbatches": None, "extra_in_flight": 1, "predict_weights": True}
    recipe = {"learning_rate": RATE, "momentum": 0.5, "weight_decay": 0, "lr_schedule": "constant", "warmup_epochs": 0}
    batches = {"batch_size": 1, "accumulate": accumulate, "recompute": recompute, "partition": "1,1,1"}
    settings = tiny_settings(tmp_path, export=str(tmp_path / "weights.safetensors"), **schedule, **recipe, **batches)
    task = Task(model=layered, criterion=Classification(), train=points, val=points, order=sequential_order)
    train_in_threads(settings, task, stages=3)

    plain_loop(model, points, accumulate=accumulate, tied=tied)
    exported = load_file(settings.export)
    for name, parameter in model.named_parameters():
        torch.testing.assert_close(exported[name], parameter.detach(), atol=1e-4, rtol=0)

    spec = replace(settings.stage_placement(3), accumulate=accumulate)
    first_rank = json.loads((tmp_path / "out/summary.json").read_text())["ranks"][0]
    estimate = peak_versions(updates_of(SCHEDULES["pipedream"], spec, 0, range(BATCHES)), predicts=True)
    assert estimate == first_rank["versions"] + 1  # with the last step
