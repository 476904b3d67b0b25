"""`doctor --train` and --grace on GPUs whose host runs ahead."""

import itertools
import os
import signal
import time

import pytest
import torch
from torch import nn

import heturun
from heturun.doctor.training.report import MAX_AGE
from pipeline.checkpointing import dcp
from pipeline.checkpointing.emergency import SAVED_BY
from pipeline.cluster import signals
from pipeline.errors import Preempted
from pipeline.selfcheck import asynchronous
from pipeline.selfcheck.asynchronous import BusyPartialReduce
from pipeline.selfcheck.replay import History
from tests import cuda_stand_in
from tests.conftest import thorough

pytestmark = [thorough, pytest.mark.integration, pytest.mark.xdist_group("cuda_stand_in")]


def run_the_doctors_scenario(folder):
    rank = int(os.environ["RANK"])
    (folder / str(rank)).mkdir()
    os.chdir(folder / str(rank))
    os.environ["HETURUN_ARGS"] = f"--placement 1x2 --device cuda {BusyPartialReduce.flags}"
    torch.cuda.set_device(rank)
    asynchronous.BUSY_S = 0.5  # a batch must outlast a round, also on a busy machine
    experiment = BusyPartialReduce(torch.device("cuda", rank), 1, 2, folder)
    experiment.run()
    return experiment.record()


def test_the_doctors_busy_scenario_has_fresh_averages_in_several_parts(tmp_path):
    hardware = cuda_stand_in.Hardware(matmul_flops=1e13)
    records = cuda_stand_in.run_ranks(2, run_the_doctors_scenario, tmp_path, hardware=hardware)
    assert BusyPartialReduce(torch.device("cpu"), 1, 2, tmp_path).median_age(records) <= MAX_AGE
    rounds = History.parse(records[0]).rounds
    assert len(rounds) >= 5 * len({each.number for each in rounds})


GRACE_S = 12.0
FORWARD_S = 1.5
ACCUMULATE = 32
SIGNALLED_FORWARD = 6  # of the second update; the first takes no time


def stop_within_a_long_update(folder, flags):
    """Return how long after the signal the GPU finishes its passes, if it has never been idle."""
    os.chdir(folder)
    forwards = itertools.count()
    launched = []
    signalled_at = []

    def occupy(layer, inputs):
        if not signals.current_watch().is_training or next(forwards) < ACCUMULATE:
            return
        if len(launched) == SIGNALLED_FORWARD:
            signalled_at.append(time.monotonic())
            signals.current_watch().request(signal.SIGTERM, whole_job=True)
        cuda_stand_in.occupy(FORWARD_S)
        launched.append(time.monotonic())

    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    model[0].register_forward_pre_hook(occupy)
    with pytest.raises(Preempted):
        heturun.fit(
            model,
            (torch.randn(512, 4), torch.randn(512, 4)),
            loss=lambda model, batch: (model(batch[0]) - batch[1]).square().mean(),
            batch_size=2,
            accumulate=ACCUMULATE,
            device="cuda",
            checkpoint="saved",
            grace=GRACE_S,
            argv=f"--placement 1x2 --pipeline dp --no-plots {flags}".split(),
        )
    return launched[0] + len(launched) * FORWARD_S - signalled_at[0]


@pytest.mark.parametrize("flags", ["", "--preduce --heartbeat-timeout 60"], ids=["static", "elastic"])
def test_the_queued_passes_count_towards_the_half_of_the_grace_period_that_is_for_training(tmp_path, flags):
    """As on a CPU, the last pass may begin just before that half ends. Three more would be queued behind it."""
    worked_s = cuda_stand_in.run_ranks(2, stop_within_a_long_update, tmp_path, flags)
    assert max(worked_s) < GRACE_S / 2 + 1.5 * FORWARD_S
    stored = dcp.read_values(dcp.latest(tmp_path / "saved"))
    assert stored["updates"] == 1
    assert SAVED_BY not in stored, "the replicas had time to average"
