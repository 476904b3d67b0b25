"""A GPU that idles during one of NCCL's exchanges waits, and does not compute."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from heturun.__main__ import main
from pipeline.analysis.trace_report import read_run
from pipeline.analysis.wait_analysis import Cause, causes_of_waiting
from pipeline.core.trace import stages_held
from tests.conftest import ROOT

SITUATIONS = ROOT / "bench/situations"
PROFILE = SITUATIONS / "resnet50-older.json"


def test_a_simulated_trace_shows_the_profiles_compute_times(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    command = f"simulate -c {SITUATIONS}/older.yml --profile {PROFILE} -- {ROOT}/train_resnet.py --model resnet50 "
    command += "--dataset synthetic --image-size 224 --batch-size 64 --placement 4x1 --pipeline pipedream "
    command += "--partition 2,4,6,6 --max-steps 40 --trace traced"
    assert main(command.split()) == 0
    run = read_run(Path("traced"))
    assert stages_held(run.spans) == {(0, stage): [stage] for stage in range(4)}
    costs = json.loads(PROFILE.read_text())["costs"]
    for stage, blocks in enumerate([costs[:2], costs[2:6], costs[6:12], costs[12:]]):
        expected_s = sum(block["forward_s"] + block["backward_s"] for block in blocks)
        assert sum(entry.compute_s for entry in run.history[0, stage]) / 40 == pytest.approx(expected_s, rel=0.1)
    assert Cause((0, 2), "computes") in list(causes_of_waiting(run.history))[:3]
    assert main(["trace", "traced"]) == 0


@pytest.mark.integration
def test_the_help_of_heturun_trace_loads_no_torch():
    command = [sys.executable, "-X", "importtime", "-m", "heturun", "trace", "--help"]
    imports = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stderr.split()
    assert "heturun.commands" in imports and "torch" not in imports
