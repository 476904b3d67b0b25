"""The lines of `fit` up to its first step."""

import re
from dataclasses import replace
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import heturun
from pipeline.frontend.options import resolve_options
from pipeline.train.start_report import describe_layers
from tests.helpers.log_capture import logged_lines
from tests.helpers.threaded_jobs import task_for_threads, train_in_threads

INPUTS = torch.linspace(-1, 1, 8 * 16).reshape(8, 16)
LABELS = torch.arange(8)


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def layers(count=6):
    """Each has 1 KiB of weights."""
    return nn.Sequential(*(nn.Linear(16, 16, bias=False) for _ in range(count)))


def lines_of_job(model, depths, **options):
    settings = resolve_options({"batch_size": 4, "log_level": "info"} | options, []).settings
    with logged_lines() as lines:
        task = task_for_threads(model, (INPUTS, LABELS), settings)
        train_in_threads(settings, replace(task, plan_file=Path("plan.txt")), depths=depths)
    return "\n".join(lines).splitlines()


def devices_in(lines):
    """Return the lines of the devices, without this host's memory."""
    return [re.sub(r" \(.*?\)", "", line) for line in lines if re.match(r"stage \d on", line)]


def test_a_deep_model_starts_in_few_lines_and_its_tables_are_in_the_file():
    lines = lines_of_job(layers(30), (2,))
    (first_step,) = [number for number, line in enumerate(lines) if line.startswith("step 1/2: loss")]
    assert first_step <= 12
    blocks = re.findall(r"^(\d+) +1 KiB", Path("plan.txt").read_text(), re.MULTILINE)
    assert blocks == [str(block) for block in range(30)]


@pytest.mark.parametrize(
    ("depths", "options", "expected"),
    [
        (
            (2, 2),
            {"partition": "2,4"},
            ["0 on 2 x localhost:cpu: 0 .. 1; 2", "1 on 2 x localhost:cpu: 2 .. 5; 4"],
        ),
        (
            (2,),
            {"partition": "1,1,2,2", "pipeline": "1f1b-v"},
            ["0 on localhost:cpu: 0, 4 .. 5; 3", "1 on localhost:cpu: 1 .. 3; 3"],
        ),
        (
            (1, 2),
            {"partition": "6/5,1"},
            ["0 on localhost:cpu: the whole model; 6", "0 on localhost:cpu: 0 .. 4; 5", "1 on localhost:cpu: 5; 1"],
        ),
    ],
    ids=["replicas", "V", "unequal"],
)
def test_each_device_is_named_with_its_layers_and_weights(depths, options, expected):
    lines = lines_of_job(layers(), depths, **options)
    assert devices_in(lines) == [f"stage {text} KiB of weights" for text in expected]


def test_a_dry_run_prints_the_tables_and_the_peaks_that_a_tight_job_states(monkeypatch):
    assert any(line.startswith("imbalance") for line in lines_of_job(layers(), (2,), dry_run=True))
    assert not Path("plan.txt").exists()

    monkeypatch.setattr("pipeline.models.profiler.KEPT_PER_PIXEL", 2**40)  # so the guess does not fit
    dry_lines = lines_of_job(layers(), (2,), partition="2,4", dry_run=True)
    totals = [" ".join(line.split()[-2:]) for line in dry_lines if re.match(r"\d +\d KiB", line)]
    lines = lines_of_job(layers(), (2,), partition="2,4")
    assert len(totals) == 2
    assert re.findall("about (.*) in training", "\n".join(lines)) == totals
    assert lines.count("measuring the memory of the blocks") == 1


def test_a_job_trains_although_its_tables_cannot_be_written():
    Path("plan.txt").mkdir()
    text = "\n".join(lines_of_job(layers(), (2,)))
    assert "warning: plan.txt: cannot be written" in text
    assert "step 2/2: loss" in text


def test_numbered_layers_keep_their_name():
    assert describe_layers(["net.layers.0", "net.layers.1", "net.layers.2"], [(1, 3)]) == "layers.1 .. layers.2"


def test_the_first_loss_is_printed_before_the_second_step_and_covers_all_its_batches():
    model = layers(1)
    expected = F.cross_entropy(model(INPUTS), LABELS).item()
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    with logged_lines() as lines:
        optimizer.register_step_pre_hook(lambda *_: lines.append("update"))
        heturun.fit(
            model, (INPUTS, LABELS), optimizer=optimizer, batch_size=4, accumulate=2, epochs=2, log_level="info"
        )
    printed = next(line for line in lines if line.startswith("step "))
    assert lines.index(printed) == lines.index("update") + 1
    assert float(printed.removeprefix("step 1/2, epoch 1/2: loss ")) == pytest.approx(expected, rel=1e-4)
