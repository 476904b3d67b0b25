"""`heturun.Pipeline` on 2 stages x 2 pipelines. The loops are in tests/helpers/scripts/own_loop.py."""

import sys

import pytest
import torch
from safetensors.torch import load_file
from torch.testing import assert_close

from tests.conftest import thorough
from tests.helpers.heturun_jobs import heturun
from tests.helpers.scripts import own_loop
from tests.helpers.scripts.own_loop import HELD_OUT, Tagger, make_rows, pad, plain_loop, token_loss

pytestmark = pytest.mark.forkable


def launch(folder, scenario, flags, *launcher_flags):
    script = (sys.executable, own_loop.__file__, scenario, "--placement", "2x2", "--device", "cpu", *flags.split())
    return heturun("-w", "4", *launcher_flags, *script, cwd=folder)


def results(folder, scenario, flags, *launcher_flags, ranks=range(4)):
    done = launch(folder, scenario, flags, *launcher_flags)
    assert done.returncode == 0, done.stdout + done.stderr
    assert ranks != range(4) or "Traceback" not in done.stdout + done.stderr
    return [torch.load(folder / f"rank-{rank}.pt") for rank in ranks]


def loss_of_export(folder):
    model = Tagger()
    model.load_state_dict(load_file(folder / "model.safetensors"))
    return token_loss(model, pad(HELD_OUT)).item()


@thorough(except_cases=[""])
@pytest.mark.parametrize(
    "flags",
    ["", "--pipeline interleaved", "--pipeline gpipe --batch-size 11,5"],
)
def test_all_reduce_equals_a_plain_loop(tmp_path, flags):
    ranks = results(tmp_path, "synchronous", flags)
    model, losses = plain_loop(zip(ranks[0]["batches"], ranks[2]["batches"], strict=True), clip=0.5)
    assert len(losses) > 10 or flags
    for first, last, expected in zip(ranks[::2], ranks[1::2], zip(*losses, strict=True), strict=True):
        assert first["losses"] == last["losses"]
        assert_close(first["losses"], list(expected), atol=1e-6, rtol=1e-6)
    assert_close(load_file(tmp_path / "model.safetensors"), model.state_dict(), atol=1e-6, rtol=1e-6)
    for rank in ranks:
        assert rank["val_loss"] == pytest.approx(loss_of_export(tmp_path), abs=1e-5)
        assert "2 call pipe.evaluate while 2 call pipe.step" in rank["mismatch"]


@thorough
@pytest.mark.parametrize(
    "flags",
    ["--preduce", "--local-sgd --local-steps 3", "--local-sgd --outer diloco", "--adpsgd", "--preduce --overlap-sync"],
)
def test_elastic_pipelines_share_each_pass_and_agree_between_passes(tmp_path, flags):
    ranks = results(tmp_path, "elastic", flags)
    fast = ranks[0]
    slow = ranks[2]
    assert sorted(fast["rows"] + slow["rows"]) == sorted(row.tolist() for row in make_rows(160))
    if "--local-sgd" in flags:
        assert len(fast["losses"]) == len(slow["losses"])
    for first, last in zip(ranks[::2], ranks[1::2], strict=True):
        assert (first["losses"], first["progress"]) == (last["losses"], last["progress"])
        assert first["progress"] == sorted(first["progress"])
    positions = [index // 2 * 2 if "--local-sgd" in flags else index for index in range(40)]  # in the first of 4 epochs
    assert sorted(fast["progress"] + slow["progress"]) == pytest.approx([each / 40 / 4 for each in positions])
    for rank in ranks:
        assert all("while iterating over" in message for message in rank["inside"])
        assert (rank["steps"], rank["epoch"]) == (20, 1)
        assert rank["before"] > rank["after"] == fast["after"] == rank["loaded"]
        assert rank["val_loss"] == pytest.approx(loss_of_export(tmp_path), abs=1e-5)


@thorough
@pytest.mark.parametrize("restarts", ["0", "1"])
def test_the_others_continue_when_a_pipeline_is_lost(tmp_path, restarts):
    first, last = results(tmp_path, "lost", "--preduce", "--max-restarts", restarts, ranks=(2, 3))
    assert (first["is_main"], last["is_main"]) == (True, False)
    assert sorted(first["rows"]) == sorted(2 * [row.tolist() for row in own_loop.ROWS])
    assert first["val_loss"] == pytest.approx(loss_of_export(tmp_path), abs=1e-5)
    assert len(list(tmp_path.glob("checkpoints/step-*"))) == 2


@thorough
def test_an_exception_in_the_loop_ends_the_job_and_is_named(tmp_path):
    done = launch(tmp_path, "failing", "")
    assert done.returncode == 1
    assert "ValueError: a bug in the loop" in done.stderr
