"""Partial reduce and AD-PSGD on the stand-in, whose host can run several passes ahead of its device."""

from dataclasses import replace
from statistics import median

import pytest

from pipeline.analysis.trace_report import read_run
from pipeline.core.trace import stages_held
from pipeline.settings import Settings
from pipeline.train.profiling.sync_memory import sync_footprint
from tests.conftest import thorough
from tests.cuda_stand_in import Hardware
from tests.cuda_stand_in.timed_jobs import TimedJob, run_job

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("cuda_stand_in")]


@pytest.mark.parametrize("flags", ["--preduce", "--adpsgd"])
def test_a_slow_gpu_gets_its_share_of_the_batches_and_averages_are_fresh(tmp_path, flags):
    # The passes are so long that a busy host still keeps up.
    outcome = run_job(TimedJob(flags=f"{flags} --epochs 2", pass_s=0.4, batches=10, slowdown=3), tmp_path)
    fast, slow = outcome.batches
    assert fast + slow == 40
    assert 7 <= slow <= 13  # a quarter suits it
    assert median(outcome.ages) == 1
    # The fast replica's round may wait for the slow one, which needs three times as long for an update.
    assert outcome.rounds_per_update > (0.25 if flags == "--preduce" else 0.6)


@thorough
@pytest.mark.parametrize("flags", ["--preduce", "--adpsgd"])
def test_averages_are_fresh_although_every_forward_reads_from_the_gpu(tmp_path, flags):
    link = "--hetero link:between=replicas,bandwidth=16Mbit"  # a round takes a quarter of an update
    job = TimedJob(flags=f"{flags} {link}", pass_s=0.4, batches=40, megabytes=0.2, reads=True)
    outcome = run_job(job, tmp_path)
    assert median(outcome.ages) == 1
    assert outcome.rounds_per_update > 0.75


@thorough(except_cases=["*clip*real"])
@pytest.mark.parametrize("hardware", [Hardware(link_bytes_per_s=1e6), Hardware(ideal_host=True)], ids=["real", "ideal"])
@pytest.mark.parametrize("flags", ["--preduce", "--preduce --clip-grad-norm 1", "--adpsgd --pipeline 1f1b"])
def test_four_stages_with_tied_weights_do_not_deadlock(tmp_path, flags, hardware):
    job = TimedJob(flags=f"{flags} --timeout 100", stages=4, pass_s=0.06, batches=12, slowdown=2, is_tied=True)
    outcome = run_job(job, tmp_path, hardware=hardware)
    assert min(outcome.batches) > 0 and sum(outcome.batches) >= 24
    assert outcome.ages


@thorough
def test_the_estimate_covers_the_memory_that_adpsgd_reserves(tmp_path_factory):
    """The slow replica answers several swaps per update, which needs the most memory."""
    alone = TimedJob(flags="", replicas=1, pass_s=0.5, batches=8, megabytes=100, activations=10)
    swapping = replace(alone, flags="--adpsgd", replicas=4, slowdown=3)
    reserved = [run_job(job, tmp_path_factory.mktemp("job")).reserved_bytes for job in (alone, swapping)]
    copies = round((reserved[1] - reserved[0]) / 100e6)
    assert 2 <= copies <= sync_footprint(Settings(sync="adpsgd"), 4, moments=1, on_gpu=True).kept


@thorough
def test_a_trace_has_nccls_exchanges_as_waits(tmp_path):
    run_job(TimedJob(flags="--trace traced", stages=2, replicas=1, pass_s=0.03, batches=12), tmp_path)
    run = read_run(tmp_path / "traced")
    assert stages_held(run.spans) == {(0, 0): [0], (0, 1): [1]}
    for (_, stage), entries in run.history.items():
        exchanges = [entry for entry in entries if entry.action.op.traits.is_exchange]
        assert len(exchanges) >= 12
        assert {(entry.peer, entry.compute_s) for entry in exchanges} == {((0, 1 - stage), 0.0)}
