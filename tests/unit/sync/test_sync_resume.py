"""Going on: every synchroniser ends a run that was interrupted as one that was not, and counts as others when late."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from pipeline.core.peers import Group
from pipeline.errors import UserError
from pipeline.simulation.events.job import Fault, JobRun, VirtualJob
from pipeline.sync.all_gather import all_gather
from pipeline.sync.comm_ops import CommGenerator, locate
from pipeline.sync.gradient.allreduce import AllReduce
from pipeline.sync.registry import SYNCHRONISERS
from tests.helpers.threaded_jobs import train_here
from tests.integration.test_jobs import final

STOP, UPDATES = 5, 10  # the checkpoint is in the middle of schedules, and between two averages
OPTIONS: dict[str, dict[str, Any]] = {  # under which a synchroniser has most to go on with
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
ALONE = ("dist_async", "hetpipe")  # of several, whoever comes first to the servers is another one each time
REPEATABLE = [name for name in SYNCHRONISERS if name != "preduce"]  # whose groups are of whoever is ready, and no more


@pytest.mark.parametrize("name", REPEATABLE)
def test_a_run_that_is_gone_on_with_ends_where_an_uninterrupted_one_does(tmp_path: Path, name: str) -> None:
    pipelines = 1 if name in ALONE else 2
    options: dict[str, Any] = {"sync": name, "keep": 99, "checkpoint_every": STOP, "validate_every": 0, "epochs": 1}
    options |= {"task": {"train_size": 8 * UPDATES * pipelines}, "pipelines": pipelines, **OPTIONS.get(name, {})}
    whole, resumed = tmp_path / "whole" / "ck", tmp_path / "resumed" / "ck"
    train_here(whole.parent, checkpoint=str(whole), **options)
    train_here(resumed.parent, checkpoint=str(resumed), resume=str(whole / f"step-{STOP:08}"), **options)
    one, two, begun = final(whole), final(resumed), final(whole / f"step-{STOP:08}")
    assert one.keys() == two.keys() and all(torch.equal(one[key], two[key]) for key in one)
    assert not all(torch.equal(one[key], begun[key]) for key in one), "it has learnt something since"


class Counting(AllReduce):
    """Replicas that tell each other which step they think they are in."""

    def combine(self, gradient: Tensor, step: int, group: Group | None) -> CommGenerator[Tensor]:
        assert group is not None
        if len(group.members) > 1:
            mine = (yield from locate()).pipeline
            said = yield from all_gather(group, (torch.tensor(step),), "steps", mine=mine)
            assert {int(theirs) for (theirs,) in said} == {step}
        return (yield from super().combine(gradient, step, group))


def test_a_replica_that_joins_late_counts_as_the_others_do() -> None:
    job = VirtualJob(sync=Counting, stages=2, pipelines=3, samples=240, epochs=2)
    for at in (0.03, 0.11):
        run = JobRun(replace(job, faults=(Fault(at, "killed", 1, 0, 0.02),))).run()
        assert not run.unfinished() and run.workers[1, 0].incarnation == 1
        assert {worker.mixer.step for worker in run.workers.values()} == {run.segments.step_schedule.total_updates}


def test_an_update_takes_one_meeting_whatever_the_batches_hold(tmp_path: Path) -> None:
    """One that comes back would else answer to the first of two, while the others are at the second."""
    options: dict[str, Any] = {"task": {"train_size": 96, "masked": True}, "epochs": 1, "validate_every": 0}
    train_here(tmp_path, pipelines=2, sync="dist_sync", **options)
    ranks = json.loads((tmp_path / "out" / "summary.json").read_text())["ranks"]
    assert [rank["mixing"]["groups_of_2"] for rank in ranks] == [6, 6]


def test_more_replicas_than_there_are_cannot_be_asked_for(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="--min-replicas 3: expected 1 to 2, the pipelines of this job"):
        train_here(tmp_path, pipelines=2, sync="preduce", task={}, min_replicas=3)
