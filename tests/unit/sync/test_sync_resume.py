"""Resume and rejoin: synchronisers reproduce an uninterrupted run, and late joiners share the step count."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from pipeline.core.peers import Group
from pipeline.errors import UserError
from pipeline.sync.comm_ops import CommGenerator, all_gather, locate
from pipeline.sync.gradient.allreduce import AllReduce
from pipeline.sync.registry import SYNCHRONISERS
from tests.conftest import thorough
from tests.fuzz.run import CheckedRun
from tests.fuzz.spec import CheckedJob, Fault
from tests.helpers.threaded_jobs import train_here
from tests.integration.test_jobs import final

CHECKPOINT_STEP = 5  # falls within the warm-up schedules and between two averages
UPDATES = 10
OPTIONS: dict[str, dict[str, Any]] = {  # options that maximise a synchroniser's state
    "adpsgd": {"adpsgd_matching": "sync"},
    "local_sgd": {"local_steps": 3, "initial_steps": 7, "outer": "slowmo"},
    "ef_sgd": {"compressor": "low-rank:1"},
    "dgc": {"compressor": "random-k:0.1", "compress_warmup": 8},
    "dist_sync": {"compressor": "random-k:0.3"},
    "dist_async": {"compressor": "terngrad"},
    "hetpipe": {"pipeline": "hetpipe", "compressor": "natural"},
    "d_psgd": {"topology": "one-peer-exponential"},
    "parallel_choco": {"compressor": "random-k:0.3"},
    "parallel_choco_v": {"compressor": "qsgd-biased:4"},
    "dcd_psgd": {"compressor": "int8-unbiased"},
    "ecd_psgd": {"compressor": "int8-unbiased"},
    "deep_squeeze": {"compressor": "random-k:0.3"},
    "motef": {"compressor": "qsgd-biased:4"},
    "relaysum": {"topology": "chain"},
}
SINGLE_PIPELINE = ("dist_async", "hetpipe")  # with several pipelines, the order of arrival at the servers varies
REPEATABLE = [name for name in SYNCHRONISERS if name != "preduce"]  # preduce's groups depend on timing


@thorough(except_cases=["allreduce", "local_sgd", "ef_sgd", "hetpipe", "parallel_choco"])
@pytest.mark.parametrize("name", REPEATABLE)
def test_resumed_run_equals_the_uninterrupted_run(tmp_path: Path, name: str) -> None:
    pipelines = 1 if name in SINGLE_PIPELINE else 2
    options: dict[str, Any] = {
        "sync": name,
        "keep": 99,
        "checkpoint_every": CHECKPOINT_STEP,
        "validate_every": 0,
        "epochs": 1,
    }
    options |= {"task": {"train_size": 8 * UPDATES * pipelines}, "pipelines": pipelines, **OPTIONS.get(name, {})}
    whole = tmp_path / "whole" / "ck"
    resumed = tmp_path / "resumed" / "ck"
    train_here(whole.parent, checkpoint=str(whole), **options)
    train_here(resumed.parent, checkpoint=str(resumed), resume=str(whole / f"step-{CHECKPOINT_STEP:08}"), **options)
    one = final(whole)
    two = final(resumed)
    begun = final(whole / f"step-{CHECKPOINT_STEP:08}")
    assert one.keys() == two.keys() and all(torch.equal(one[key], two[key]) for key in one)
    assert not all(torch.equal(one[key], begun[key]) for key in one), "it has learnt something since"


class StepCheckingAllReduce(AllReduce):
    """All-reduce that asserts that all replicas are at the same step."""

    def combine(self, gradient: Tensor, step: int, group: Group | None) -> CommGenerator[Tensor]:
        assert group is not None
        if len(group.members) > 1:
            mine = (yield from locate()).pipeline
            steps = yield from all_gather(group, (torch.tensor(step),), "steps", mine=mine)
            assert {int(theirs) for (theirs,) in steps} == {step}
        return (yield from super().combine(gradient, step, group))


def test_late_joiner_has_the_same_step_count_as_its_peers() -> None:
    job = CheckedJob(sync=StepCheckingAllReduce, stages=2, pipelines=3, samples=240, epochs=2)
    for at in (0.03, 0.11):
        run = CheckedRun(replace(job, faults=(Fault(at, "killed", 1, 0, 0.02),))).run()
        assert not run.unfinished() and run.workers[1, 0].incarnation == 1
        assert {worker.mixer.step for worker in run.workers.values()} == {run.segments.step_schedule.total_updates}


def test_update_with_masked_labels_forms_only_one_group(tmp_path: Path) -> None:
    """With two groups per update, a rejoining replica could enter the first while the others are in the second."""
    options: dict[str, Any] = {"task": {"train_size": 96, "masked": True}, "epochs": 1, "validate_every": 0}
    train_here(tmp_path, pipelines=2, sync="dist_sync", **options)
    ranks = json.loads((tmp_path / "out" / "summary.json").read_text())["ranks"]
    assert [rank["mixing"]["groups_of_2"] for rank in ranks] == [6, 6]


def test_min_replicas_above_the_pipeline_count_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="--min-replicas 3: expected 1 to 2, the number of pipelines in this job"):
        train_here(tmp_path, pipelines=2, sync="preduce", task={}, min_replicas=3)
