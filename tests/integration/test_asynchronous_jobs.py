"""Jobs of several processes under 2BW and the lagged norm rule equal the plain loop, and resume exactly."""

import json
import subprocess
import sys

import pytest
import torch

from tests.conftest import ROOT, thorough
from tests.helpers.references.plain_loop import samples
from tests.integration.test_jobs import assert_close, final, heturun, launchers
from tests.unit.train.test_asynchronous_schedules import plain_weights

pytestmark = pytest.mark.forkable

TWO_BW = {"pipeline": "2bw", "microbatches": 2, "amp": "fp16"}
PIPEDREAM = {"pipeline": "pipedream", "microbatches": None}


@thorough
@pytest.mark.parametrize(
    ("layout", "launcher", "values"),
    [
        ("local_2x1", "local", TWO_BW),
        ("local_2x2", launchers()[0], PIPEDREAM | {"amp": "fp16"}),
        ("local_2x2", "local", PIPEDREAM | {"sync": "d_psgd", "momentum": 0.0}),
    ],
    ids=["2bw", "all-reduce", "gossip without momentum"],
)
def test_a_resumed_run_equals_the_uninterrupted_run(tmp_path, layout, launcher, values):
    options = {"clip_grad_norm": 0.05, "checkpoint_every": 4, "keep": 99, "epochs": 1, "validate_every": 0, **values}
    options |= {"task": {"train_size": 64 * int(layout[-1])}, "launcher": launcher}
    options["words"] = ("--sync", values.get("sync", "allreduce"))
    whole = tmp_path / "whole" / "ck"
    resumed = tmp_path / "resumed" / "ck"
    assert "gradient norm: other stages' contributions" in heturun(
        whole.parent, layout, checkpoint=str(whole), **options
    )
    text = heturun(resumed.parent, layout, checkpoint=str(resumed), resume=str(whole / "step-00000004"), **options)
    assert "after 4 updates, with weights, gradient norms" in text
    assert_close(final(whole), final(resumed), 0.0)


@thorough
def test_replicas_in_processes_equal_the_plain_loop(tmp_path):
    values = {"pipeline": "2bw", "microbatches": 2, "clip_grad_norm": 0.3, "placement": "2x2", "partition": "1,1"}
    script = [sys.executable, "tests/helpers/references/plain_loop.py", str(tmp_path), json.dumps(values)]
    command = [sys.executable, "-m", "heturun", "-w", "4", "--launcher", "local", *script]
    done = subprocess.run(command, capture_output=True, text=True, timeout=150, cwd=ROOT)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    weights = torch.load(tmp_path / "stage0.pt") | torch.load(tmp_path / "stage1.pt")
    torch.testing.assert_close(weights, plain_weights(*samples(), "2bw", 0.3), rtol=1e-5, atol=1e-5)
