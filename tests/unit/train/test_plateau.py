"""--lr-schedule plateau: matches torch's ReduceLROnPlateau, acts on all ranks at once, and survives a resume."""

import json
from math import nan
from pathlib import Path
from typing import Any

import pytest
import torch

from pipeline.errors import UserError
from pipeline.settings import Settings
from pipeline.train.lr.plateau import Plateau
from pipeline.train.saving.stateful import PlateauState, States
from tests.conftest import thorough
from tests.helpers.threaded_jobs import train_here
from tests.integration.test_jobs import final

PLATEAU: dict[str, Any] = {"lr_schedule": "plateau", "lr_patience": 1}


@pytest.mark.parametrize("patience", [0, 1, 3])
def test_plateau_matches_torch_reduce_lr_on_plateau(patience: int) -> None:
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=1.0)
    theirs = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=patience)
    ours = Plateau()
    for loss in (nan, 2.0, 1.5, 1.6, 1.49999, 1.7, nan, 1.5, 1.4, 1.4, 1.3, 1.4, 1.4, 1.4, 1.4, 1.4):
        theirs.step(loss)
        ours = ours.after(loss, patience=patience, factor=0.5)
        assert ours.scale == optimizer.param_groups[0]["lr"]
    assert ours.scale < 1


@pytest.mark.parametrize("plateau", [Plateau(), Plateau(seen=7, scale=0.1, waited=2, best=1 / 3)])
def test_joining_replica_copies_the_plateau_state(plateau: Plateau) -> None:
    source = PlateauState()
    joiner = PlateauState()
    source.plateau, joiner.plateau = plateau, Plateau(seen=1, best=9.0)
    States([joiner]).copy_from({}, json.loads(json.dumps(States([source]).values(), allow_nan=False)))
    assert joiner.plateau == plateau


def final_tensors(folder: Path, **options: Any) -> list[torch.Tensor]:
    """Return the checkpoint after six epochs of two updates, at an LR that moves weights but not the loss."""
    usual: dict[str, Any] = {"epochs": 6, "learning_rate": 1e-6, "lr_factor": 0.5, "warmup_epochs": 0}
    usual |= {"task": {"train_size": 32}, "pipelines": 2, "checkpoint": str(folder / "ck")}
    train_here(folder, **usual | options)
    return [tensor for _, tensor in sorted(final(folder / "ck").items())]


@thorough(except_cases=["allreduce"])
@pytest.mark.parametrize("sync", ["allreduce", "parallel_choco"])
def test_plateau_run_matches_the_equivalent_step_schedule_also_after_resume(tmp_path: Path, sync: str) -> None:
    known = final_tensors(tmp_path / "step", sync=sync, lr_schedule="step", lr_milestones=(3, 5))
    assert all(map(torch.equal, known, final_tensors(tmp_path / "whole", sync=sync, **PLATEAU)))
    middle = str(tmp_path / "whole" / "ck" / "step-00000008")  # one reduction so far, and one bad epoch since
    assert all(map(torch.equal, known, final_tensors(tmp_path / "resumed", sync=sync, resume=middle, **PLATEAU)))
    assert not all(map(torch.equal, known, final_tensors(tmp_path / "patient", sync=sync, lr_schedule="plateau")))


@thorough
@pytest.mark.parametrize("sync", ["allreduce", "d_psgd"])
def test_stages_without_the_loss_reduce_the_lr_at_the_same_update(tmp_path: Path, sync: str) -> None:
    def epochs(run: str, **more: Any) -> list[tuple[float, float]]:
        metrics = tmp_path / f"{run}.jsonl"
        more |= {"pipeline": "gpipe", "sync": sync, "epochs": 8, "learning_rate": 1.0, "lr_factor": 0.5}
        train_here(tmp_path / run, pipelines=2, stages=2, task={"train_size": 32}, metrics=str(metrics), **more)
        rows = map(json.loads, metrics.read_text().splitlines())
        return [(row["lr"], row["loss"]) for row in rows if row["event"] == "train"]

    found = epochs("plateau", lr_schedule="plateau", lr_patience=0, warmup_epochs=0)
    falls = tuple(epoch for epoch in range(1, 8) if found[epoch][0] < found[epoch - 1][0])
    assert falls and found == epochs("step", lr_schedule="step", lr_milestones=falls, warmup_epochs=0)


def test_validations_during_warmup_or_at_max_steps_do_not_count(tmp_path: Path) -> None:
    options: dict[str, Any] = {"warmup_epochs": 2}
    known = final_tensors(tmp_path / "step", lr_schedule="step", lr_milestones=(4,), **options)
    final_tensors(tmp_path, max_steps=5, **PLATEAU, **options)
    assert all(map(torch.equal, known, final_tensors(tmp_path, resume="", **PLATEAU, **options)))


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({"lr_patience": 3}, "only plateau uses it"),
        ({**PLATEAU, "validate_every": 0}, "needs the validation loss"),
        ({**PLATEAU, "lr_factor": 10.0}, "the learning rate would not decrease"),
    ],
)
def test_options_that_could_never_reduce_the_lr_are_rejected(given: dict[str, Any], expected: str) -> None:
    with pytest.raises(UserError, match=expected):
        Settings(**given)
