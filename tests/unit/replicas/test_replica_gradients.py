"""Replicas that average gradients equal a plain loop, with ignored labels, unused parameters and short batches."""

import json
import sys

import pytest
import torch

from pipeline.coordination.groups.events import Form, Ready
from pipeline.coordination.groups.policy import Rules
from pipeline.coordination.groups.scheduler import GroupScheduler
from pipeline.core.peers import COUNTS
from pipeline.errors import UserError
from pipeline.loading.epochs import DataPosition
from pipeline.loading.sampler import TrainSampler, interleaved_sampler
from pipeline.models.criterion import Classification
from tests.conftest import ROOT, thorough
from tests.helpers.heturun_jobs import heturun
from tests.helpers.references.plain_loop import RECIPE, initial_model, plain_loop, samples, task_of
from tests.helpers.scripts.tiny_task import even_cut, losses, tiny_settings
from tests.helpers.threaded_jobs import train_here, train_in_threads
from tests.integration.test_jobs import heturun as tiny_job

pytestmark = pytest.mark.forkable


def trained(folder, x, labels, *, pipelines=2, stages=1, criterion=None, **values):
    weights = {}
    values = {**RECIPE, "batch_size": 16 // pipelines, "partition": "1,1" if stages == 2 else "2", **values}
    task = task_of(x, labels, weights, criterion=criterion)
    train_in_threads(tiny_settings(folder, **values), task, pipelines=pipelines, stages=stages)
    return weights


def logged(folder, *kinds):
    events = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
    return [event for event in events if event["event"] in kinds]


def assert_same(weights, model):
    torch.testing.assert_close(weights, dict(model.state_dict()), rtol=0, atol=1e-5)


@pytest.mark.parametrize(
    "options",
    [
        {"pipelines": 1, "microbatches": 4},
        {"pipelines": 4},
        {"stages": 2, "microbatches": 2},
        {"sync": "dist_sync", "stages": 2, "slice_bytes": 128},
        {"sync": "ef_sgd", "compressor": "none", "pipelines": 4},
        {"sync": "ef_sgd", "compressor": "none", "pipelines": 4, "team": 2},
        {"sync": "ef_sgd", "compressor": "none", "momentum_order": "before"},
        {"sync": "powersgd", "compressor": "low-rank:8"},
        {"sync": "dgc", "compressor": "top-k:1", "unmasked_momentum": True},
    ],
    ids=str,
)
def test_a_mean_of_gradients_equals_a_plain_loop(tmp_path, options):
    x, labels = samples()
    model, expected = plain_loop(x, labels)
    assert_same(trained(tmp_path, x, labels, **options), model)
    assert losses(tmp_path) == pytest.approx(expected, abs=1e-5)


@pytest.mark.parametrize(
    ("size", "options"),
    [(36, {}), (35, {"sync": "dist_sync"}), (47, {"sync": "ef_sgd", "compressor": "none", "pipelines": 4})],
    ids=str,
)
def test_short_last_batch_is_weighted_by_its_samples(tmp_path, size, options):
    x, labels = samples(size, ignored=False)
    weights = trained(tmp_path, x, labels, criterion=Classification(ignore_index=None), **options)
    assert_same(weights, plain_loop(x, labels)[0])


def test_labels_are_counted_over_accumulated_batches(tmp_path):
    x, labels = samples()
    assert_same(trained(tmp_path, x, labels, batch_size=4, accumulate=2), plain_loop(x, labels)[0])


def test_a_team_counts_labels_and_skips_parameters_together(tmp_path):
    x, labels = samples(48)
    weights = trained(tmp_path, x, labels, sync="d_psgd", team=2)
    assert_same(weights, plain_loop(x, labels)[0])


def test_servers_skip_a_parameter_in_the_updates_that_do_not_use_it(tmp_path):
    x, labels = samples(48)
    weights = trained(tmp_path, x, labels, sync="dist_async", pipelines=1, slice_bytes=128)
    assert_same(weights, plain_loop(x, labels)[0])


def test_ordered_data_are_refused_if_one_pipeline_could_take_the_batches_of_another(tmp_path):
    x, labels = samples(48)
    with pytest.raises(UserError, match="fast pipelines would train on other pipelines' data"):
        trained(tmp_path, x, labels, sync="dist_async", pipelines=2)


def test_updates_without_labels_are_not_treated_as_divergence(tmp_path):
    x, labels = samples(80)
    labels[16:] = -100
    assert_same(trained(tmp_path, x, labels), plain_loop(x, labels)[0])


def test_validation_excludes_ignored_labels(tmp_path):
    x, labels = samples()
    trained(tmp_path, x, labels, validate_every=2)
    (event,) = logged(tmp_path, "validation")
    scores = plain_loop(x, labels)[0](x).detach()
    kept = labels >= 0
    assert event["loss"] == pytest.approx(torch.nn.functional.cross_entropy(scores, labels).item(), abs=1e-5)
    assert event["acc"] == pytest.approx((scores.argmax(1) == labels)[kept].float().mean().item())


@pytest.mark.parametrize(
    "options",
    [
        {"sync": "signum"},
        {"sync": "ef21"},
        {"sync": "ef_sgd", "compress_together": 1000},
        {"sync": "ef_sgd", "momentum_order": "before", "momentum": 0.0, "pipelines": 1},
        {"sync": "motef"},
        {"sync": "local_sgd", "local_steps": 1, "sync_momentum": "average"},
        {"sync": "dist_sync", "gc_type": "2bit"},
    ],
    ids=str,
)
def test_unused_parameter_is_unchanged(tmp_path, options):
    weights = trained(tmp_path, *samples(48), **options)
    for name, initial in initial_model().state_dict().items():
        if ".3." in name:
            torch.testing.assert_close(weights[name], initial, rtol=0, atol=1e-6)
        else:
            assert not torch.equal(weights[name], initial), name


@thorough(except_cases=["1"])
@pytest.mark.integration
@pytest.mark.parametrize("stages", [1, 2])
def test_all_reduce_between_processes_equals_a_plain_loop(tmp_path, stages):
    values = {"batch_size": 8, "microbatches": 2, "placement": f"{stages}x2", "partition": "1,1" if stages > 1 else "2"}
    script = [sys.executable, str(ROOT / "tests/helpers/references/plain_loop.py"), str(tmp_path), json.dumps(values)]
    done = heturun("-w", str(2 * stages), "--launcher", "local", *script)
    assert done.returncode == 0, done.stdout + done.stderr
    weights = {name: value for file in tmp_path.glob("stage*.pt") for name, value in torch.load(file).items()}
    assert_same(weights, plain_loop(*samples())[0])


@thorough
@pytest.mark.integration
def test_all_reduce_does_not_depend_on_the_launcher(tmp_path):
    """Stale weights across epochs, dropout, BatchNorm, accumulation, and an epoch that ends with 5 samples."""
    task = {"train_size": 37, "dropout": 0.2, "batchnorm": True}
    values = {"pipeline": "pipedream", "microbatches": None, "epochs": 4, "validate_every": 3, "accumulate": 2}
    tiny_job(tmp_path / "processes", "local_2x2", launcher="local", task=task, **values)
    train_here(tmp_path / "threads", pipelines=2, stages=2, task=task, partition=even_cut(2), **values)
    assert losses(tmp_path / "threads") == pytest.approx(losses(tmp_path / "processes"), abs=1e-5)
    threads, processes = (logged(tmp_path / name, "train", "validation") for name in ("threads", "processes"))
    assert len(threads) == 6
    assert [each["loss"] for each in threads] == pytest.approx([each["loss"] for each in processes], abs=1e-5)


@pytest.mark.parametrize("team", [1, 2])
@pytest.mark.parametrize("begun", [DataPosition(), DataPosition(1, 10)])
def test_interleaved_sampler_gives_each_pipeline_its_all_reduce_batches(team, begun):
    for pipeline in range(4):
        own = TrainSampler(
            size=43, batch_size=4, pipelines=4, pipeline=pipeline, microbatches=2, seed=3, start_position=begun
        )
        rows = interleaved_sampler(own, team=team)
        teams = 4 // team
        assert rows.first_batch == teams * own.first_batch
        for batch in range(own.first_batch, own.first_batch + 7):
            batch_index = batch * teams + pipeline // team
            assert rows.position(batch * teams) == own.position(batch)
            for part in range(2):
                assert rows.keys(2 * batch_index + part) == own.keys(2 * batch + part)
                assert rows.name(2 * batch_index + part) == own.name(2 * batch + part)


def test_label_count_group_does_not_wait_for_a_replica_that_is_past_it():
    scheduler = GroupScheduler(1, 3, Rules(policy="all"))

    def ask(pipeline, scope):
        commands = scheduler.handle(Ready(0, pipeline, 1, scope), 0.0)
        return [command.members for command in commands if isinstance(command, Form)]

    assert [ask(0, COUNTS), ask(1, COUNTS), ask(2, "")] == [[], [], [(0, 1)]]
    assert [ask(0, ""), ask(1, "")] == [[], [(0, 1, 2)]]
