"""Under background rounds, a straggler holds few batches when all are about to wait for it."""

import pytest

from pipeline.analysis.simulate import predict, settings_of
from pipeline.placement import grid
from tests.fuzz.jobs import Case, first_violation
from tests.fuzz.spec import Fault

BATCH_S = 0.096


def ten_updates(flags, stages=2):
    words = f"--pipeline pipedream --no-predict-weights --emulate 32,64 --batch-size 16 --max-steps 10 {flags}".split()
    return predict(settings_of("train_resnet.py", words), grid(stages, 3), profile=None)


@pytest.mark.parametrize("sync", ["--preduce", "--adpsgd"])
@pytest.mark.parametrize(("stages", "schedule", "held"), [(2, "pipedream", 3), (4, "pipedream", 5), (2, "1f1b", 3)])
def test_a_straggler_takes_one_batch_more_than_it_has_in_flight(sync, stages, schedule, held):
    prediction = ten_updates(f"{sync} --pipeline {schedule} --hetero slow:pipeline=0,factor=10", stages)
    batches = {worker.pipeline: worker.batches for worker in prediction.workers}
    assert batches[0] <= held and sum(batches.values()) == 30


@pytest.mark.parametrize("stages", [2, 4])
@pytest.mark.parametrize(
    "flags",
    [
        "--preduce",
        "--adpsgd",
        "--preduce --predict-weights --clip-grad-norm 1",
        "--preduce --predict-weights --extra-in-flight 2 --accumulate 2 --max-steps 5",
    ],
)
def test_taking_batches_late_leaves_no_stage_idle(flags, stages):
    assert ten_updates(flags, stages).seconds == pytest.approx((10 + stages - 1) * BATCH_S, rel=0.01)


@pytest.mark.parametrize("sync", ["preduce, overlapped", "adpsgd"])
@pytest.mark.parametrize(
    "options",
    [{"accumulate": 3, "norm": True}, {"prefetch": 4}, {"faults": (Fault(0.05, "killed", 1, 0, 0.6),)}],
    ids=["accumulate", "loaders", "killed"],
)
def test_every_batch_of_short_segments_is_trained_once(sync, options):
    case = Case.of(sync=sync, stages=3, pipelines=3, schedule="pipedream", samples=40, epochs=2, seed=1, **options)
    assert first_violation(case) == ""
