"""A real job reuses its trials in a relaunch, until its script is edited."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from bench.replan import ReplanJob
from tests.conftest import thorough
from tests.helpers.heturun_jobs import clean_environment

SCRIPT = Path(__file__).parents[1] / "helpers/scripts/relaunched_sft.py"
LAST = "out/checkpoint-8"


def logs_in(folder: Path) -> list[dict[str, float]]:
    return json.loads((folder / LAST / "trainer_state.json").read_text())["log_history"]


@thorough
def test_a_relaunch_repeats_its_trials_only_after_an_edit_and_equals_the_stock_class(tmp_path: Path) -> None:
    pytest.importorskip("trl")
    script = str(shutil.copy(SCRIPT, tmp_path))
    # Measured times choose a relaunch's layout. Under this schedule, every layout has stages, and so needs the trace.
    options = ["--trainer", "--env", "HETURUN_ARGS=--pipeline interleaved"]
    with ReplanJob(tmp_path, [script], [["localhost"]] * 2, more=options) as job:
        assert job.finish(within_s=400) == 0, job.tail()
    first, unchanged, edited = re.split(r"(?m)^heturun: relaunch \d+: ", job.text())
    assert "reusing" not in first
    assert "reusing the test of the loss" in unchanged
    assert "reusing the trace of the model" in unchanged
    assert "reusing" not in edited

    stock = tmp_path / "stock"
    stock.mkdir()
    subprocess.run([sys.executable, script], cwd=stock, env=clean_environment(), check=True, timeout=180)
    adapter = f"{LAST}/adapter_model.safetensors"
    torch.testing.assert_close(load_file(tmp_path / adapter), load_file(stock / adapter), rtol=0, atol=1e-4)
    for logged, expected in zip(logs_in(tmp_path), logs_in(stock), strict=True):
        del logged["num_tokens"], expected["num_tokens"]  # TRL counts them from 0 after any resume
        assert logged == pytest.approx(expected, rel=1e-3)
