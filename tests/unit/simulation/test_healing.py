"""Simulated jobs whose replicas heal after a fault, or save when the job is ended from outside."""

import pytest
import torch

from pipeline.errors import GroupBroken
from pipeline.replicas.elastic import ElasticReplicas
from pipeline.replicas.elastic_group import ElasticGroup
from pipeline.replicas.healing import Healer, Standings
from pipeline.replicas.state_transfer import pull_state
from pipeline.replicas.sync_driver import CommContext
from pipeline.simulation.events.worker import VirtualState
from pipeline.sync.comm_ops import Exchange
from tests.conftest import thorough
from tests.fuzz.jobs import Case, first_violation, random_case, with_ending
from tests.fuzz.run import CheckedRun
from tests.fuzz.spec import Fault

RESTART = Case.of(sync="ef-sgd", pipelines=3, samples=300, faults=(Fault(0.01, "killed", 0, 0, 0.015),))
ENDINGS = [Fault(0.2, "power cut", 0, 0, 15.0), Fault(0.2, "terminated", 0, 0, 6.0)]


def test_a_replica_that_heals_keeps_its_residual_and_one_that_joins_has_none(monkeypatch):
    load = VirtualState.load_state_dict
    loaded_residuals = []

    def checked_load(state, tensors, values):
        own, _ = state.state_dict()
        residual = tensors.get("sync.0.error_memory")
        loaded_residuals.append(residual)
        assert residual is None or residual.equal(own["sync.0.error_memory"])
        return load(state, tensors, values)

    monkeypatch.setattr(VirtualState, "load_state_dict", checked_load)
    break_one_exchange(monkeypatch)
    CheckedRun(RESTART.job).run()
    assert any(residual is not None for residual in loaded_residuals)


class StateWithStatistic(VirtualState):
    """Has a running mean that differs on every replica."""

    def statistics(self):
        return {"running_mean"}

    def state_dict(self):
        tensors, values = super().state_dict()
        return tensors | {"running_mean": torch.tensor(id(self._numbers))}, values

    def of_section(self, number):
        return self


def test_running_statistics_are_neither_compared_nor_copied_by_healing(monkeypatch):
    kept_its_own = []

    class Checked(StateWithStatistic):
        def load_state_dict(self, tensors, values):
            if self._numbers.updates:  # all start from the first replica's state
                kept_its_own.append(int(tensors["running_mean"]) == id(self._numbers))
            return super().load_state_dict(tensors, values)

    monkeypatch.setattr("pipeline.simulation.events.worker.VirtualState", Checked)
    break_one_exchange(monkeypatch)
    CheckedRun(RESTART.but(faults=()).job).run()
    assert kept_its_own == [True], "only the replica whose exchange broke copies another"


def break_one_exchange(monkeypatch):
    answer = CommContext.answer

    def unreliable(context, request, arriving=None):
        reply = answer(context, request, arriving)
        if isinstance(request, Exchange) and request.number == 2 and context.pipeline == 2:
            raise GroupBroken(1)
        return reply

    monkeypatch.setattr(CommContext, "answer", unreliable)


def test_replicas_heal_after_an_exchange_that_breaks_without_a_loss(monkeypatch):
    break_one_exchange(monkeypatch)
    run = CheckedRun(RESTART.but(faults=()).job).run()
    assert len({worker.common_state(0) for worker in run.workers.values()}) == 1
    assert run.done == dict.fromkeys(range(75), 1)


def test_no_stage_heals_from_a_source_that_is_lost_between_the_copies_of_two_stages(monkeypatch):
    lost_sources = []
    copies = {}
    heal = Healer.heal

    def pull_until_lost(group, source, *more):
        if group.stage == 1 and not lost_sources:
            lost_sources.append(source)
            return f"pipeline {source} went away"
        return pull_state(group, source, *more)

    def counted_heal(healer, *arguments, **keywords):
        step = heal(healer, *arguments, **keywords)
        copies[healer._group.pipeline, healer._group.stage] = healer.copies
        return step

    monkeypatch.setattr("pipeline.replicas.healing.pull_state", pull_until_lost)
    monkeypatch.setattr(Healer, "heal", counted_heal)
    break_one_exchange(monkeypatch)
    run = CheckedRun(RESTART.but(stages=2, samples=60, faults=()).job).run()
    assert lost_sources and (copies[2, 0], copies[2, 1]) == (1, 1), "stage 0 must discard its half of the first copy"
    for stage in (0, 1):
        assert len({run.workers[pipeline, stage].common_state(stage) for pipeline in range(3)}) == 1


def test_the_fuzzer_notices_replicas_that_do_not_heal(monkeypatch):
    assert not first_violation(RESTART)
    monkeypatch.setattr(Healer, "heal", lambda *args, step, **more: step)
    assert "apart" in first_violation(RESTART)


@thorough
def test_the_fuzzer_notices_a_rate_that_follows_a_replicas_own_batch(monkeypatch):
    case = RESTART.but(pipelines=8, samples=1200, faults=(Fault(0.01, "killed", 0, 0, 0.02),))
    assert not first_violation(case)
    monkeypatch.setattr(ElasticReplicas, "_pace", lambda self: None)
    assert "apart" in first_violation(case)


def test_a_restart_during_start_up_counts_as_a_fault_so_that_uneven_epochs_end_with_equal_replicas():
    faults = (Fault(0.0, "cut", 1, 0, 0.6), Fault(0.139, "killed", 2, 0, 0.1))
    run = CheckedRun(Case.of(sync="powersgd", stages=2, pipelines=3, samples=40, delay_s=0.03, faults=faults).job).run()
    assert len({run.workers[pipeline, 0].common_state(0) for pipeline in range(3)}) == 1


def test_team_mates_stay_equal_if_a_team_spans_two_hosts():
    run = CheckedRun(RESTART.but(sync="powersgd", pipelines=6, team=2, host_pattern="aaabbb", samples=90).job).run()
    assert {len(states) for states in run.after_rounds.values()} == {1}


def test_a_pause_keeps_fixed_shares():
    case = RESTART.but(rules={"fixed": True})
    run = CheckedRun(case.job).run()
    assert {index % 3 for index in range(75) if index not in run.done} == {0}
    assert run.done[72] == 1 and len(run.after_segments[0, 0]) == 1


def test_the_reference_has_the_most_updates_and_has_not_just_joined():
    columns = ([1, 2, 3, 3], [9, 7, 8, 8], [True, False, False, False], "abab")
    standings = Standings(*(dict(enumerate(column)) for column in columns))
    assert standings.reference == 2 and standings.sources() == {0: 2, 1: 3}


@thorough(except_cases=["powersgd-*"])
@pytest.mark.parametrize("ending", ENDINGS, ids=lambda fault: fault.kind)
@pytest.mark.parametrize("sync", ["powersgd", "preduce, overlapped", "local-sgd", "hetpipe"])
def test_a_survivor_saves_all_but_its_last_few_steps(sync, ending):
    case = Case.of(sync=sync, stages=2, samples=2000, delay_s=0.004, interruptible=True, faults=(ending,))
    run = CheckedRun(case.job).run()
    steps = len(run.done) // 2
    assert max(0, steps - 10) < run.workers[1, 0].emergency_offer.batches <= steps


def test_the_fuzzer_notices_a_round_that_outlasts_the_grace_period(monkeypatch):
    case = Case.of(samples=2000, interruptible=True, faults=(ENDINGS[1]._replace(at=0.02),))
    assert not first_violation(case)
    monkeypatch.setattr(ElasticGroup, "break_rounds", lambda self: None)
    assert "nobody has saved" in first_violation(case)


@thorough
def test_random_jobs_that_are_ended_from_outside_keep_all_invariants():
    for seed in range(40):
        case = with_ending(random_case(seed, unequal=seed % 4 == 0))
        assert not first_violation(case), case.text()
