"""Whole runs under 2BW and the lagged norm rule: drains, replicas, resume, and the choice of the rule."""

import copy
import re
from functools import partial
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F

import heturun
from pipeline.checkpointing.migrations import migrate_settings
from pipeline.checkpointing.resume import ResumeState
from pipeline.errors import UserError
from pipeline.loading.epochs import START_OF_DATA
from pipeline.placement import grid
from pipeline.train.plan import plan_run
from pipeline.train.startup import describe_run
from tests.conftest import thorough
from tests.helpers.references.plain_loop import EPOCHS, RECIPE, initial_model, samples, task_of
from tests.helpers.references.stale_loop import StaleLoop
from tests.helpers.scripts.fit_script import Tied, rows
from tests.helpers.scripts.tiny_task import tiny_settings, tiny_task
from tests.helpers.threaded_jobs import train_here, train_in_threads
from tests.integration.test_jobs import assert_close, final
from tests.unit.checkpointing.test_migrations import FIRST_RELEASE

LAGGED_LINE = "lagged gradient norm: other stages' contributions are up to 2 updates stale"


def plain_weights(x, labels, schedule, max_norm):
    """Train the two-stage model in the plain loop, in batches of 16, with a drain after every epoch."""

    def losses(first, stale):
        return [F.cross_entropy(stale(x[first : first + 16]), labels[first : first + 16])]

    model = initial_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.9, weight_decay=0.01)
    loop = StaleLoop(model, [[model[0]], [model[1]]], optimizer, schedule, max_norm=max_norm)
    for _ in range(EPOCHS):
        loop.train_until_drained(partial(losses, first) for first in range(0, len(x), 16))
    return dict(model.state_dict())


@thorough(except_cases=["*-1-allreduce", "2bw-0.3-2-*"])
@pytest.mark.parametrize(
    ("schedule", "max_norm", "pipelines", "sync"),
    [
        ("2bw", None, 1, "allreduce"),
        ("2bw", None, 2, "allreduce"),
        ("2bw", None, 2, "dist_sync"),
        ("2bw", 0.3, 2, "allreduce"),
        ("pipedream", 0.3, 1, "allreduce"),
        ("pipedream", 0.3, 2, "dist_sync"),
    ],
)
def test_a_run_that_drains_after_every_epoch_equals_the_plain_loop(tmp_path, schedule, max_norm, pipelines, sync):
    (x, labels) = samples(80)
    weights = {}
    values = {"pipeline": schedule, "microbatches": 2 if schedule == "2bw" else None, "partition": "1,1", "sync": sync}
    settings = tiny_settings(tmp_path, **RECIPE | values, batch_size=16 // pipelines, clip_grad_norm=max_norm)
    train_in_threads(settings, task_of(x, labels, weights), pipelines=pipelines, stages=2)
    torch.testing.assert_close(weights, plain_weights(x, labels, schedule, max_norm), rtol=1e-5, atol=1e-5)


@thorough(except_cases=["preduce"])
@pytest.mark.parametrize("sync", ["d_psgd", "preduce", "adpsgd", "dist_async"])
def test_2bw_holds_two_versions_while_replicas_mix_their_weights(tmp_path, sync):
    values = {"pipeline": "2bw", "microbatches": 2, "partition": "4,4", "clip_grad_norm": 0.5, "epochs": 1}
    train_here(tmp_path, pipelines=2, stages=2, task={"train_size": 160}, sync=sync, **values)
    assert re.findall(r'"versions": (\d+)', (tmp_path / "out" / "summary.json").read_text()) == ["2"] * 4


def test_2bw_resumes_from_one_version_as_the_uninterrupted_run_continues(tmp_path):
    options = {"pipeline": "2bw", "microbatches": 2, "sync": "d_psgd", "keep": 99, "checkpoint_every": 4, "epochs": 1}
    options |= {"task": {"train_size": 128}, "pipelines": 2}
    whole = tmp_path / "whole" / "ck"
    resumed = tmp_path / "resumed" / "ck"
    train_here(whole.parent, checkpoint=str(whole), **options)
    train_here(resumed.parent, checkpoint=str(resumed), resume=str(whole / "step-00000004"), **options)
    assert_close(final(whole), final(resumed), 0.0)


def test_2bw_refuses_fewer_microbatches_than_stages(tmp_path):
    with pytest.raises(UserError, match=r"2bw with 2 micro-batches on 3 stages: .* use --microbatches 3 or more"):
        train_here(tmp_path, pipelines=1, stages=3, task={}, pipeline="2bw", microbatches=2)


@pytest.mark.parametrize(
    ("values", "stored", "rule"),
    [
        ({}, None, LAGGED_LINE),
        ({"pipeline": "2bw", "microbatches": 2}, None, LAGGED_LINE),
        ({"norm_rule": "exact"}, None, "exact gradient norm"),
        ({"pipeline": "1f1b"}, None, "exact gradient norm"),
        ({}, FIRST_RELEASE, "exact gradient norm"),
        ({}, FIRST_RELEASE | {"norm_rule": None}, LAGGED_LINE),
        ({"norm_rule": "lagged"}, FIRST_RELEASE, LAGGED_LINE),
    ],
)
def test_the_first_line_names_the_rule_which_stays_exact_for_a_run_from_a_release(tmp_path, values, stored, rule):
    settings = tiny_settings(tmp_path, **{"pipeline": "pipedream", "microbatches": None, "amp": "fp16", **values})
    resume = None if stored is None else ResumeState("ck", START_OF_DATA, 0, migrate_settings(stored))
    plan = plan_run(settings, tiny_task(), (4, 4), pipelines=1, resume=resume)
    world = SimpleNamespace(num_pipelines=1, placement=grid(2, 1), device=torch.device("cpu"))
    assert rule in describe_run(plan, world).split("; ")
    again = ResumeState("ck", START_OF_DATA, 0, plan.settings.to_values())
    assert plan_run(settings, tiny_task(), (4, 4), pipelines=1, resume=again).spec == plan.spec


def test_fit_runs_2bw_with_the_users_optimiser_and_a_loop_of_their_own_refuses_it(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    model = Tied()
    data = rows()[:8]
    plain = copy.deepcopy(model)
    (inputs, labels) = torch.utils.data.default_collate(data)
    loop = StaleLoop(plain, [[plain]], torch.optim.SGD(plain.parameters(), 0.5, 0.9), "2bw")
    loop.train_until_drained([lambda stale: [F.cross_entropy(stale(inputs), labels)]] * 4)
    optimizer = torch.optim.SGD(model.parameters(), 0.5, 0.9)
    heturun.fit(model, data, epochs=4, optimizer=optimizer, pipeline="2bw")
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), atol=1e-5, rtol=0)
    with pytest.raises(UserError, match="--pipeline 2bw does not flush"):
        heturun.Pipeline(model, optimizer, pipeline="2bw")
