"""HetPipe with --predict-weights, on real stages: the values of the weights with which each forward computes."""

import threading
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from pipeline.checkpointing import dcp
from pipeline.cli import parse_resnet
from pipeline.models.criterion import Classification
from pipeline.models.layered import Block, LayeredModel
from pipeline.stage.stage import Stage
from pipeline.train.plan import Task
from tests.conftest import thorough
from tests.helpers.scripts.tiny_task import Points, tiny_settings, tiny_task
from tests.helpers.threaded_jobs import train_in_threads

STAGES = 3
PIPELINES = 2
WAVE = 2
UPDATES = 24  # of both pipelines together
# With 8 batches to an update, the first stage repeats its last step, and the second makes a trial step.
IN_FLIGHT = {1: 3, 8: 10}
RECIPE = {"learning_rate": 1, "momentum": 0, "weight_decay": 0, "lr_schedule": "constant", "warmup_epochs": 0}
running = threading.local()  # `step` is the share of an update that a batch makes; `used` gets the weights of a forward


class GivesStep(torch.autograd.Function):
    @staticmethod
    def forward(context, inputs, counts, step):
        context.step = step
        return inputs.clone()

    @staticmethod
    def backward(context, gradient):
        return gradient, -context.step, None


class Counter(nn.Module):
    """A layer whose weight q rises by 1 in each update of pipeline q."""

    def __init__(self):
        super().__init__()
        self.counts = nn.Parameter(torch.zeros(PIPELINES))

    def forward(self, inputs):
        running.used = self.counts.detach().clone()
        return GivesStep.apply(inputs, self.counts, getattr(running, "step", torch.zeros(PIPELINES)))


class Forward(NamedTuple):
    """The weights that a forward used, the stage's newest weights at that time, and its updates until then."""

    used: Tensor
    newest: Tensor
    updates: int


def train(folder, *, accumulate, **options):
    """Return the forwards by (pipeline, stage), the weights of all validations, and the exported weights."""
    forwards = defaultdict(list)
    validated = []
    forward = Stage.forward
    evaluate = Stage.evaluate

    def recorded_forward(stage, *arguments, **keywords):
        pipeline = stage.options.pipeline
        running.step = torch.eye(PIPELINES)[pipeline] / accumulate
        outputs = forward(stage, *arguments, **keywords)
        newest = stage.weights.newest.leaves[0].detach().clone()
        forwards[pipeline, stage.chunks[0].blocks[0].index].append(Forward(running.used, newest, stage.updater.updates))
        return outputs

    def recorded_evaluation(*arguments, **keywords):
        outputs = evaluate(*arguments, **keywords)
        validated.append(running.used)
        return outputs

    blocks = tuple(Block(str(number), f"{number}.", Counter) for number in range(STAGES))
    model = LayeredModel("counters", blocks, 0, 0, lambda batch: (torch.zeros(batch, 12),))
    points = Points.make(UPDATES * accumulate, 1)
    task = Task(model=model, criterion=Classification(), train=points, val=Points.make(2, 2))
    schedule = {"pipeline": "hetpipe", "microbatches": None, "partition": "1,1,1", "predict_weights": True}
    batches = {"batch_size": 1, "accumulate": accumulate, "in_flight": IN_FLIGHT[accumulate], "epochs": 1}
    settings = tiny_settings(
        folder,
        wave=WAVE,
        hetero="random:pipeline=1,probability=1,seconds=0.002",
        export=str(folder / "weights.safetensors"),
        no_plots=True,
        **schedule,
        **batches,
        **RECIPE,
        **options,
    )
    with mock.patch.multiple(Stage, forward=recorded_forward, evaluate=recorded_evaluation):
        train_in_threads(settings, task, stages=STAGES, pipelines=PIPELINES)
    return forwards, validated, list(load_file(settings.export).values())


@thorough(except_cases=["1-1-False", "8-0-False"])
@pytest.mark.parametrize("overlap_sync", [False, True])
@pytest.mark.parametrize("staleness", [0, 1])
@pytest.mark.parametrize("accumulate", [1, 8])
def test_every_forward_computes_with_the_waves_that_it_waited_for(tmp_path, accumulate, staleness, overlap_sync):
    forwards, validated, exported = train(
        tmp_path, accumulate=accumulate, staleness=staleness, overlap_sync=overlap_sync
    )

    made = torch.tensor([len(forwards[pipeline, 0]) / accumulate for pipeline in range(PIPELINES)])
    assert made.sum() == UPDATES
    for (pipeline, stage), of_worker in forwards.items():
        other = 1 - pipeline
        for batch, (used, newest, updates) in enumerate(of_worker):
            waves = (batch + 1 - IN_FLIGHT[accumulate]) // (WAVE * accumulate) - staleness
            assert PIPELINES * used[other] >= min(waves * WAVE, made[other]) - 1e-3, (pipeline, stage, batch)
            is_predicted = batch // accumulate > updates > 0
            torch.testing.assert_close(used, newest + is_predicted * torch.eye(PIPELINES)[pipeline])

    # The servers have the mean of the updates, and neither a prediction nor a look-ahead.
    assert len(validated) >= STAGES and len(exported) == STAGES
    for weights in (*validated, *exported):
        torch.testing.assert_close(weights, made / PIPELINES)


@thorough(except_cases=["preset"])
@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ("--preset own.yml --no-predict-weights", "--preset own.yml", False),
        ("--preset own.yml --no-predict-weights", "--preset own.yml --predict-weights", True),
        ("--predict-weights", "", True),
        ("--predict-weights", "--no-predict-weights", False),
        ("--pipeline pipedream", "--preset own.yml", True),
    ],
    ids=["preset", "typed", "left_out", "turned_off", "other_synchroniser"],
)
def test_a_resumed_job_keeps_its_choice_unless_the_flag_is_typed(tmp_path, monkeypatch, first, second, expected):
    monkeypatch.chdir(tmp_path)
    Path("own.yml").write_text("predict-weights: true\n")
    for epochs, flags in enumerate((first, second), 1):
        words = f"--pipeline hetpipe --batch-size 8 --epochs {epochs} --checkpoint saved --resume --no-plots {flags}"
        train_in_threads(parse_resnet(words.split()), tiny_task())
    stored = dcp.read_values(dcp.latest("saved"))["settings"]
    assert (stored["epochs"], stored["predict_weights"]) == (2, expected)
