"""Jobs in the V placement, in which the first worker of a pipeline has the loss."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.conftest import ROOT, thorough
from tests.helpers.v_script import Tied, plain_training, rows
from tests.integration.test_fit_jobs import heturun, in_empty_directory, ranks  # noqa: F401

pytestmark = pytest.mark.forkable


@thorough
def test_fit_chooses_the_v_and_resumes_across_placements_and_a_loop_trains_in_it():
    printed = heturun("-w", "4", sys.executable, str(ROOT / "tests/helpers/v_script.py"), "--placement", "2x2")
    runs = re.findall(r"schedule (\S+); blocks per stage(.*)", printed)
    assert [name for name, _ in runs] == ["1f1b-v", "1f1b-v", "1f1b", "zb-v", "1f1b", "zb-v"]
    assert all(("shared with" in rest) == (name == "1f1b") for name, rest in runs)
    assert printed.count("the partition is the checkpoint's") == 1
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
