"""A start's first validation follows a checkpoint, and a run that fails there ends as an undisturbed one does."""

from pathlib import Path

import pytest
import torch
from torch import nn

import heturun
from pipeline.checkpointing import dcp
from pipeline.checkpointing.directory import checkpoints, head_of

INPUTS = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
TRAIN = INPUTS, (INPUTS[:, 0] > 0).long()
VAL = INPUTS, (INPUTS[:, 0] <= 0).long()  # on which the first epoch is the best, and every later one is worse


class Recorder:
    """Notes the events, and the checkpoints that each validation finds. It may fail in the first."""

    def __init__(self, directory, fails=False):
        self.directory = Path(directory)
        self.fails = fails
        self.events = []

    def on_evaluate(self, args, state, control):
        outstanding = [path.name for path in checkpoints(self.directory) if "unvalidated" in dcp.read_values(path)]
        self.events.append(("evaluate", state.global_step, outstanding))
        if self.fails:
            raise MemoryError

    def on_save(self, args, state, control, checkpoint):
        self.events.append(("save", Path(checkpoint).name))


def train(directory, *, fails=False, epochs=6, **options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.2, momentum=0.5)
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, factor=0.5)
    recorder = Recorder(directory, fails)
    options = {"batch_size": 8, "keep": 1, "early_stopping_patience": 2, "no_plots": True} | options
    outputs = {"checkpoint": str(directory), "out": f"{directory}-out", "runs": f"{directory}-runs"}
    heturun.fit(
        model, TRAIN, val=VAL, optimizer=optimizer, scheduler=plateau, callbacks=[recorder], epochs=epochs,
        metric_for_best_model="loss", resume="", **outputs, **options,
    )  # fmt: skip
    return recorder.events


def assert_same_checkpoints(directory, reference):
    found, expected = checkpoints(Path(directory)), checkpoints(Path(reference))
    assert [(path.name, head_of(path).number) for path in found] == [
        (path.name, head_of(path).number) for path in expected
    ]
    for path, other in zip(found, expected, strict=True):
        values = dcp.read_values(path)
        assert "unvalidated" not in values and values["states"] == dcp.read_values(other)["states"]
        torch.testing.assert_close(dcp.read_weights(path), dcp.read_weights(other), rtol=0, atol=0)


def test_a_failed_first_validation_is_made_up_for_and_its_checkpoint_is_replaced(tmp_path):
    whole = train(tmp_path / "whole")
    assert whole == [
        ("evaluate", 4, ["step-00000004"]),
        ("save", "step-00000004"),
        ("evaluate", 8, []),
        ("save", "step-00000008"),
        ("evaluate", 12, []),
        ("save", "step-00000012"),
    ]
    assert [path.name for path in checkpoints(tmp_path / "whole")] == ["step-00000004", "step-00000012"]

    with pytest.raises((MemoryError, SystemExit)):
        train(tmp_path / "parts", fails=True)
    assert train(tmp_path / "parts") == whole
    assert_same_checkpoints(tmp_path / "parts", tmp_path / "whole")


def test_a_validation_at_which_no_checkpoint_is_due_gets_none(tmp_path):
    options = {"batch_size": 8, "eval_steps": 3, "no_plots": True, "out": str(tmp_path), "runs": str(tmp_path)}
    recorder = Recorder(tmp_path / "ck")
    heturun.fit(nn.Linear(4, 2), TRAIN, val=VAL, callbacks=[recorder], checkpoint=str(tmp_path / "ck"), **options)
    assert recorder.events == [("evaluate", 3, []), ("evaluate", 4, []), ("save", "step-00000004")]
