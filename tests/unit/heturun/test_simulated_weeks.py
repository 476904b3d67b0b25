"""The recovery policy through seeded weeks on a virtual clock."""

from math import inf

import pytest

from bench.week.events import GPUS, WEEK_S, Event, draw_week
from bench.week.jobs import ReplannedJob, RestartedJob
from heturun.launch.supervisor import recovery
from heturun.launch.supervisor.elastic_policy import FaultPolicy
from pipeline.coordination.state.work_queue import WorkQueue
from pipeline.core.resume_rule import Save
from tests.conftest import thorough

RULES = FaultPolicy(max_restarts=20)
both_jobs = pytest.mark.parametrize("job", [RestartedJob, ReplannedJob])


@both_jobs
@pytest.mark.parametrize(("rates", "weeks"), [(1, 100), (10, 40)])
def test_no_stall_ends_a_job_no_healthy_gpu_stays_idle_and_no_batch_is_lost(job, rates, weeks):
    outcomes = [job(events, RULES).run() for events in {draw_week(seed, rates) for seed in range(weeks)}]
    assert [outcome for outcome in outcomes if outcome.violations or outcome.ended is not None] == []
    assert any(outcome.reassigned for outcome in outcomes)


@thorough
@both_jobs
def test_at_300_times_the_rates_a_job_ends_only_if_an_outage_outlasts_its_wait_for_hosts(job):
    for seed in range(6):
        outcome = job(draw_week(seed, 300), RULES).run()
        assert not outcome.violations
        if outcome.ended is not None:
            assert "--wait-for-hosts" in outcome.ended
            patient = job(draw_week(seed, 300), RULES._replace(wait_s=WEEK_S)).run()
            assert not patient.violations and patient.ended is None


@pytest.mark.parametrize(("outage_s", "ends"), [(3590.0, False), (4000.0, True)])
def test_a_job_without_a_whole_pipeline_waits_for_all_of_its_hour_on_one_restart(outage_s, ends):
    events = [Event(5000.0, "GPU away", gpu, 5000.0 + outage_s) for gpu in GPUS[::4]]
    outcome = RestartedJob(events, FaultPolicy(max_restarts=1)).run()
    assert not outcome.violations and (outcome.ended is not None) == ends


@both_jobs
def test_a_job_that_loses_everything_while_a_host_is_down_repeats_less_than_one_interval(job):
    events = [
        Event(1000.0, "all silent", GPUS[0], 1290.0),
        Event(5000.0, "host down", GPUS[8], 15000.0),
        Event(9000.0, "all killed", GPUS[0], 9000.0),
    ]
    outcome = job(events, RULES).run()
    assert not outcome.violations and outcome.kept > 0.98 * outcome.possible
    assert 0 < outcome.repeated < 8 * job.save_every_s


@both_jobs
@pytest.mark.parametrize("kind", ["data away", "memory full", "disk late", "checkpoints away"])
@pytest.mark.parametrize("seconds", [100.0, 3590.0])
def test_an_obstacle_on_both_hosts_that_passes_in_time_costs_at_most_one_restart(job, kind, seconds):
    events = [Event(5000.0, "all killed", GPUS[0], 5000.0)]
    events += [Event(5000.0, kind, gpu, 5000.0 + seconds) for gpu in GPUS[::8]]
    outcome = job(events, FaultPolicy(max_restarts=1)).run()
    assert not outcome.violations and outcome.ended is None and outcome.kept > 0.97 * outcome.possible


@both_jobs
def test_the_unit_brings_the_job_back_although_a_gpu_is_gone_and_the_other_host_is_late(job):
    events = [
        Event(4000.0, "GPU gone", GPUS[1], inf),
        Event(9000.0, "host down", GPUS[0], 9600.0),
        Event(9000.0, "host down", GPUS[8], 20000.0),
    ]
    outcome = job(events, RULES).run()
    assert not outcome.violations and outcome.ended is None and outcome.kept > 0.78 * outcome.possible


def test_a_damaged_checkpoint_costs_one_more_interval():
    outcome = RestartedJob([Event(9500.0, "checkpoint damaged", GPUS[0], 9500.0)], RULES).run()
    assert not outcome.violations and 16 * 1800 < outcome.repeated < 2 * 16 * 1800


def test_the_invariants_notice_a_restart_that_does_not_look_for_its_checkpoint(monkeypatch):
    monkeypatch.setattr(Save, "is_among", lambda *_: True)
    outcome = RestartedJob([Event(5000.0, "checkpoints away", GPUS[0], 6000.0)], RULES).run()
    assert outcome.violations == ["a restart resumed from before the last intact checkpoint"]


@both_jobs
def test_the_invariants_notice_a_policy_that_does_not_wait(job, monkeypatch):
    monkeypatch.setattr(recovery.Recovery, "_waits_for", lambda *_: False)
    outcome = job([Event(5000.0, "data away", GPUS[0], 6000.0)], RULES).run()
    assert "s ended the job" in outcome.violations[0]


def test_a_host_that_makes_the_job_slower_is_tried_once():
    events = [Event(5000.0, "slow host joins", GPUS[0], inf), Event(9000.0, "all killed", GPUS[0], 9000.0)]
    outcome = ReplannedJob(events, RULES).run()
    assert outcome.attempts == 4 and outcome.kept > 0.98 * outcome.possible


@both_jobs
@pytest.mark.parametrize("method", ["_return", "reopen"])
def test_the_invariants_notice_a_policy_that_gives_up_and_a_queue_that_drops_batches(job, method, monkeypatch):
    for name in ("LEFT_OUT", "DEVICES"):
        monkeypatch.setattr(recovery, name, recovery.Backoff(WEEK_S, WEEK_S))
    monkeypatch.setattr(WorkQueue, method, lambda *_: None)
    violations = " ".join(job([Event(5000.0, "GPU away", GPUS[3], 9000.0)], RULES).run().violations)
    assert "were idle" in violations and "not trained exactly once" in violations
