"""Backwards that run during a blocking round: their place in the program, deadlock freedom, and the same weights."""

from __future__ import annotations

import threading
from itertools import product
from unittest.mock import patch

import pytest
import torch

from pipeline.core.actions import render
from pipeline.replicas.mixers import Mixer
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.passes import with_late_rounds
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import peak_versions, program, updates_of
from pipeline.schedules.validator import validate
from pipeline.stage.stage import Stage
from pipeline.train import startup
from pipeline.train.plan import with_early_backwards
from tests.helpers.scripts.tiny_task import even_cut
from tests.unit.replicas.test_group_mean_mixer import MATCHED, trained

PIPEDREAM = SCHEDULES["pipedream"]


def test_only_the_workers_before_the_last_swap_their_passes_and_need_no_more_versions():
    spec = PipelineSpec(stages=3, early_backwards=1)
    orders = [list(updates_of(PIPEDREAM, spec, worker, range(4))) for worker in range(3)]
    assert [render(order) for order in orders] == [
        "F0 F1 F2 B0 U0 F3 B1 U1 B2 U2 B3 U3",
        "F0 F1 B0 U0 B1 F2 U1 B2 F3 U2 B3 U3",
        "F0 B0 U0 F1 B1 U1 F2 B2 U2 F3 B3 U3",
    ]
    assert peak_versions(orders[1]) == 2


def test_the_round_is_awaited_after_the_backward_and_before_the_forward():
    spec = PipelineSpec(stages=3, early_backwards=1, mixing=1, first_come=True)
    actions = with_late_rounds(program(PIPEDREAM, spec, 1, range(3)), early_backwards=True)
    assert "U0 W0 X0 RG1 B1 SG1 RA2 C2 F2 SA2 J1 U1 W1 X1 RG2 B2 SG2 C2 J2 U2" in render(actions)


@pytest.mark.parametrize("stages", [2, 3, 4])
def test_no_program_deadlocks(stages):
    ties = [(), ((0, stages - 1),), ((0, 1),), ((stages - 2, stages - 1),)]
    norms = [{}, {"norm": True, "lagged_norm": True}]
    for early, extra, tied, norm in product(range(1, stages), (0, 2), ties, norms):
        spec = PipelineSpec(stages=stages, early_backwards=early, extra_in_flight=extra, mixing=1, ties=tied, **norm)
        validate(PIPEDREAM, spec, 12)


@pytest.mark.parametrize("options", [{}, {"clip_grad_norm": 0.1, "recompute": True}], ids=["plain", "clipped"])
def test_backwards_run_during_rounds_and_change_no_weight(tmp_path, options):
    options = {**MATCHED, "pipeline": "pipedream", "stages": 3, "partition": even_cut(3), "epochs": 1, **options}
    expected = trained(tmp_path / "after", **options)
    worker = threading.local()
    early_backwards = []
    mix = Mixer.mix
    backward = Stage.backward

    def noting_mix(mixer):
        worker.mixer = mixer
        mix(mixer)

    def noting_backward(stage, *arguments, **named):
        if hasattr(worker, "mixer") and worker.mixer._round is not None:  # started, and not yet adopted
            early_backwards.append(worker.mixer._comm_context.stage)
        return backward(stage, *arguments, **named)

    with (
        patch.object(startup, "with_measured_speed", lambda plan, *_, profile: with_early_backwards(plan, 2)),
        patch.object(Mixer, "mix", noting_mix),
        patch.object(Stage, "backward", noting_backward),
    ):
        torch.testing.assert_close(trained(tmp_path / "during", **options), expected, rtol=0, atol=0)
    assert set(early_backwards) == {0, 1}


def test_programs_for_nccl_have_no_early_backwards():
    asked, plain = (PipelineSpec(stages=4, early_backwards=early, mixing=1, ordered=True) for early in (2, 0))
    for worker in range(4):
        assert list(program(PIPEDREAM, asked, worker, range(9))) == list(program(PIPEDREAM, plain, worker, range(9)))
