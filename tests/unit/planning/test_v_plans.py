"""The planner and the simulator in the V placement, and the planner's preference for synchronous training."""

from dataclasses import replace
from itertools import combinations, pairwise

import pytest

from heturun.__main__ import main
from pipeline.analysis.plan import rank_proposals
from pipeline.models.profile_file import TiedSize, read_profile_file, save_profile
from pipeline.placement import grid
from pipeline.planning.formatting import SimulatedPlan, reason, unmeasured_alternative
from pipeline.planning.problem import PipelinePlan, Proposal, Strategy
from pipeline.planning.sample_efficiency import EXACT, Efficiency
from pipeline.planning.step_time import StepTimes
from tests.unit.planning.test_plan_search import FAIR, FLUSHED, FREE, folder, problem  # noqa: F401
from tests.unit.simulation.test_prediction import EMULATED, predicted

ZB_V = Strategy("zb-v", 4, "allreduce", True, stages_per_worker=2)
TWO = ((0,), (1,))


def test_the_time_of_a_batch_includes_the_bubble_and_a_tied_weight_that_travels() -> None:
    asked = problem([1.0] * 4, [1.0, 1.0], [FLUSHED])
    assert StepTimes(asked, FLUSHED, TWO).seconds((2, 2)) == pytest.approx((4 + 1) * 2 / 4)
    tied = replace(asked, tied=(TiedSize("b0", "b3", 10**9, "weight"),), stage_bytes_per_s=1e9)
    assert StepTimes(tied, FLUSHED, TWO).seconds((2, 2)) == pytest.approx(2.5 + 2, abs=1e-3)
    assert StepTimes(tied, ZB_V, TWO).seconds((1, 1, 1, 1)) == pytest.approx(2 + 1 / 12, abs=1e-3)


@pytest.mark.parametrize("speeds", [(1.0, 1.0), (1.0, 3.0)])
def test_a_v_partition_is_as_fast_as_the_best_of_all_and_stays_within_memory(speeds) -> None:
    """A cheap embedding, eight layers, and a head that costs as much as six."""
    times = StepTimes(problem([0.1, *[1.0] * 8, 6.0], speeds, [ZB_V]), ZB_V, TWO)
    every = [[b - a for a, b in pairwise((0, *cuts, 10))] for cuts in combinations(range(1, 10), 3)]
    found = times.improved((4, 3, 2, 1))
    assert times.seconds(found) <= 1.02 * min(map(times.seconds, every)) < times.seconds((4, 3, 2, 1))
    bound = times.improved((4, 3, 2, 1), lambda counts: counts[1] + counts[2] <= 5)
    assert bound[1] + bound[2] <= 5 < found[1] + found[2]


def test_simulate_predicts_the_bubble_of_zb_v() -> None:
    found = predicted(f"{EMULATED} 3 --microbatches 8 --pipeline zb-v", grid(4, 1))
    assert 3 / 147 <= found.makespan_bubble < 3 / 147 + 0.01  # only the first batch has one; messages take some time


def ranked(speeds, efficiencies, **options):
    """Rank a flushed, a stale and an asynchronous plan; return them, and the index of the first."""
    proposals = [Proposal(strategy, TWO, (1, 1), 1.0) for strategy in (FLUSHED, FAIR, FREE)]

    def simulate(proposal: Proposal) -> SimulatedPlan:
        index = proposals.index(proposal)
        figures = {"samples_per_s": speeds[index], "efficiency": efficiencies[index]}
        return SimulatedPlan(proposal=proposal, global_batch=8, busy=1.0, memory_bytes=(), memory="", **figures)

    plans = rank_proposals(simulate, proposals[::-1], clock=lambda: 0.0, on_progress=lambda done, of: None, **options)
    return plans, proposals.index(plans[0].proposal)


@pytest.mark.parametrize(("speeds", "winner"), [((100, 142, 225), 0), ((100, 145, 225), 1), ((100, 145, 235), 2)])
def test_plans_are_ranked_by_progress_and_an_inexact_one_needs_fifteen_percent_more(speeds, winner) -> None:
    plans, first = ranked(speeds, [EXACT, Efficiency(0.8), Efficiency(0.5)])
    assert first == winner
    assert ("too little to justify" in reason(problem([1.0], [1.0, 1.0], [FAIR]), plans)) == (winner == 0)


@pytest.mark.parametrize(("cut", "cost"), [((1, 2), "unequal pipelines"), ((2, 1), "micro-batches of several sizes")])
def test_a_faster_plan_is_blamed_only_for_what_the_first_does_without(cut, cost):
    def plan(second_cut, speed, batch_sizes=()):
        pipelines = (PipelinePlan((0, 1), (1, 2)), PipelinePlan((2, 3), second_cut))
        proposal = replace(Proposal.of(FLUSHED, pipelines, 1.0), batch_sizes=batch_sizes)
        figures = {"samples_per_s": speed, "efficiency": EXACT}
        return SimulatedPlan(proposal=proposal, global_batch=8, busy=1.0, memory_bytes=(), memory="", **figures)

    plans = [plan(cut, 100), plan((2, 1), 101, batch_sizes=(5, 3))]
    assert reason(problem([1.0] * 3, [1.0] * 4, [FLUSHED]), plans).endswith(f"too little to justify {cost}")


def test_an_unmeasured_plan_is_first_only_if_the_user_has_chosen_what_makes_it_inexact() -> None:
    efficiencies = [EXACT, Efficiency(0.8), Efficiency(1.0, is_measured=False)]
    plans, first = ranked((100, 100, 900), efficiencies)
    assert first == 0
    assert unmeasured_alternative(plans).startswith("plan 3 has 9.0 times the samples/s of plan 1")
    assert ranked((100, 100, 900), efficiencies, chosen={"--sync"})[1] == 0
    assert unmeasured_alternative(plans).endswith("pass --pipeline pipedream --sync preduce")
    assert ranked((100, 100, 900), efficiencies, chosen={"--pipeline", "--sync"})[1] == 2


def test_plan_tries_zero_bubble_and_v_schedules_by_default(folder, capsys) -> None:  # noqa: F811
    """The weights, with gradients and momentum, need both devices."""
    profile = read_profile_file(folder / "p.json")
    costs = tuple(replace(each, parameter_bytes=10**9 // len(profile.costs)) for each in profile.costs)
    save_profile(folder / "p.json", replace(profile, costs=costs))
    gpus = ", ".join(["{name: a, memory_gb: 2.2, speed: 1}"] * 2)
    (folder / "c.yml").write_text(f"nodes: [{{host: w0, workers: 2, chief: true, gpus: [{gpus}]}}]")
    assert main(["plan", "-c", "c.yml", "--", "train_resnet.py", "--batch-size", "32", "--profile", "p.json"]) == 0
    output = capsys.readouterr().out
    assert all(f", {name} of 4" in output for name in ("1f1b", "zb-h1", "1f1b-v", "zb-v")), output
