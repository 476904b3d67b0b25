"""The buffers that NCCL needs count alike in a run's memory estimate, in `heturun simulate` and in `heturun plan`."""

from dataclasses import replace

import pytest

from pipeline.analysis.plan import simulate_proposal
from pipeline.models.profile_file import TiedSize
from pipeline.placement import cpu, gpu
from pipeline.planning.cost_tables import CostTables
from pipeline.planning.problem import Proposal
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.settings import Settings
from pipeline.simulation.perf.network import LinkSpeed
from pipeline.stage.memory_estimate import estimate_memory
from pipeline.train.profiling.sync_memory import sync_footprint
from tests.unit.planning.test_plan_search import FAIR, problem


def tied_problem(stages):
    return replace(problem([1e-3] * stages, [1.0] * stages, [FAIR]), tied=(TiedSize("b0", f"b{stages - 1}", 40),))


def estimates_of_a_run(stages, **options):
    problem = tied_problem(stages)
    spec = PipelineSpec(stages=stages, ties=((0, stages - 1),), **options)
    costs = problem.kinds[0].costs[1]
    counts = (1,) * stages
    return tuple(
        estimate_memory(costs, counts, SCHEDULES["pipedream"], spec, worker, tied=problem.tied).total
        for worker in range(stages)
    )


@pytest.mark.parametrize(
    ("devices", "backend", "ordered"),
    [
        ([gpu(index) for index in range(4)], "auto", True),
        ([gpu(index) for index in range(4)], "gloo", False),
        ([gpu(0), gpu(1), gpu(2), cpu(0)], "auto", False),
    ],
)
def test_a_simulation_counts_early_receives_where_a_run_does(devices, backend, ordered):
    problem = replace(tied_problem(4), devices=tuple((device, 0) for device in devices))
    proposal = Proposal(FAIR, ((0,), (1,), (2,), (3,)), (1, 1, 1, 1), 0.0)
    settings = Settings(backend=backend, typed=("predict_weights",))  # as under --no-predict-weights
    found = simulate_proposal(settings, problem, lambda *_: LinkSpeed(0.0, 1e9), proposal, updates=4)
    assert found.memory_bytes == estimates_of_a_run(4, ordered=ordered) != estimates_of_a_run(4, ordered=not ordered)


@pytest.mark.parametrize("norm", [False, True])
@pytest.mark.parametrize("stages", [2, 4, 8])
def test_the_search_leaves_room_for_early_receives(stages, norm):
    plain, ordered = (
        CostTables(replace(tied_problem(stages), ordered=each), FAIR).needs(stages, replicas=1)
        for each in (False, True)
    )
    before, after = (estimates_of_a_run(stages, norm=norm, ordered=each) for each in (False, True))
    for stage in range(stages):
        assert (ordered - plain)[stage, stage, stage + 1] >= after[stage] - before[stage]


@pytest.mark.parametrize(("sync", "scratch"), [("preduce", 0), ("d_psgd", 1), ("adpsgd", 0)])
def test_the_scratch_buffer_counts_where_nccl_carries_the_rounds(sync, scratch):
    tcp, nccl = (sync_footprint(Settings(sync=sync, replica_transport=each), 4, moments=1) for each in ("tcp", "nccl"))
    assert nccl == tcp._replace(exchange=tcp.exchange + scratch)
