"""The micro-batches of `fit` and `Pipeline`: in validation, and how many there are by default."""

import copy
import json

import pytest
import torch
from torch import nn

import heturun
from pipeline.errors import UserError
from pipeline.loading.sampler import ValidationSampler
from pipeline.planning.microbatch_count import fitting_count
from pipeline.train.choices.microbatches import _for_speed
from tests.helpers.log_capture import logged_lines
from tests.helpers.tiny_llama import llama, train_threads


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def pairs(count):
    return torch.randn(count, 6, generator=torch.Generator().manual_seed(count)), torch.arange(count) % 3


def small(*middle):
    return nn.Sequential(nn.Linear(6, 8), *middle, nn.Linear(8, 3))


def sizes_seen(model):
    """Return training mode -> the batch size of each forward from now on; trial forwards leave no entry."""
    seen = {True: [], False: []}
    model[0].register_forward_pre_hook(lambda module, inputs: seen[module.training].append(len(inputs[0])))
    return seen


@pytest.mark.parametrize(("batch", "microbatches", "least"), [(8, 4, 1), (8, 4, 2), (10, 4, 1), (9, 4, 2), (5, 1, 1)])
def test_validation_covers_each_sample_once_in_parts_no_larger_than_those_of_training(batch, microbatches, least):
    for size in range(1, 30):
        options = {"batch_size": batch, "microbatches": microbatches, "min_samples": least, "pipelines": 2}
        samplers = [ValidationSampler(size=size, pipeline=pipeline, **options) for pipeline in range(2)]
        parts = [each.keys(number) for each in samplers for number in range(each.count)]
        assert [index for part in parts for _, index in part] == list(range(size))
        assert all(0 < len(part) <= max(-(-batch // microbatches), 2 * least - 1) for part in parts)
        assert not any(each.keys(each.count) for each in samplers)


def test_validation_in_micro_batches_gives_the_loss_of_the_whole_set():
    model = small()
    (inputs, labels) = pairs(37)
    labels[::5] = -100
    seen = sizes_seen(model)
    result = heturun.fit(model, pairs(32), val=(inputs, labels), batch_size=32, microbatches=8)
    assert max(seen[False]) == 4
    assert result.val_losses[0] == pytest.approx(nn.functional.cross_entropy(model(inputs), labels).item(), abs=1e-6)


def test_a_norm_without_running_statistics_never_validates_a_single_sample():
    model = small(nn.BatchNorm1d(8, track_running_stats=False))
    seen = sizes_seen(model)
    heturun.fit(model, pairs(8), val=pairs(11), microbatches=4)
    assert seen[False] == [2, 2, 2, 2, 3]


@pytest.fixture
def limit_memory(monkeypatch):
    """Return a function that gives this host so many MiB."""
    monkeypatch.setattr("pipeline.train.profiling.memory_check.give_back_freed_memory", lambda: False)
    return lambda mebibytes: monkeypatch.setenv("SLURM_MEM_PER_NODE", str(mebibytes))


def wide(*middle):
    """Return a model that needs about 64 KiB a sample."""
    return nn.Sequential(nn.Linear(6, 4096), nn.Tanh(), *middle, nn.Linear(4096, 3))


def test_one_stage_takes_whole_batches_and_says_so(capfd):
    model = small(nn.BatchNorm1d(8))
    plain = copy.deepcopy(model)
    seen = sizes_seen(model)
    data = pairs(8)
    assert heturun.fit(model, data).settings.microbatches == 1 and seen[True] == [8]
    plain(data[0])
    torch.testing.assert_close(model[1].running_var, plain[1].running_var)
    assert "1 micro-batch per batch" in capfd.readouterr().out


def test_a_batch_that_does_not_fit_is_split_alike_in_every_run_and_gives_the_same_update(limit_memory):
    limit_memory(12)
    start = wide()
    data = pairs(501)
    counts = []
    for _ in range(2):
        model = copy.deepcopy(start)
        result = heturun.fit(model, data, batch_size=501, optimizer="sgd", learning_rate=0.1)
        counts.append(result.settings.microbatches)
    assert counts[0] == counts[1] and 3 <= counts[0] <= 8
    nn.functional.cross_entropy(start(data[0]), data[1]).backward()
    torch.optim.SGD(start.parameters(), lr=0.1).step()
    torch.testing.assert_close(model.state_dict(), start.state_dict())
    with pytest.raises(UserError, match="--no-memory-check"):
        heturun.fit(model, data, batch_size=501, microbatches=1)
    assert heturun.fit(model, data, batch_size=501, microbatches=1, no_memory_check=True).steps == 1


def test_coupled_samples_that_do_not_fit_end_a_new_run_but_not_a_resumed_one(limit_memory):
    def fit(**options):
        return heturun.fit(wide(nn.BatchNorm1d(4096)), pairs(256), batch_size=256, optimizer="sgd", **options)

    assert fit(checkpoint="whole").settings.microbatches == 1
    limit_memory(8)
    with pytest.raises(UserError, match=r"BatchNorm .* accept the change with --microbatches \d+$") as refusal:
        fit()
    count = int(str(refusal.value).split()[-1])
    assert fit(microbatches=count, checkpoint="split").steps == 1
    assert fit(checkpoint="split", resume=True, epochs=2).settings.microbatches == count


def test_a_loop_is_split_by_the_size_of_its_own_batches(limit_memory):
    limit_memory(12)
    model = wide()
    seen = sizes_seen(model)
    with heturun.Pipeline(model, torch.optim.SGD(model.parameters())) as pipe:
        pipe.step(pairs(500))
    assert len(seen[True]) == pipe.settings.microbatches > 2 and sum(seen[True]) == 500


def test_long_samples_late_in_the_data_count(limit_memory):
    limit_memory(12)
    model = nn.Sequential(nn.Linear(6, 4096), nn.Tanh(), nn.Linear(4096, 1))
    arguments = {"loss": lambda model, batch: model(batch).mean(), "count": len, "max_steps": 1}
    arguments["collate"] = lambda samples: nn.utils.rnn.pad_sequence(samples, batch_first=True)
    short = [torch.ones(2, 6)] * 16
    assert heturun.fit(model, short, **arguments).settings.microbatches == 1
    assert heturun.fit(model, [*short, torch.ones(64, 6)], **arguments).settings.microbatches >= 4


def test_samples_of_different_shapes_still_train_one_by_one():
    model = nn.Sequential(nn.Conv1d(1, 3, 1), nn.AdaptiveAvgPool1d(1), nn.Flatten())
    data = [(torch.randn(1, 3 + index), index % 3) for index in range(8)]
    assert heturun.fit(model, data, val=data, batch_size=4).settings.microbatches == 4


def test_weights_that_fill_the_device_leave_one_micro_batch_if_only_that_fits():
    """Adding to a gradient needs a second one."""
    assert fitting_count(8, range(1, 9), load=lambda count: 0.9 if count == 1 else 1.1) == 1


@pytest.mark.parametrize(
    ("make", "batch_size", "count"),
    [
        (lambda: (small(), pairs(4096)), 4096, 8),
        (lambda: (small(), pairs(10)), 10, 4),
    ],
)
def test_two_stages_get_enough_to_overlap(make, batch_size, count):
    with logged_lines() as lines:
        train_threads(*make(), stages=2, batch_size=batch_size)
    assert any(line.startswith(f"{count} micro-batches per batch, to keep 2 stages busy") for line in lines)


def test_on_gpus_short_samples_may_stay_in_one_micro_batch(monkeypatch):
    def as_on_gpus(settings, task, *, workers, device):
        return _for_speed(settings, task, workers=workers, device="cuda")

    monkeypatch.setattr("pipeline.train.choices.microbatches._for_speed", as_on_gpus)
    with logged_lines() as lines:
        train_threads(small(), pairs(8), stages=2, batch_size=8)
    assert any(line.startswith("1 micro-batch") for line in lines), lines


def test_the_loss_is_chunked_only_if_the_smallest_micro_batches_do_not_fit(limit_memory, capfd):
    ids = torch.randint(4000, (2, 1024))
    for mebibytes, is_chunked in ((110, False), (56, True)):
        limit_memory(mebibytes)
        model = llama(vocab_size=4000, num_hidden_layers=1)
        with pytest.raises(SystemExit):
            heturun.fit(
                model,
                {"input_ids": ids, "labels": ids},
                batch_size=2,
                example={"input_ids": ids[:, :8], "labels": ids[:, :8]},
                argv=["--dry-run"],
            )
        assert ("in chunks, since memory is tight" in capfd.readouterr().out) == is_chunked


@pytest.mark.parametrize(("stored", "kept"), [(2, 2), (None, 4)])
def test_a_resumed_run_keeps_its_count_which_was_4_if_none_is_stored(monkeypatch, stored, kept):
    model = small()
    with monkeypatch.context() as patch:
        if stored is None:  # as the releases did
            patch.setattr("pipeline.train.startup.choose_microbatches", lambda *given, **named: None)
        heturun.fit(model, pairs(8), microbatches=stored, checkpoint="run")
    seen = sizes_seen(model)
    heturun.fit(model, pairs(8), epochs=2, checkpoint="run", resume=True)
    heturun.fit(model, pairs(8), epochs=3, checkpoint="run", resume=True)
    heturun.fit(model, pairs(8), epochs=4, checkpoint="run", resume=True, microbatches=1)
    assert seen[True] == [8 // kept] * 2 * kept + [8]


@pytest.mark.parametrize("is_started", [False, True])
def test_a_loop_keeps_the_count_of_the_checkpoint_that_it_loads(is_started):
    data = pairs(16)
    models = [small(nn.Dropout(0.5)) for _ in range(2)]
    with heturun.Pipeline(models[0], torch.optim.SGD(models[0].parameters()), microbatches=2) as pipe:
        [pipe.step(batch) for batch in pipe.batches(data)]
        pipe.save("run")
        losses = [pipe.step(batch) for batch in pipe.batches(data)]
    with heturun.Pipeline(models[1], torch.optim.SGD(models[1].parameters())) as pipe:
        if is_started:
            pipe.batches(data)
        pipe.load("run")
        assert [pipe.step(batch) for batch in pipe.batches(data)] == losses


def test_a_profile_of_another_size_sets_the_count(tmp_path):
    model = small()
    with pytest.raises(SystemExit):
        heturun.fit(model, pairs(8), argv=["--measure", "profile.json"])
    assert json.loads((tmp_path / "profile.json").read_text())["conditions"]["batch"] == 2
    assert heturun.fit(model, pairs(8), profile="profile.json").settings.microbatches == 4


def test_a_frozen_model_trains_its_head_in_twice_the_memory_of_its_weights(limit_memory, capfd):
    limit_memory(16)
    model = nn.Sequential(nn.Linear(6, 1024), nn.Linear(1024, 1024), nn.Linear(1024, 1024), nn.Linear(1024, 3))
    model[:3].requires_grad_(False)
    assert heturun.fit(model, pairs(8)).steps == 1
    capfd.readouterr()
    limit_memory(64)
    with pytest.raises(SystemExit):
        heturun.fit(model, pairs(8), checkpoint="run", argv=["--dry-run"])
    header, row = (line.split() for line in capfd.readouterr().out.splitlines() if line.split()[0] in ("stage", "0"))
    assert header[-2:] == ["checkpoint", "total"] and row[-1] == "MiB" and 16 < float(row[-2]) < 17
