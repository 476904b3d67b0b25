"""The settings of a relaunched attempt: the launcher's layout, with the updates of the first attempt."""

import json
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

import heturun
from pipeline.checkpointing.resume import check_same, resume_invariants
from pipeline.core.attempt import VARIABLE, Attempt, current_attempt
from pipeline.errors import UserError
from pipeline.settings import Settings
from pipeline.train.attempts.attempt_settings import check_task, decided_by
from pipeline.train.decisions import Decisions
from pipeline.train.lr.schedules import with_scaled_lr
from pipeline.train.plan import make_sampler, stored_batching
from pipeline.train.saving.checkpoint_manager import broadcast_resume_state
from tests.helpers.scripts.tiny_task import tiny_task

FIRST = Attempt(number=1, job=7)


def with_attempt(settings, attempt, *, depths):
    return Decisions(settings, by_launcher=decided_by(attempt, settings, depths=depths)).settings


def relaunched(settings, pipelines, *, first=2, **layout):
    return with_attempt(settings, Attempt(number=2, job=7, first_pipelines=first, **layout), depths=(1,) * pipelines)


def test_an_attempt_survives_json():
    attempt = replace(FIRST, first_pipelines=2, depths=(1, 2), partitions=((5,), (2, 3)), microbatches=(3, 1))
    assert current_attempt({VARIABLE: attempt.to_json()}) == attempt
    assert current_attempt({}) is None


@pytest.mark.parametrize(
    "wrong",
    [
        {"number": True},
        {"first_pipelines": 0},
        {"depths": "2"},
        {"depths": [1], "microbatches": [1, 1]},
        {"depths": [2], "partitions": [[1, 2, 3]]},
        {"partitions": [3]},
        {"partitions": [[]]},
        {"microbatches": [1.5]},
        {"schedule": "own.py:schedule"},
        {"trained_s": float("nan")},
        {"command": "ls"},
    ],
)
def test_a_malformed_attempt_is_refused(wrong):
    with pytest.raises(UserError, match=f"{VARIABLE}: .* expected"):
        current_attempt({VARIABLE: json.dumps({"number": 1, "job": 7} | wrong)})


def updates(settings, size, pipelines):
    own = [make_sampler(settings, size, pipelines=pipelines, pipeline=each) for each in range(pipelines)]
    parts = [(sampler, part) for sampler in own for part in range(sampler.microbatches)]
    return [
        list(dict.fromkeys(index for sampler, part in parts for index in sampler.microbatch_indices(batch, part)))
        for batch in range(2 * own[-1].batches_per_epoch)
    ]


@pytest.mark.parametrize(
    "options",
    [
        {"pipeline": "1f1b"},
        {"pipeline": "pipedream"},
        {"pipeline": "1f1b", "every_sample": True},
        {"pipeline": "1f1b", "batch_size": (12, 4), "microbatches": 2},
        {"pipeline": "1f1b", "microbatches": (5, 1)},
    ],
)
@pytest.mark.parametrize(("pipelines", "counts"), [(1, ()), (3, ()), (4, ()), (2, (7, 1)), (3, (2, 2, 2)), (2, (1, 1))])
def test_a_relaunch_keeps_the_samples_and_the_rate_of_every_update(options, pipelines, counts, capsys):
    first = Settings(**{"batch_size": 8, "scale_lr": "linear", **options})
    later = relaunched(first, pipelines, microbatches=counts)
    for size in range(32, 48):
        assert updates(later, size, pipelines) == updates(first, size, 2)
    assert with_scaled_lr(later, pipelines=pipelines).learning_rate == with_scaled_lr(first, pipelines=2).learning_rate
    for (was, count), (now, number) in [((first, 2), (later, pipelines)), ((later, pipelines), (first, 2))]:
        values = {"same": resume_invariants(was), "settings": was.to_values(), "pipelines": count, "samples": 9}
        check_same(values | {"global_batch": None}, now, samples=9, folder="ck", pipelines=number)
    assert "warning" not in "".join(capsys.readouterr())


def test_the_last_batch_stays_if_the_default_schedule_follows_the_layout():
    first = Settings(pipeline="pipedream", batch_size=8, attempt=1)
    later = relaunched(Settings(pipeline="1f1b", batch_size=8), 3)
    later = Decisions(later, by_startup=stored_batching(later, first.to_values())).settings
    assert updates(later, 37, 3) == updates(first, 37, 2)


def test_the_launchers_layout_replaces_the_scripts():
    first = Settings(pipeline="zb-v", placement="2x2", partition="1,1,2,2", microbatches=(3, 1), checkpoint="ck")
    later = relaunched(first, 3, partitions=((6,),) * 3, microbatches=(2, 1, 1), schedule="1f1b")
    assert (later.placement, later.partition, later.pipeline) == (None, "6", "1f1b")
    assert (later.microbatch_counts, later.batch_sizes) == ((2, 1, 1), (128, 64, 64))
    assert relaunched(first, 3).partition is None and relaunched(first, 1).microbatches == 4
    assert with_attempt(first, FIRST, depths=(2, 2)) == replace(first, attempt=1)
    with pytest.raises(UserError, match="does not match the running pipelines"):
        relaunched(first, 3, microbatches=(2, 2))


def test_partial_reduce_keeps_its_batches_and_counts_them_as_at_first():
    first = Settings(pipeline="1f1b", batch_size=8, preduce=True, min_replicas=3)
    two, one = (relaunched(first, count, first=3, microbatches=(2,) * count) for count in (2, 1))
    assert (two.batch_size, two.counted_pipelines(2), two.global_batch_size(2), two.min_replicas) == (8, 3, 24, 2)
    assert (one.batch_size, one.counted_pipelines(1), one.microbatches) == (24, 1, 6)


@pytest.mark.parametrize(
    "options", [{"sync": "d_psgd"}, {"pipeline": "hetpipe"}, {"preduce": True, "team": 2}, {"partition_data": "fixed"}]
)
def test_what_a_relaunch_cannot_keep_is_refused_in_the_first_attempt(options):
    with pytest.raises(UserError, match=r"^--replan cannot be used with --"):
        with_attempt(Settings(**options), FIRST, depths=(1, 1))


def test_a_loop_of_ones_own_is_refused(monkeypatch):
    monkeypatch.setenv(VARIABLE, FIRST.to_json())
    model = torch.nn.Linear(2, 2)
    with pytest.raises(UserError, match=r"--replan cannot be used with heturun\.Pipeline"):
        heturun.Pipeline(model, torch.optim.SGD(model.parameters(), 0.1))


@pytest.mark.parametrize("is_own", [True, False])
def test_a_host_resumes_the_leaders_checkpoint_at_its_own_paths(monkeypatch, is_own):
    folder = "/theirs/step-00000002"
    damaged = ["/theirs/replica-1/step-00000002", "/theirs/../other"]
    found = {"folder": folder, "position": [0, 0], "updates": 2, "damaged": damaged, "is_own": is_own}
    found |= {"settings": {}, "init_checksum": None}
    follower = SimpleNamespace(connect=lambda: None, is_leader=False, broadcast_from_zero=lambda _: found)
    settings = SimpleNamespace(resume="old", resume_directory="old", checkpoint="new", attempt=2)
    monkeypatch.setattr("pipeline.checkpointing.dcp.latest", lambda directory: f"{directory}/step-00000002")
    resume = broadcast_resume_state(SimpleNamespace(settings=settings), follower, task=None)
    assert resume.folder == f"{'new' if is_own else 'old'}/step-00000002"
    assert resume.damaged == (("new/replica-1/step-00000002",) if is_own else ())


def test_a_second_training_and_a_text_that_is_read_in_order_are_refused():
    settings = with_attempt(Settings(), FIRST, depths=(1,))
    task = tiny_task()
    check_task(settings, task, SimpleNamespace(earlier_runs=0))
    with pytest.raises(UserError, match="can train only once"):
        check_task(settings, task, SimpleNamespace(earlier_runs=1))
    with pytest.raises(UserError, match="reads its own part of the data in order"):
        check_task(settings, replace(task, order=list), SimpleNamespace(earlier_runs=0))
