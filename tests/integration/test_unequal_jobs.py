"""Jobs whose pipelines differ in depth or partition, under all-reduce, against a plain PyTorch loop."""

import json
import sys
from pathlib import Path

import pytest

from pipeline.analysis.trace_replay import describe_traces
from tests.conftest import ROOT, thorough
from tests.helpers.scripts import unequal_script
from tests.helpers.scripts.unequal_script import check
from tests.integration.test_fit_jobs import heturun, in_empty_directory  # noqa: F401

pytestmark = pytest.mark.forkable


def launch(workers, flags, *runs, status=0):
    Path("runs.json").write_text(json.dumps(runs))
    return heturun(
        "-w", str(workers), sys.executable, unequal_script.__file__, "runs.json", *flags.split(), status=status
    )


def test_one_worker_beside_three_trains_as_a_plain_loop_does():
    printed = launch(
        4,
        "--placement 1+3",
        {"name": "automatic", "epochs": 3, "placement": "1+3"},
        {"name": "shares", "epochs": 3, "partition": "7/2,3,2", "microbatches": [3, 1]},
    )
    assert "2 pipelines of 1+3 stages; schedule 1f1b; blocks per stage 7/2,3,2" in printed
    check("automatic", 4, 3)
    check("shares", 4, 3)


@thorough
def test_a_layout_file_lists_pipelines_whose_cuts_all_differ():
    Path("layouts.py").write_text(
        "from pipeline.placement import cpu, pipelines\nmixed = pipelines([cpu(0), cpu(1)], [cpu(2), cpu(3), cpu(4)])"
    )
    given = {"epochs": 3, "partition": "3,4/2,3,2", "microbatches": [2, 6]}
    launch(
        5,
        "--placement layouts.py:mixed",
        {"name": "shared_memory", **given},
        {"name": "gloo", **given, "pipeline": "zb-h1", "no_shared_memory": True, "recompute": True},
        {"name": "frozen", **given, "model": {"frozen": True}, "batch_size": 4, "accumulate": 2, "pipeline": "gpipe"},
        {"name": "buffers", **given, "model": {"norm": True}, "amp": "bf16", "partition": "3,4/balanced"},
    )
    check("shared_memory", 5, 3)
    check("gloo", 5, 3)
    check("frozen", 5, 3, frozen=True)
    check("buffers", 5, None)


@thorough
def test_checkpoints_load_between_unequal_pipelines_and_a_rectangle():
    kept = {"name": "resumed", "checkpoint": "kept"}
    printed = launch(4, "--placement 1+3", {**kept, "epochs": 1}, {**kept, "epochs": 2, "resume": True})
    assert "the partition of pipeline 1 comes from the checkpoint" in printed
    resumed = {**kept, "resume": True}
    launch(4, "--placement 2x2", {**resumed, "epochs": 3}, {**resumed, "epochs": 4, "partition": "2,5/4,3"})
    assert "after 4 updates" in launch(4, "--placement 3+1", {**resumed, "epochs": 5})
    check("resumed", 4, 5)


@thorough
def test_pipelines_that_train_different_parameters_are_refused():
    run = {"name": "differs", "partition": "7/3,4", "frozen_on_rank_0": "layers.3.linear.bias"}
    printed = launch(3, "--placement 1+2", run, status=2)
    assert "the pipelines differ in section 1: pipeline 0 has layers.3.rare.weight of shape (8, 8)" in printed
    assert "pipeline 1 has layers.3.linear.bias of shape (8,)" in printed


@thorough
def test_a_script_flushes_by_default_and_its_trace_is_analysed():
    flags = "--placement 1+3 --emulate 1,2 --microbatches 2 --batch-size 4 --max-steps 6 --epochs 1 --trace traced"
    printed = heturun("-w", "4", sys.executable, str(ROOT / "train_resnet.py"), *flags.split())
    assert "schedule 1f1b; blocks per stage 3/1,1,1" in printed
    ranks = json.loads(next(Path().rglob("summary.json")).read_text())["ranks"]
    assert [(each["pipeline"], each["stage"], each["samples"]) for each in ranks] == [
        (0, 0, 24), (1, 0, 24), (1, 1, 24), (1, 2, 24)
    ]  # fmt: skip
    report = describe_traces([Path("traced")])
    assert "pipeline 1 stage 2: waits" in report and "12 micro-batches per pipeline" in report
