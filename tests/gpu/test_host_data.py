"""No stage waits for its GPU to read the tape or the structure of a batch, or to check its labels."""

import os
import socket

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import heturun
from pipeline.errors import UserError
from pipeline.models.criterion import Classification
from pipeline.models.layered import Block, LayeredModel
from pipeline.stage.build import make_stage
from pipeline.stage.optim.factory import make_optimizer
from pipeline.stage.stage import StageOptions
from tests import simulated_gpu
from tests.conftest import thorough
from tests.unit.api.test_structured_batches import OPTIONS, detection

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]
PRELOAD = ("pipeline.api.fit", "tests.helpers.model_families", "transformers.modeling_utils")
UPDATES = 4


def train_rank(options, directory):
    """Train, and return the host waits between the last `UPDATES` updates; the first of all prints its loss."""
    os.chdir(directory)
    if "activation_compression" in options:  # it applies between hosts
        socket.gethostname = lambda: f"w{os.environ['RANK']}"
    torch.manual_seed(0)
    model, rows, collate, loss = detection()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    waits = []
    optimizer.register_step_post_hook(lambda *_: waits.append(simulated_gpu.counters.waits.copy()))
    options = OPTIONS | {"placement": "2x1", "device": "cuda", "tf32": "off", "disp_batches": 1000} | options
    heturun.fit(model, rows * (1 + UPDATES), loss=loss, collate=collate, optimizer=optimizer, epochs=1, **options)
    return dict(waits[-1] - waits[-UPDATES])


@thorough
@pytest.mark.parametrize(
    "options",
    [{"backend": "nccl"}, {"backend": "gloo"}, {"backend": "nccl", "activation_compression": "int8"}],
    ids=lambda options: "-".join(options.values()),
)
def test_a_cut_model_trains_without_host_waits(tmp_path, options):
    waits = simulated_gpu.run_ranks(2, train_rank, options, tmp_path, timeout_s=240, preload=PRELOAD)
    allowed = "device_wait.py" if options["backend"] == "gloo" else "nothing"  # where the sender thread waits
    assert [place for rank in waits for place in rank if allowed not in place] == []


def classify_rank(placement, wrong_label, directory):
    """Train with the default loss, and return the waits between the last `UPDATES` updates, or the error."""
    os.chdir(directory)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 8), nn.Linear(8, 3))
    labels = torch.arange(48) % 3
    if wrong_label is not None:
        labels[-1] = wrong_label  # in the last forward of the run
    loader = DataLoader(TensorDataset(torch.randn(48, 4), labels), batch_size=4)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    waits = []
    optimizer.register_step_post_hook(lambda *_: waits.append(simulated_gpu.counters.waits.copy()))
    options = {"placement": placement, "device": "cuda", "disp_batches": 1000, "accumulate": 2, "checkpoint": "saved"}
    try:
        heturun.fit(model, loader, optimizer=optimizer, epochs=1, no_plots=True, argv=[], **options)
    except UserError as error:
        return str(error)
    return dict(waits[-1] - waits[-UPDATES])


@thorough
@pytest.mark.parametrize("stages", [1, 2])
def test_the_default_loss_checks_its_labels_without_host_waits(tmp_path, stages):
    waits = simulated_gpu.run_ranks(
        stages, classify_rank, f"{stages}x1", None, tmp_path, timeout_s=240, preload=PRELOAD
    )
    assert waits == [{}] * stages


@thorough
def test_a_wrong_label_on_a_gpu_is_named_before_anything_is_saved(tmp_path):
    (error,) = simulated_gpu.run_ranks(1, classify_rank, "1x1", 7, tmp_path, timeout_s=240, preload=PRELOAD)
    assert "the label 7 is out of range: the model has 3 outputs" in error
    assert not list(tmp_path.glob("saved/step-*"))


def predict_on_the_device():
    """Return for a finite gradient and for a NaN whether the weights were predicted, and the host's waits."""
    results = []
    for gradient in (1.0, torch.nan):
        model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
        blocks = tuple(Block(str(n), f"{n}.", lambda layer=layer: layer) for n, layer in enumerate(model))
        layered = LayeredModel("two", blocks, 0, 0, lambda batch: (torch.zeros(batch, 4),))
        optimizer = make_optimizer("adamw", learning_rate=0.1)
        options = {"device": torch.device("cuda", 0), "options": StageOptions(predicts_weights=True)}
        stage = make_stage(layered, (1, 1), 0, optimizer, seed=0, criterion=Classification(), **options)
        stage.forward(0, (torch.ones(2, 4),))
        stage.backward(0, (torch.full((2, 4), gradient, device="cuda"),))
        before = simulated_gpu.counters.waits.copy()
        stage.updater.predict_weights(lambda: 0.1)
        waits = dict(simulated_gpu.counters.waits - before)
        results.append((not torch.equal(stage.weights.hold().leaves[0], stage.weights.newest.leaves[0]), waits))
    return results


@thorough
def test_a_trial_step_is_tested_for_finite_values_without_a_host_wait():
    assert simulated_gpu.run(predict_on_the_device) == [(True, {}), (False, {})]
