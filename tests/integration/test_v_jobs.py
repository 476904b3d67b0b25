"""Jobs in the V placement, in which the first worker of a pipeline has the loss."""

import json
import re
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.conftest import ROOT, thorough
from tests.helpers.faulty_jobs import check_state_transfers, tiny_job
from tests.helpers.scripts.tiny_task import even_cut
from tests.helpers.scripts.v_script import Tied, plain_training, rows
from tests.integration.test_fit_jobs import heturun, in_empty_directory, ranks  # noqa: F401

pytestmark = pytest.mark.forkable


@thorough
def test_fit_chooses_the_v_and_resumes_across_placements_and_a_loop_trains_in_it():
    printed = heturun("-w", "4", sys.executable, str(ROOT / "tests/helpers/scripts/v_script.py"), "--placement", "2x2")
    runs = re.findall(r"schedule (\S+); blocks per stage(.*)", printed)
    assert [name for name, _ in runs] == ["1f1b-v", "1f1b-v", "1f1b", "zb-v", "1f1b", "zb-v"]
    assert all(("shared with" in rest) == (name == "1f1b") for name, rest in runs)
    assert printed.count("the partition comes from the checkpoint") == 1
    weights, losses = plain_training()
    for name in ("fit", "loop"):
        torch.testing.assert_close(load_file(f"{name}.safetensors"), weights, atol=1e-5, rtol=0)
        assert [each[name] for each in ranks()] == [pytest.approx(losses, abs=1e-4)] * 4
    assert [each["holds"] for each in ranks()] == [True, False] * 2
    assert ranks()[0]["step"] == ranks()[1]["step"] != [0.0]
    model = Tied()
    model.load_state_dict(weights)
    expected = model(torch.stack([words for words, _ in rows()])).logsumexp(1).tolist()
    assert ranks()[0]["predicted"] == pytest.approx(expected, abs=1e-4)
    events = map(json.loads, Path("metrics.jsonl").read_text().splitlines())
    assert [each["loss"] for each in events if each["event"] == "validation"] == pytest.approx(losses, abs=1e-4)


@thorough
def test_the_log_moves_on_when_the_first_pipeline_is_lost_and_that_pipeline_rejoins(tmp_path):
    options = {"pipeline": "zb-v", "partition": even_cut(4), "microbatches": 2, "clip_grad_norm": 1.0, "preduce": True}
    metrics = tmp_path / "m.jsonl"
    with tiny_job(tmp_path, stages=2, pipelines=2, epoch_s=120.0, restarts=1, metrics=str(metrics), **options) as job:
        job.wait_for_updates(5, within_s=90)
        copies = len(job.entries("took"))
        killed = job.kill(0)
        job.wait_for("update", 5, pipeline=1, stage=0, after=killed, within_s=90)
        windows = metrics.read_text().count("window")
        job.wait_for_updates(10, after=job.wait_for("joined", 2, pipeline=0, after=killed, within_s=90)[-1].time)
        job.wait_until(lambda: metrics.read_text().count("window") > windows, what="a later line of the log")
        assert check_state_transfers(job) >= copies + 2
