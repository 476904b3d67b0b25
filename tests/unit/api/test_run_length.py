"""The steps of a run of `fit` or `Pipeline`: `max_steps` as its length, and the short last batch of an epoch."""

import math
import multiprocessing
import shutil
from collections import Counter
from fractions import Fraction
from unittest import mock

import pytest
import torch
from torch.utils.data import default_collate

import heturun
from pipeline.frontend.options import resolve_options
from pipeline.loading.epochs import DataPosition
from pipeline.loading.sampler import TrainSampler, interleaved_sampler
from tests.conftest import ROOT
from tests.helpers.scripts.short_batch_script import Endless, InOrder, Net, batches, mean_loss, plain_loop, samples, sgd
from tests.helpers.threaded_jobs import task_for_threads, train_in_threads

SGD = {"optimizer": "sgd", "learning_rate": 0.1, "momentum": 0.9}


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def assert_same(found, expected):
    torch.testing.assert_close(dict(found), dict(expected), atol=2e-6, rtol=0)


def cosine(steps, length, warmup=0):
    rising = [0.1 * (step + 1) / warmup for step in range(warmup)]
    return rising + [0.05 * (1 + math.cos(math.pi * step / (length - warmup))) for step in range(steps - warmup)]


@pytest.mark.parametrize(
    ("steps", "options", "rates"),
    [
        (7, {"lr_schedule": "cosine", "warmup_steps": 2}, cosine(7, 7, warmup=2)),
        (2, {"lr_schedule": "cosine"}, cosine(2, 2)),
        (4, {"lr_schedule": "poly", "lr_power": 1}, [0.1, 0.075, 0.05, 0.025]),
        (8, {"lr_schedule": "step"}, [0.1] * 4 + [0.01] * 2 + [0.001] * 2),
        (5, {"lr_schedule": "step", "lr_milestones": [1]}, [0.1] * 3 + [0.01] * 2),
        (4, {"lr_schedule": "cosine", "epochs": 3}, cosine(4, 9)),
    ],
)
def test_max_steps_without_epochs_is_the_length_of_the_run_and_of_its_schedule(steps, options, rates):
    model = Net()
    assert heturun.fit(model, InOrder(24), max_steps=steps, **SGD, **options).steps == steps
    assert_same(model.state_dict(), plain_loop(batches(24, epochs=3)[:steps], rates))


def test_max_steps_and_epochs_count_as_given_from_flags_and_the_variable_too(monkeypatch):
    assert heturun.fit(Net(), samples(16), argv=["--max-steps", "5"], accumulate=2).steps == 5
    monkeypatch.setenv("HETURUN_ARGS", "--max-steps 5")
    assert heturun.fit(Net(), samples(16)).steps == 5
    assert heturun.fit(Net(), samples(16), argv=["--epochs", "1"]).steps == 2


@pytest.mark.parametrize("epochs", [None, 1])
def test_the_schedule_of_an_endless_stream_spans_max_steps(epochs):
    model = Net()
    heturun.fit(model, Endless(16), max_steps=5, epochs=epochs, lr_schedule="cosine", **SGD)
    assert_same(model.state_dict(), plain_loop(batches(16, epochs=3)[:5], cosine(5, 5)))


def test_a_warm_up_that_outlasts_the_run_is_warned_about(capfd):
    heturun.fit(Net(), samples(24), max_steps=2, warmup_epochs=1)
    assert "ends after 2 of the warm-up's 3 steps" in capfd.readouterr().out


def test_a_run_in_steps_resumes_within_an_epoch_to_a_later_one():
    heturun.fit(Net(), InOrder(19), max_steps=2, checkpoint="saved", **SGD)
    model = Net()
    assert heturun.fit(model, InOrder(19), max_steps=7, resume="saved", **SGD).steps == 7
    assert_same(model.state_dict(), plain_loop(batches(19, epochs=3)[:7]))


def test_an_own_loop_gets_batches_until_max_steps_and_the_short_ones_among_them():
    model = Net()
    data = InOrder(17)
    progress = []
    with heturun.Pipeline(model, sgd(model), max_steps=5) as pipe:
        for _ in range(3):
            for batch in pipe.batches(data):
                pipe.step(batch)
                progress.append(pipe.progress)
        assert progress == pytest.approx([0.2, 0.4, 0.6, 0.8, 1.0])
        assert_same(model.state_dict(), plain_loop(batches(17)[:5]))


@pytest.mark.parametrize(("size", "options"), [(17, {}), (19, {"pipeline": "zb-h1"}), (19, {"recompute": True})])
def test_a_last_batch_with_fewer_samples_than_micro_batches_is_trained(size, options):
    model = Net()
    assert heturun.fit(model, InOrder(size), epochs=2, microbatches=4, **SGD, **options).steps == 6
    assert_same(model.state_dict(), plain_loop(batches(size)))


@pytest.mark.integration
def test_loader_processes_pass_over_empty_micro_batches_and_end_with_the_run():
    alone = Net()
    with_workers = Net()
    assert heturun.fit(with_workers, samples(9), epochs=2, workers=1, microbatches=4, **SGD).steps == 4
    assert not multiprocessing.active_children()
    heturun.fit(alone, samples(9), epochs=2, microbatches=1, **SGD)
    assert_same(with_workers.state_dict(), alone.state_dict())


def test_batchnorm_sees_a_short_batch_once_and_a_single_sample_is_left_out_with_a_warning(capfd):
    model = Net(norm=True)
    plain = Net(norm=True)
    heturun.fit(model, InOrder(11), microbatches=4, **{**SGD, "learning_rate": 0})
    for start, stop in [(0, 2), (2, 4), (4, 6), (6, 8), (8, 11)]:
        plain(default_collate(samples(11)[start:stop])[0])
    assert_same(model.state_dict(), plain.state_dict())
    assert heturun.fit(Net(norm=True), InOrder(9)).steps == 1
    assert "1 of 9 samples are dropped" in capfd.readouterr().out


def train_threads(size, *, stages, pipelines, **options):
    """Return the steps and the weights of the first pipeline."""
    settings = resolve_options({**SGD, "epochs": 2, "partition": "2,2" if stages == 2 else None, **options}).settings
    weights = {}
    steps = set()

    def collect(worker):
        steps.add(worker.step_schedule.updates_after(worker.batches))
        if worker.world.pipeline == 0:
            weights.update({k.removeprefix("model."): v.clone() for k, v in worker.stage.state.model_state().items()})

    with mock.patch("pipeline.train.run.write_trace", collect):
        task = task_for_threads(Net(), InOrder(size), settings, loss=mean_loss)
        train_in_threads(settings, task, stages=stages, pipelines=pipelines)
    return steps, weights | {"head.weight": weights["embed.weight"]}


@pytest.mark.parametrize(
    ("size", "stages", "pipelines", "options"),
    [
        (14, 2, 3, {}),  # two pipelines share one sample, and the third has the other
        (17, 2, 3, {"pipeline": "zb-h1"}),
        (14, 1, 3, {"accumulate": 2}),
        (14, 1, 3, {"sync": "dist_sync"}),
        (14, 1, 3, {"sync": "local_sgd", "team": 3}),
        (15, 1, 2, {"batch_size": (8, 4)}),
    ],
)
def test_pipelines_share_a_short_last_batch_with_the_weights_of_a_plain_loop(size, stages, pipelines, options):
    steps, weights = train_threads(size, stages=stages, pipelines=pipelines, **{"batch_size": 4, **options})
    updates = batches(size, 12 * options.get("accumulate", 1))
    assert steps == {len(updates)}
    assert_same(weights, plain_loop(updates))


def test_empty_micro_batches_change_nothing_under_delayed_weights():
    (steps, four), (_, two) = (train_threads(9, stages=2, pipelines=1, pipeline="2bw", microbatches=n) for n in (4, 2))
    assert steps == {4}
    assert_same(four, two)


@pytest.mark.parametrize("sync", ["preduce", "d_psgd"])
def test_replicas_that_average_weights_train_every_sample_once_an_epoch(sync):
    with mock.patch.object(TrainSampler, "name", autospec=True, side_effect=TrainSampler.name) as named:
        train_threads(9, stages=1, pipelines=2, batch_size=4, sync=sync)
    forwards = {call.args[1]: call.args[0] for call in named.call_args_list}
    keys = sorted(key for microbatch, sampler in forwards.items() for key in sampler.keys(microbatch))
    assert keys == [(epoch, index) for epoch in range(2) for index in range(9)]


@pytest.mark.parametrize("least", [1, 2])
@pytest.mark.parametrize("sizes", [(4,), (4, 4, 4), (6, 4, 4, 4, 5)])
@pytest.mark.parametrize("begun", [0, 5])
def test_every_sample_weighs_one_whatever_is_left_of_an_epoch(sizes, least, begun):
    for size in range(sum(sizes) + begun, 2 * sum(sizes) + begun):
        weights = Counter()
        for pipeline in range(len(sizes)):
            plan = TrainSampler(
                size=size,
                batch_size=max(sizes),
                batch_sizes=sizes if len(set(sizes)) > 1 else None,
                pipelines=len(sizes),
                pipeline=pipeline,
                microbatches=2,
                min_samples=least,
                start_position=DataPosition(0, begun),
                every_sample=True,
            )
            for batch in range(plan.first_batch, plan.batches_per_epoch):
                parts = [plan.microbatch_indices(batch, part) for part in range(2)]
                assert parts[0] and all(len(part) >= least for part in parts if part)
                assert interleaved_sampler(plan).indices(batch * len(sizes) + pipeline) == parts[0] + parts[1]
                weights.update(dict.fromkeys(parts[0] + parts[1], Fraction(1, plan.copies(batch))))
        rest = (size - begun) % sum(sizes)
        assert set(weights.values()) == {1} and len(weights) == size - begun - (rest if rest < least else 0)


@pytest.fixture
def released(tmp_path):
    """A checkpoint of `fit(Net(), InOrder(19), epochs=3, max_steps=3, **SGD)` in a release with 2 steps an epoch."""
    return shutil.copytree(ROOT / "tests/releases/3f12d12/short_batch/saved", tmp_path / "saved")


def test_a_run_of_a_release_keeps_its_steps_through_further_checkpoints(released):
    assert heturun.fit(Net(), InOrder(19), epochs=2, checkpoint=released, resume=True, **SGD).steps == 4
    model = Net()
    assert heturun.fit(model, InOrder(19), epochs=3, resume=released, **SGD).steps == 6
    assert_same(model.state_dict(), plain_loop([samples(19)[:8], samples(19)[8:16]] * 3))


def test_an_own_loop_of_a_release_keeps_its_steps(tmp_path):
    saved = shutil.copytree(ROOT / "tests/releases/3f12d12/short_batch/loop", tmp_path / "loop")  # after one epoch
    model = Net()
    with heturun.Pipeline(model, sgd(model)) as pipe:
        pipe.load(saved)
        for batch in pipe.batches(InOrder(19)):
            pipe.step(batch)
        assert pipe.steps == 4
        assert_same(model.state_dict(), plain_loop([samples(19)[:8], samples(19)[8:16]] * 2))
