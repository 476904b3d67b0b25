"""The sections of a worker: their vectors and state in any partition, and whole simulated jobs with faults."""

import json
from concurrent.futures import Future
from contextlib import nullcontext

import pytest
import torch

from pipeline.core.sections import Sections
from pipeline.replicas.consensus_distance import ConsensusProbe
from pipeline.replicas.flat_params import StageVector
from pipeline.replicas.momentum import ResetMomentum
from pipeline.stage.sections import split_stage
from pipeline.train.saving.stateful import StageReplicaState
from tests.conftest import thorough
from tests.fuzz.jobs import Case, first_violation, random_case
from tests.fuzz.run import CheckedRun
from tests.fuzz.spec import Fault
from tests.helpers.references.plain_loop import RECIPE, plain_loop, samples, task_of
from tests.helpers.scripts.tiny_task import tiny_settings
from tests.helpers.threaded_jobs import train_in_threads
from tests.unit.train.test_stateful import copies, finish, stage_of, start, states_of

PARTITIONS = ((4,), (1, 2, 1))
SECTIONS = Sections.of(PARTITIONS)


def worker(pipeline, position, seed=0):
    """Return a stage, its sections and its `ReplicaState`."""
    stage = stage_of(PARTITIONS[pipeline], position, seed=seed)
    sections = split_stage(stage, SECTIONS.held_by(pipeline, position))
    return stage, sections, StageReplicaState(stage, states_of(stage), None, nullcontext(), bool, sections)


def trained():
    stage, sections, state = worker(0, 0)
    start(stage, 0)
    finish(stage, 0)
    return stage, sections, state


def test_each_section_is_copied_alone_with_its_optimiser_state_and_has_one_layout():
    whole, sections, source = trained()
    offered = {}
    for number, section in enumerate(sections):
        stage, (own,), joiner = worker(1, number, seed=1)
        tensors, values = source.of_section(number).state_dict()
        assert tensors.keys() == joiner.load_state_dict(tensors, values).keys() and not tensors.keys() & offered
        vectors = (StageVector(*each, state=True, buffers=True).read() for each in ((whole, section), (stage, own)))
        assert torch.equal(*vectors)
        offered |= joiner.of_section(number).state_dict()[0]
    stage, _, joiner = worker(0, 0, seed=1)
    joiner.load_state_dict(offered, values)
    torch.testing.assert_close(copies(states_of(stage)), copies(states_of(whole)), atol=0, rtol=0)


def test_a_section_changes_only_its_own_weights_statistics_and_momenta():
    stage, sections, state = trained()
    before = copies(states_of(stage))
    middle = state.of_section(1)
    middle.write(middle.read() + 1)
    ResetMomentum(stage, sections[1]).mixed(0.1)
    changed = {name for name, tensor in copies(states_of(stage)).items() if not torch.equal(tensor, before[name])}
    own = {name for name in middle.state_dict()[0] if "num_batches" not in name}
    assert changed == own and any("running_mean" in name for name in own) and len(own) < len(before) - 10


def test_threads_all_reduce_by_section_with_ignored_labels_and_unused_parameters(tmp_path):
    data = samples()
    weights = {}
    settings = tiny_settings(tmp_path, **RECIPE, batch_size=8, partition="2/1,1")
    train_in_threads(settings, task_of(*data, weights), depths=(1, 2))
    torch.testing.assert_close(weights, dict(plain_loop(*data)[0].state_dict()), atol=1e-5, rtol=0)


def test_the_consensus_distance_compares_the_replicas_of_each_section():
    weights = torch.randn(2, 2, 5, generator=torch.Generator().manual_seed(0))  # pipeline, section, element
    rows = {}
    found = []

    def gather(key, value, scope, fold):
        rows[len(rows)], done = json.loads(json.dumps(value)), Future()
        done.set_result(rows if len(rows) == 3 else None)
        return done

    for pipeline, held in ((0, (0, 1)), (1, (0,)), (1, (1,))):
        reads = {section: weights[pipeline, section].clone for section in held}
        ConsensusProbe(
            gather, reads, every=1, pipeline=pipeline, stages=2, report=lambda _, d: found.append(d)
        ).updated(1)
    assert found == [pytest.approx(float(weights[0].dist(weights[1])) / 2)]


def unequal(**values):
    return Case.of(partitions=((6,), (3, 3), (2, 2, 2)), pipelines=3, stages=3, **values)


@pytest.mark.parametrize("transport", ["tcp", "nccl"])
def test_holding_replicas_back_at_one_section_blocks_no_other(transport):
    case = unequal(rules={"connect_within": 1}, replica_transport=transport, hetero="slow:pipeline=2,factor=5")
    assert first_violation(case) == ""


def test_a_worker_that_hangs_is_found_through_the_section_that_waits_for_it():
    stuck = Fault(0.01, "stuck", 2, 1, float("inf"))
    run = CheckedRun(unequal(sync="local-sgd", faults=(stuck,), timeout_s=6.0, samples=90).job).run(300)
    assert [run.workers[pipeline, 0].ended for pipeline in (0, 1)] == ["finished"] * 2
    assert run.workers[0, 0].elastic_group.lost == [2]


@thorough(except_cases=["range(0, 8)"])
@pytest.mark.parametrize("seeds", [range(8), range(8, 60)], ids=str)
def test_random_unequal_jobs_keep_all_invariants(seeds):
    for case in (random_case(seed, unequal=True) for seed in seeds):
        assert len(set(case.job.partitions)) > 1 and Case.read(case.text()).job.partitions == case.job.partitions
        assert not first_violation(case), f"python -m tests.fuzz.jobs --job '{case.text()}'"
