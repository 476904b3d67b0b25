"""Jobs of several processes under 2BW and the lagged norm rule resume exactly."""

from __future__ import annotations

import pytest

from tests.conftest import thorough
from tests.integration.test_jobs import assert_close, final, heturun, launchers

pytestmark = pytest.mark.forkable

TWO_BW = {"pipeline": "2bw", "microbatches": 2, "amp": "fp16"}
PIPEDREAM = {"pipeline": "pipedream", "microbatches": None}


@pytest.mark.parametrize(
    ("layout", "launcher", "values"),
    [
        ("local_2x1", "local", TWO_BW),
        pytest.param("local_2x2", launchers()[0], PIPEDREAM | {"amp": "fp16"}, marks=thorough),
        pytest.param("local_2x2", "local", PIPEDREAM | {"sync": "d_psgd", "momentum": 0.0}, marks=thorough),
    ],
    ids=["2bw", "all-reduce", "gossip without momentum"],
)
def test_a_resumed_run_equals_the_uninterrupted_run(tmp_path, layout, launcher, values):
    options = {"clip_grad_norm": 0.05, "checkpoint_every": 4, "keep": 99, "epochs": 1, "validate_every": 0, **values}
    options |= {"task": {"train_size": 64 * int(layout[-1])}, "launcher": launcher}
    options["words"] = ("--sync", values.get("sync", "allreduce"))
    whole, resumed = tmp_path / "whole" / "ck", tmp_path / "resumed" / "ck"
    assert "norm rule lagged" in heturun(whole.parent, layout, checkpoint=str(whole), **options)
    text = heturun(resumed.parent, layout, checkpoint=str(resumed), resume=str(whole / "step-00000004"), **options)
    assert "after 4 updates, with gradient norms" in text
    assert_close(final(whole), final(resumed), 0.0)
