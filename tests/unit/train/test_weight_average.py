"""--model-ema: when the average moves, and that every kind of synchroniser combines it."""

import json
from contextlib import nullcontext

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from pipeline.errors import UserError
from pipeline.models.criterion import Classification
from pipeline.models.layered import Block, LayeredModel
from pipeline.stage.build import make_stage
from pipeline.stage.optim.factory import make_optimizer
from pipeline.stage.weight_average import WeightAverage
from pipeline.train.plan import Task
from tests.conftest import thorough
from tests.helpers.scripts.tiny_task import BLOCKS, Points, run_here, tiny_settings, tiny_task
from tests.helpers.threaded_jobs import train_here, train_in_threads

BATCHNORM = {"batchnorm": True}


def last_validation(folder):
    events = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
    return [event for event in events if event["event"] == "validation"][-1]


def test_a_replica_that_skips_updates_moves_its_average_as_far_as_one_that_makes_them_all():
    task = tiny_task(**BATCHNORM)
    optimizer = make_optimizer("sgd", learning_rate=0.1)
    stage = make_stage(task.model, (BLOCKS,), 0, optimizer, seed=0, criterion=task.criterion)

    def average_after(updates):
        average = WeightAverage(stage, rate=0.5, every=2, warmup=3, guard=nullcontext())
        for update in updates:
            for tensor in stage.state.model_state().values():
                tensor.fill_(0 if update <= 4 else 8)
            average.after_update(update)
        return torch.cat([tensor.flatten() for tensor in average.tensors().values()]).unique().tolist()

    assert average_after(range(10)) == average_after([3, 4, 9, 9]) == [6.0]


@thorough(except_cases=["local_sgd"])
@pytest.mark.parametrize("sync", ["local_sgd", "d_psgd", "sgp", "hetpipe", "dist_sync"])
def test_all_replicas_validate_the_average_that_is_exported(tmp_path, sync):
    export = str(tmp_path / "average.safetensors")
    average = {"model_ema": True, "model_ema_steps": 1, "model_ema_decay": 0.97}
    chosen = {"pipeline": "hetpipe"} if sync == "hetpipe" else {"sync": sync}
    train_here(tmp_path / "train", pipelines=2, task=BATCHNORM, export=export, **average, **chosen)
    run_here(tmp_path / "evaluate", task=BATCHNORM, evaluate=True, init=export)
    validation = last_validation(tmp_path / "train")
    assert validation["eval_ema_loss"] == pytest.approx(last_validation(tmp_path / "evaluate")["loss"], abs=1e-6)
    assert abs(validation["eval_ema_loss"] - validation["loss"]) > 1e-4


def normalised_layer():
    return nn.Sequential(nn.utils.parametrizations.spectral_norm(nn.Linear(12, 5)), nn.BatchNorm1d(5))


@pytest.mark.parametrize("sync", ["allreduce", "local_sgd"])
def test_running_statistics_are_averaged_and_other_buffers_are_copied(tmp_path, sync):
    model = LayeredModel("one", (Block("0", "0.", normalised_layer),), 0, 0, lambda batch: (torch.zeros(batch, 12),))
    points = Points.make(96, 1)
    task = Task(model=model, criterion=Classification(), train=points, val=points)

    def exported(name, **average):
        export = str(tmp_path / f"{name}.safetensors")
        options = {"sync": sync, "pipeline": "dp", "microbatches": None, "learning_rate": 0.5, **average}
        train_in_threads(tiny_settings(tmp_path / name, export=export, **options), task, pipelines=2)
        return load_file(export)

    trained = exported("trained")
    averaged = exported("averaged", model_ema=True, model_ema_steps=1, model_ema_decay=0.97)
    for name in ("0.0.parametrizations.weight.0._u", "0.0.parametrizations.weight.0._v"):
        assert torch.equal(averaged[name], trained[name])
        assert float(averaged[name].norm()) == pytest.approx(1.0)
    assert not torch.allclose(averaged["0.1.running_var"], trained["0.1.running_var"])


def test_a_checkpoint_also_gives_the_trained_weights_which_the_average_does_not_change(tmp_path, capsys):
    plain = tmp_path / "plain.safetensors"
    trained = tmp_path / "trained.safetensors"
    checkpoint = str(tmp_path / "checkpoints")
    run_here(tmp_path / "plain", task=BATCHNORM, export=str(plain))
    run_here(tmp_path / "averaged", task=BATCHNORM, checkpoint=checkpoint, model_ema=True, model_ema_steps=2)
    run_here(tmp_path / "evaluate", task=BATCHNORM, evaluate=True, resume=checkpoint, export=str(trained))
    assert "exporting the trained weights, not their moving average" in capsys.readouterr().out
    torch.testing.assert_close(load_file(trained), load_file(plain), atol=0, rtol=0)


def test_a_failed_export_rescues_the_average_that_it_would_have_written(tmp_path, monkeypatch):
    export = tmp_path / "average.safetensors"
    options = {"model_ema": True, "model_ema_steps": 2, "export": str(export)}
    run_here(tmp_path / "exported", task=BATCHNORM, **options)

    def full(*_, **__):
        raise UserError("--export: cannot be written (File too large)")

    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr("pipeline.checkpointing.dcp.write_export", full)
    with pytest.raises(UserError, match="the averaged weights of stage 0 are in"):
        run_here(tmp_path / "failed", task=BATCHNORM, **options)
    (rescued,) = tmp_path.glob("heturun-weights-*/model.safetensors")
    torch.testing.assert_close(load_file(rescued), load_file(export), atol=0, rtol=0)
