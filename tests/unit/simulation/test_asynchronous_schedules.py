"""2BW and the lagged norm rule in `heturun simulate`, `plan` and `trace`, and in simulated jobs with faults."""

import pytest

from pipeline.analysis.wait_analysis import analyse_spans, causes_of_waiting
from pipeline.analysis.what_if import replay
from pipeline.errors import UserError
from pipeline.models.profile_file import BlockCost
from pipeline.placement import grid
from pipeline.planning.problem import Strategy
from pipeline.planning.search import search
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.stage.memory_estimate import estimate_memory
from tests.conftest import thorough
from tests.fuzz.jobs import first_violation, random_case
from tests.unit.analysis.test_timelines import job
from tests.unit.planning.test_plan_search import problem
from tests.unit.simulation.test_prediction import EMULATED, predicted


def speed(words, pipelines=1):
    return predicted(f"{EMULATED} 20 {words}", grid(4, pipelines)).samples_per_s


@pytest.mark.parametrize(("option", "pipelines"), [("--amp fp16", 1), ("--clip-grad-norm 1", 2)])
def test_pipedream_waits_for_the_norm_under_the_exact_rule_only(option, pipelines):
    free = speed("", pipelines)
    assert speed(option, pipelines) == pytest.approx(free, rel=0.01)
    assert speed(f"{option} --norm-rule exact", pipelines) < free / 2


def test_2bw_fills_the_pipeline_once_where_1f1b_fills_it_for_every_batch():
    assert speed("--pipeline 2bw") / speed("--pipeline 1f1b") == pytest.approx(20 * 7 / (20 * 4 + 3), rel=0.02)
    with pytest.raises(UserError, match="2bw with 3 micro-batches on 4 stages"):
        speed("--pipeline 2bw --microbatches 3")


def test_the_memory_of_2bw_is_that_of_1f1b_and_a_second_weight_version():
    costs = [BlockCost(str(index), 1.0, 2.0, 10, 1000, 50, 0) for index in range(4)]
    spec = PipelineSpec(stages=4, microbatches=8)
    for worker in range(4):
        two, one = (estimate_memory(costs, (1,) * 4, SCHEDULES[name], spec, worker) for name in ("2bw", "1f1b"))
        assert (two.versions, two.total) == (1000, one.total + 1000)


def test_plans_for_2bw_have_no_bubble_and_no_more_stages_than_microbatches():
    proposals = search(problem([1.0] * 4, [1.0] * 4, [Strategy("2bw", 2, "allreduce", True)]))
    assert {each.num_stages: each.batches_per_s for each in proposals} == pytest.approx({1: 1.0, 2: 1.0})


def test_a_trace_with_lagged_norms_replays_to_its_own_length_and_blames_the_slow_stage():
    spec = PipelineSpec(stages=3, microbatches=3, norm=True, lagged_norm=True)
    spans = job("2bw", spec, 24, {(0, 1): 2.0})
    history = analyse_spans(spans)
    assert max(span.end for span in replay(history)) == pytest.approx(max(span.end for span in spans), rel=0.01)
    assert next(iter(causes_of_waiting(history))) == ((0, 1), "computes")


@thorough(except_cases=["seeds0"])
@pytest.mark.parametrize("seeds", [range(8), range(8, 100)])
def test_random_jobs_with_faults_keep_all_invariants(seeds):
    for seed in seeds:
        case = random_case(seed)
        delayed = seed % 2 and not case.sync.startswith("hetpipe")
        stages = max(2, case.job.stages)
        schedule = {"schedule": "2bw" if delayed else "pipedream", "microbatches": stages if delayed else 1}
        case = case.but(stages=stages, norm=True, lagged_norm=True, **schedule)
        violation = first_violation(case)
        assert not violation, f"{violation}\npython -m tests.fuzz.jobs --job '{case.text()}'"
