"""A run is defined by its global batch and its untrimmed data, however its pipelines divide them."""

import sys
from dataclasses import replace

import pytest
import torch
from safetensors.torch import load_file
from torch.testing import assert_close

import heturun
from pipeline.checkpointing import dcp, manifest
from pipeline.errors import UserError
from tests.conftest import ROOT, thorough
from tests.helpers import heturun_jobs
from tests.helpers.scripts.global_batch import APIS, FEW_ROWS, X, Y, model_and_optimizer, plain_loop, train
from tests.helpers.scripts.tiny_task import run_here

pytestmark = [pytest.mark.forkable, pytest.mark.xdist_group("global batch")]


@pytest.fixture(autouse=True)
def in_a_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def two_pipelines(tmp_path_factory):
    """Return the directory of a job whose checkpoints follow two global batches of 8, of 44 rows."""
    directory = tmp_path_factory.mktemp("pipelines")
    script = str(ROOT / "tests/helpers/scripts/global_batch.py")
    done = heturun_jobs.heturun(
        "-w", "2", "--launcher", "local", sys.executable, script, "--placement", "1x2", cwd=directory
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return directory


def printed_warnings(capsys):
    return [line for line in "".join(capsys.readouterr()).splitlines() if "warning:" in line]


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("drop_last", [False, True])
def test_the_same_global_batch_on_one_pipeline_is_the_same_training(api, drop_last, two_pipelines, capsys):
    weights = train(api, 8, drop_last=drop_last, resume=two_pipelines / f"{api}-{drop_last}")
    epoch = [8] * 5 if drop_last else [8] * 5 + [4]
    assert_close(weights, plain_loop(epoch, epoch))
    assert printed_warnings(capsys) == []


def test_accumulation_may_replace_a_pipeline(two_pipelines, capsys):
    weights = train("fit", 4, accumulate=2, resume=two_pipelines / "fit-False")
    assert_close(weights, plain_loop([8] * 5 + [4], [8] * 5 + [4]))
    assert printed_warnings(capsys) == []


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize(
    ("size", "drop_last", "rest", "epoch"),
    [
        (12, False, [12, 12, 4], [12, 12, 12, 8]),
        (64, False, [28], [44]),
        (4, True, [4] * 7, [4] * 11),
        (12, True, [12] * 2, [12] * 3),
        (30, True, [], [30]),
    ],
)
def test_another_global_batch_continues_at_the_same_sample_and_says_so(
    api, size, drop_last, rest, epoch, two_pipelines, capsys
):
    expected = plain_loop([8, 8, *rest], epoch)
    assert_close(train(api, size, drop_last=drop_last, resume=two_pipelines / f"{api}-{drop_last}"), expected)
    (warning,) = printed_warnings(capsys)
    assert "the global batch changes from 8 in" in warning
    assert f" to {size}, " in warning


def test_fit_keeps_the_size_of_the_micro_batches(two_pipelines, capsys):
    train("fit", 8, resume=two_pipelines / "fit-False")
    assert "2 micro-batches per batch, to keep the checkpoint's micro-batch size" in capsys.readouterr().out


@pytest.mark.parametrize(("size", "warnings"), [(8, 0), (4, 2)])
def test_a_loop_over_its_own_batches_compares_their_size(size, warnings, capsys):
    model, optimizer = model_and_optimizer()
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 3)
    with heturun.Pipeline(model, optimizer) as pipe:
        pipe.step((X[:8], Y[:8]))
        pipe.step((X[:3], Y[:3]))
        pipe.save("run", scheduler=scheduler)
        pipe.load("run", scheduler=scheduler)
        pipe.step((X[:size], Y[:size]))
    assert len(printed_warnings(capsys)) == warnings


@thorough
def test_a_trainer_counts_its_accumulation_in_the_global_batch(capsys):
    from transformers import TrainingArguments

    from tests.helpers.scripts.initial_weights import batch_of, untrained

    rows = [{"input_ids": ids, "labels": ids} for ids in batch_of("llama")["input_ids"]] * 2

    def output_of(size, accumulate, *, steps, resume=None):
        arguments = TrainingArguments(
            "out",
            per_device_train_batch_size=size,
            gradient_accumulation_steps=accumulate,
            max_steps=steps,
            use_cpu=True,
        )
        heturun.Trainer(untrained("llama"), arguments, train_dataset=rows).train(resume)
        return "".join(capsys.readouterr())

    output_of(2, 2, steps=1)
    assert "global batch changes" not in output_of(4, 1, steps=2, resume="out/checkpoint-1")
    assert "global batch changes from 4" in output_of(2, 1, steps=3, resume="out/checkpoint-1")


def test_other_data_are_refused_although_drop_last_cuts_them_to_the_same_size(two_pipelines):
    with pytest.raises(UserError, match="with 44 training samples, but this run has 45"):
        train("fit", 8, rows=45, drop_last=True, resume=two_pipelines / "fit-True")


@pytest.mark.parametrize("size", [8, 4])
def test_a_checkpoint_that_has_only_the_trimmed_size_resumes(size, capsys):
    """Of 44 rows in batches of 8, release 0.2.0 stored the size and the fingerprint of the first 40."""
    train("fit", 8, rows=40, drop_last=True, max_steps=2, checkpoint="run")
    file = dcp.latest("run") / "checkpoint.json"
    stored = manifest.from_text(file.read_text())
    values = {name: value for name, value in stored.values.items() if name != "global_batch"}
    file.write_text(manifest.to_text(replace(stored, values=values)))
    expected = plain_loop([8, 8] + [size] * (28 // size), [size] * (44 // size))
    assert_close(train("fit", size, drop_last=True, resume="run"), expected)
    assert len(printed_warnings(capsys)) == (size != 8)
    for other_data in ({"rows": 48, "drop_last": True}, {"rows": 44}):
        with pytest.raises(UserError, match="with 40 training samples"):
            train("fit", size, resume="run", **other_data)


def test_pipelines_with_their_own_data_keep_their_batch_size_within_an_epoch(tmp_path):
    run_here(tmp_path, checkpoint="run", max_steps=2, partition_data="fixed")
    with pytest.raises(UserError, match="written with --batch-size 8, but this run has 4"):
        run_here(tmp_path, resume="run", batch_size=4, partition_data="fixed")


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("rows", FEW_ROWS)
def test_fewer_rows_than_one_batch_are_one_short_batch(api, rows, two_pipelines):
    expected = plain_loop([rows], [rows])
    assert_close(train(api, 16, rows=rows, microbatches=4), expected)
    for rank in (0, 1):
        assert_close(torch.load(two_pipelines / f"{api}-{rows}-{rank}.pt"), expected)


def test_the_scripts_train_fewer_rows_than_one_batch(tmp_path):
    for size in (44, 64):
        run_here(tmp_path, batch_size=size, export=f"{size}.safetensors")
    assert_close(load_file("64.safetensors"), load_file("44.safetensors"))


@pytest.mark.parametrize("api", APIS)
def test_drop_last_that_leaves_no_batch_is_refused(api):
    with pytest.raises(UserError, match="drop_last=True drops all 10 training samples"):
        train(api, 16, rows=10, drop_last=True)
