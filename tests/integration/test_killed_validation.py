"""Real jobs that are killed between the two saves around a start's first validation."""

import sys

import pytest
import torch
from safetensors.torch import load_file

from pipeline.checkpointing import dcp
from pipeline.checkpointing.directory import checkpoints, find_replica_checkpoints
from tests.conftest import thorough
from tests.helpers.heturun_jobs import heturun
from tests.helpers.scripts import killed_validation

pytestmark = pytest.mark.forkable


def train(folder, name, *options, kill_at=0):
    command = [sys.executable, killed_validation.__file__, "--checkpoint", name, "--resume", *options]
    done = heturun("-w", "2", *command, "--export", f"{name}.safetensors", cwd=folder, KILL_AT=str(kill_at))
    assert (done.returncode != 0) == bool(kill_at), done.stdout + done.stderr
    return checkpoints(folder / name)


@thorough
@pytest.mark.parametrize(
    ("options", "steps"),
    [(["--placement", "2x1"], 8), (["--placement", "1x2", "--sync", "d_psgd"], 4)],
    ids=["static", "gossip"],
)
def test_the_best_checkpoint_the_schedule_and_the_stop_are_those_of_an_undisturbed_run(tmp_path, options, steps):
    whole = train(tmp_path, "whole", "--epochs", "9", *options)
    assert [path.name for path in whole] == [f"step-{epoch * steps:08d}" for epoch in (1, 2, 3)]

    # The first start's validation finds the best loss, and the second start's lowers the learning rate.
    for epoch in (1, 2):
        outstanding = train(tmp_path, "parts", "--epochs", str(epoch), *options, kill_at=epoch * steps)[-1]
        assert dcp.read_values(outstanding)["unvalidated"] and outstanding.name == whole[epoch - 1].name
        if epoch == 1:
            train(tmp_path, "parts", "--epochs", "1", *options)
            exported = load_file(tmp_path / "parts.safetensors")
            torch.testing.assert_close(exported, dcp.read_weights(whole[0]))
    parts = train(tmp_path, "parts", "--epochs", "9", *options)

    for path, expected in zip(parts, whole, strict=True):
        values = dcp.read_values(path)
        assert path.name == expected.name and "unvalidated" not in values
        assert values["states"]["optimizer"] == dcp.read_values(expected)["states"]["optimizer"]
        assert len(find_replica_checkpoints(path)) == len(find_replica_checkpoints(expected))
        torch.testing.assert_close(dcp.read_weights(path), dcp.read_weights(expected))
