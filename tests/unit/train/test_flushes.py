"""A flushing schedule drains once per update: its order, its weights, its memory, and what is predicted of it."""

import json
from dataclasses import replace
from math import inf

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from pipeline.analysis.simulate import on_pipelines, predict, settings_of
from pipeline.core.actions import render
from pipeline.errors import UserError
from pipeline.models.profile_file import BlockCost
from pipeline.placement import cpu, grid
from pipeline.planning.layout_time import LayoutTimes
from pipeline.planning.problem import DeviceKind, PipelinePlan, Problem, Strategy
from pipeline.planning.step_time import StepTimes
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import program, programs, updates_of
from pipeline.schedules.validator import validate
from pipeline.train.choices.microbatches import script_counts
from pipeline.train.profiling import memory_model
from pipeline.transport.local import local_transports
from tests.conftest import thorough
from tests.helpers.pipeline_harness import Job, Unsplit, assert_equal, cuts, run_threads, small_mlp
from tests.helpers.scripts.tiny_task import tiny_settings
from tests.helpers.threaded_jobs import task_for_threads, train_here, train_in_threads

SPANNING = {"1f1b": 1, "zb-h1": 1, "zb-h2": 1, "interleaved": 2, "zb-interleaved": 2, "1f1b-v": 2, "zb-v": 2}


@pytest.mark.parametrize(
    ("name", "more", "order"),
    [
        ("1f1b", {}, "F0 F1 B0 F2 B1 B2 U2 F3 F4 B3 B4 U4"),
        ("1f1b", {"batches_per_epoch": 4}, "F0 F1 B0 F2 B1 B2 U2 F3 B3 U3 F4 B4 U4"),
        ("1f1b", {"flushes_each_batch": True}, "F0 B0 F1 B1 F2 B2 U2 F3 B3 F4 B4 U4"),
        ("gpipe", {}, "F0 B0 F1 B1 F2 B2 U2 F3 B3 F4 B4 U4"),
    ],
)
def test_the_first_stage_runs_ahead_within_an_update_and_never_across_one(name, more, order):
    assert render(updates_of(SCHEDULES[name], PipelineSpec(stages=2, accumulate=3, **more), 0, range(5))) == order


def test_a_pipeline_takes_a_batch_only_when_it_is_due():
    feed = iter(range(8))
    next(SCHEDULES["zb-h1"].order(0, PipelineSpec(stages=4, accumulate=8), feed))
    assert next(feed) == 1


@thorough(except_cases=["zb-h1"])
@pytest.mark.parametrize("name", SPANNING)
def test_nccls_repeated_order_is_the_simulated_one_across_a_short_update(name):
    schedule = SCHEDULES[name]
    spec = PipelineSpec(stages=3 * SPANNING[name], stages_per_worker=SPANNING[name], v_shaped=schedule.v_shaped)
    spec = replace(spec, accumulate=5, batches_per_epoch=43, ordered=True, replicas=2, norm=True)
    validate(schedule, spec, 50)
    repeated = [list(program(schedule, spec, worker, range(50))) for worker in range(3)]
    assert repeated == programs(schedule, spec, range(50))


@pytest.mark.parametrize("name", SPANNING)
def test_the_weights_are_those_of_a_plain_loop_bit_for_bit(name):
    model = small_mlp(dropout=0.3, batchnorm=True)
    per_worker = SPANNING[name]
    counts = cuts(len(model.blocks), 3 * per_worker)
    job = Job(model=model, counts=counts, schedule=name, stages_per_worker=per_worker, accumulate=5, batches=7)
    _, state = run_threads(job, local_transports(3, stages_per_worker=per_worker, timeout_s=60))
    assert_equal(state, Unsplit(job).train(), tolerance=0)


@pytest.mark.parametrize(("name", "steps"), [("1f1b", 8 + 3), ("gpipe", 8 * 4)])
def test_a_simulated_update_has_one_bubble(name, steps):
    flags = f"--emulate 10,20 --pipeline {name} --batch-size 1 --accumulate 8 --max-steps 2"
    prediction = predict(settings_of("train_resnet.py", flags.split()), grid(4, 1), profile=None)
    assert prediction.seconds == pytest.approx(2 * steps * 0.03, rel=0.02)


def four_stages(accumulate, memory_bytes=inf):
    """A block takes 3 s, and keeps 1,000 bytes of activations."""
    blocks = tuple(BlockCost(f"b{number}", 1.0, 2.0, 0, 0, 1000, 0) for number in range(4))
    strategy = Strategy("1f1b", 1, "allreduce", True)
    kind = DeviceKind(name="card", costs={1: blocks}, memory_bytes=memory_bytes)
    devices = tuple((cpu(number), 0) for number in range(4))
    return Problem(kinds=(kind,), devices=devices, strategies=(strategy,), accumulate=accumulate), strategy


@pytest.mark.parametrize("accumulate", [1, 8, 100])
def test_the_planner_counts_one_bubble_per_update_unless_memory_is_short(accumulate):
    layout = (PipelinePlan((0, 1, 2, 3), (1, 1, 1, 1)),)
    batch_s = 3 * (accumulate + 3) / accumulate
    assert 1 / LayoutTimes(*four_stages(accumulate)).speed(layout) == pytest.approx(batch_s)
    assert StepTimes(*four_stages(accumulate), ((0,), (1,), (2,), (3,))).seconds([1] * 4) == pytest.approx(batch_s)
    short = LayoutTimes(*four_stages(accumulate, memory_bytes=3000))
    assert short.load(layout) <= 1 and 1 / short.speed(layout) == pytest.approx(12)


@pytest.mark.parametrize(
    ("flags", "pipelines", "count"),
    [
        ("--pipeline zb-h1", 4, 1),
        ("--pipeline zb-h1", 8, 2),
        ("--pipeline zb-h1", 16, 4),
        ("--pipeline gpipe", 4, 4),
        ("--pipeline zb-h1 --batch-size 64", 4, 4),
        ("--pipeline zb-h1 --microbatches 8", 4, 8),
    ],
)
def test_a_presets_batch_is_cut_only_until_an_update_fills_the_pipeline(flags, pipelines, count):
    settings = settings_of("train_resnet.py", f"--preset resnet50-imagenet {flags}".split())
    assert script_counts(on_pipelines(settings, pipelines), workers=4)[0] == count


def trained(folder, stages=2, **values):
    """Train a pipeline, and return the settings in effect and the last validation loss."""
    values = {"pipeline": "1f1b", "partition": "4,4", "accumulate": 4, "epochs": 1, "no_plots": True, **values}
    train_here(folder, pipelines=1, stages=stages, task={"dropout": 0.2, "train_size": 64}, **values)
    last = {record["event"]: record for record in map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())}
    return last["settings"], last["validation"]["loss"]


def test_a_job_that_lacks_the_memory_says_so_and_learns_the_same(tmp_path, monkeypatch, capsys):
    settings, loss = trained(tmp_path / "ample", microbatches=1)
    assert not settings["flushes_each_batch"] and "drains" not in capsys.readouterr().out
    monkeypatch.setattr(memory_model, "host_memory", lambda: 1000)
    settings, same_loss = trained(tmp_path / "short", microbatches=1)
    assert settings["flushes_each_batch"] and same_loss == loss
    assert capsys.readouterr().out.count("drains after each accumulated batch") == 1
    assert not trained(tmp_path / "full", microbatches=4)[0]["flushes_each_batch"], "that would save nothing"


class Fading(nn.Linear):
    """Its backward needs a buffer that the next forward changes, unseen by autograd."""

    def __init__(self):
        super().__init__(4, 4)
        self.register_buffer("scale", torch.ones(4))

    def forward(self, inputs):
        self.scale.data.mul_(0.5)
        return super().forward(inputs) * self.scale


def test_no_forward_overtakes_a_backward_whose_buffer_it_would_change(tmp_path):
    def make_model():
        torch.manual_seed(0)
        return nn.Sequential(Fading(), nn.Linear(4, 4))

    inputs = torch.ones(4, 4)
    labels = torch.zeros(4, dtype=torch.int64)
    plain = make_model()
    for _ in range(2):
        (nn.functional.cross_entropy(plain(inputs), labels) / 2).backward()
    torch.optim.SGD(plain.parameters(), lr=0.05).step()

    options = {"batch_size": 2, "microbatches": 1, "accumulate": 2, "epochs": 1, "weight_decay": 0, "warmup_epochs": 0}
    settings = tiny_settings(
        tmp_path, partition="1,1", export=str(tmp_path / "w.safetensors"), no_plots=True, **options
    )
    train_in_threads(settings, task_for_threads(make_model(), (inputs, labels), settings), stages=2)
    torch.testing.assert_close(load_file(settings.export), dict(plain.state_dict()))


@pytest.mark.parametrize(
    ("stages", "batchnorm", "batch_size", "count"),
    [(1, False, 64, 1), (1, True, 64, 1), (2, False, 8, 4), (2, True, 64, 4), (2, True, 48, 3), (2, True, 16, 1)],
)
def test_a_script_splits_no_batch_on_one_stage_and_leaves_batch_norm_16_samples(
    tmp_path, stages, batchnorm, batch_size, count
):
    values = {"pipeline": "1f1b", "batch_size": batch_size, "epochs": 1, "no_plots": True}
    train_here(tmp_path, pipelines=1, stages=stages, task={"batchnorm": batchnorm, "train_size": 64}, **values)
    records = map(json.loads, (tmp_path / "metrics.jsonl").read_text().splitlines())
    assert next(record for record in records if record["event"] == "settings")["microbatches"] == count


def test_a_schedule_that_would_leave_batch_norm_fewer_samples_is_refused(tmp_path):
    with pytest.raises(UserError, match="accept the change with --microbatches 2"):
        train_here(tmp_path, pipelines=1, stages=2, task={"batchnorm": True}, pipeline="2bw", batch_size=16)


def test_a_preset_keeps_its_four_microbatches_for_memory_and_when_it_resumes(tmp_path, monkeypatch):
    preset = {"from_preset": ("batch_size",), "stages": 1, "partition": None}
    assert trained(tmp_path / "new", **preset)[0]["microbatches"] == 1
    preset |= {"checkpoint": str(tmp_path / "checkpoint"), "resume": ""}
    with monkeypatch.context() as patch:
        patch.setattr(memory_model, "host_memory", lambda: 1000)
        settings, _ = trained(tmp_path, **preset)
    assert settings["microbatches"] == 4
    assert trained(tmp_path, epochs=2, **preset)[0]["microbatches"] == 4
