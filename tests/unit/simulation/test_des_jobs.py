"""Discrete-event simulation of whole jobs: invariants under random faults, and the cost of stragglers."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
from torch import Tensor

from pipeline.coordination.groups.wait_policies import BURST
from pipeline.coordination.rpc.messages import JoinGroup
from pipeline.hetero.parse import parse_profile
from pipeline.replicas.mixers import DirectMixer, Mixer
from pipeline.replicas.p2p import allreduce
from pipeline.simulation.events.fake_weights import FakeWeights
from pipeline.sync.compression.two_bit import TwoBit
from pipeline.sync.model_averaging.partial_reduce import PartialReduce
from pipeline.sync.parameter_server.client import ParameterServerClient
from pipeline.sync.parameter_server.hetpipe import HetPipe
from pipeline.sync.timing import Timing
from tests.conftest import thorough
from tests.fuzz.jobs import ALL_SYNCS, LONGEST_S, Case, first_violation, main, random_case, shrink
from tests.fuzz.run import CheckedRun
from tests.fuzz.spec import COORDINATOR, CheckedJob, Fault


@thorough
@pytest.mark.parametrize("part", range(6))
def test_random_jobs_keep_all_invariants(part: int) -> None:
    """Checks fifty jobs per part; `make search` checks ten thousand."""
    for seed in range(part * 50, part * 50 + 50):
        violation = first_violation(random_case(seed))
        assert not violation, f"{violation}\npython -m tests.fuzz.jobs --job '{random_case(seed).text()}'"


REGRESSIONS = {
    "a pipeline rejoined when only some stages had held a round of its host, and both pipelines waited": (
        '{"seed": 9730, "sync": "local-sgd by hosts", "stages": 4, "partitions": [[1, 2, 2, 1], [1, 5]], '
        '"samples": 90, "hetero": "random:probability=0.1,seconds=0.02", "replica_transport": "nccl", '
        '"faults": [[0.018, "diverged", 1, 3, Infinity]]}'
    ),
    "replicas that were frozen while they connected gave up NCCL for good": (
        '{"seed": 1390, "pipelines": 4, "samples": 22, "replica_transport": "nccl", "timeout_s": 12.0, '
        '"faults": [[0.0228, "frozen", 0, 0, 8.4001], [0.024, "frozen", 1, 0, 8.4014], '
        '[0.0184, "frozen", 2, 0, 8.4023], [0.0223, "frozen", 3, 0, 8.4083]]}'
    ),
    "a simulated slow device multiplied a freeze within a pass": (
        '{"seed": 3285, "sync": "dcd-psgd", "stages": 2, "team": 2, "samples": 20, "timeout_s": 12.0, '
        '"hetero": "slow:pipeline=0,factor=5", "faults": [[0.0415, "frozen", 0, 0, 8.4]]}'
    ),
    "a simulated worker counted its own freeze as the coordinator's silence": (
        '{"seed": 846, "pipelines": 1, "samples": 20, "timeout_s": 12.0, '
        '"faults": [[0.0068, "killed", -1, 0, 1.2], [0.916, "frozen", 0, 0, 9.16]]}'
    ),
    "a hung worker had asked for another section's group, and a healthy pipeline was dropped in its place": (
        '{"seed": 565, "stages": 4, "partitions": [[1, 3, 1, 1], [3, 3]], "microbatches": 4, "samples": 20, '
        '"rules": {"connect_within": 3, "max_group": 2}, "timeout_s": 6.0, '
        '"faults": [[0.013859999999999999, "killed", -1, 0, 0.1], [0.0395, "stuck", 1, 1, Infinity]]}'
    ),
    "a segment was ended among the surplus batches of an epoch's last update, and that update was repeated": (
        '{"seed": 52000446, "microbatches": 4, "samples": 20, "interruptible": true, '
        '"faults": [[0.00886, "checkpoint", 0, 0, 0.0]]}'
    ),
    "the only healthy pipeline was lost before the diverged one had copied it, and a compressor ended the job": (
        '{"seed": 52000156, "sync": "deep-squeeze", "stages": 2, "microbatches": 4, "samples": 90, "epochs": 2, '
        '"hetero": "slow:pipeline=0,factor=5", '
        '"faults": [[0.124, "frozen", 0, 1, 0.6], [0.0355, "diverged", 1, 0, 0.5]]}'
    ),
    "who came late waited for a meeting that the only one who was to have it did not live to see": (
        '{"seed": 700, "sync": "choco", "stages": 3, "pipelines": 3, "samples": 45, "delay_s": 0.005, '
        '"faults": [[0.0645, "killed", 1, 0, 0.0], [0.135, "frozen", 2, 0, 1.2], [0.014, "frozen", 1, 2, 1.2], '
        '[0.1385, "killed", 0, 1, 0.01]]}'
    ),
    "replicas that had done a batch more than others took part in an average, while those waited for one's weights": (
        '{"seed": 276, "sync": "local-sgd by hosts", "pipelines": 4, "epochs": 2}'
    ),
    "a pipeline that had been lost was told late of a group, and waited for members that had left it": (
        '{"seed": 161, "sync": "local-sgd", "pipelines": 3, "samples": 65, '
        '"faults": [[0.157, "cut", 1, 0, 0.6], [0.014, "frozen", 2, 0, 1.0], [0.1165, "frozen", 0, 0, 0.6]]}'
    ),
    "a pipeline had met nobody but itself at one stage and was lost before the next; who came later was left out": (
        '{"seed": 504, "sync": "diloco", "stages": 2, "schedule": "gpipe", "microbatches": 2, "epochs": 2, '
        '"checkpoint_every": 3, "faults": [[0.163, "killed", 1, 1, 0.001], [0.068, "killed", 1, 1, 0.001], '
        '[0.074, "cut", 1, 0, 1.0]]}'
    ),
    "a welcome that had waited for a cut line named as live who had been lost meanwhile": (
        '{"seed": 2537, "stages": 3, "pipelines": 3, "samples": 16, "delay_s": 0.03, "faults": [[0.069, "cut", 2, 2, '
        '1.0], [0.0045, "cut", 1, 2, 1.2], [0.1195, "killed", 1, 0, 0.0], [0.1205, "cut", 0, 0, 1.0], [0.1625, '
        '"cut", 1, 2, 0.1]]}'
    ),
    "a pipeline that came back counted its steps from an old copy, and averaged where others met their host": (
        '{"seed": 3996, "sync": "local-sgd by hosts", "stages": 2, "samples": 90, "delay_s": 0.0005, "faults": '
        '[[0.014, "killed", 1, 0, 0.001]]}'
    ),
    "stages of a pipeline that came back had copied different steps, and were due for an average at different times": (
        '{"seed": 12700, "sync": "local-sgd by hosts", "stages": 2, "pipelines": 3, "schedule": "gpipe", '
        '"microbatches": 4, "samples": 90, "hetero": "random:probability=0.1,seconds=0.02", "faults": [[0.0225, '
        '"frozen", 0, 0, 1.0], [0.0225, "cut", 1, 0, 1.2], [0.182, "killed", 2, 0, 0.6]]}'
    ),
    "a pipeline was declared lost before it had heard its neighbours, and used what it knew of them when it was back": (
        '{"seed": 83, "sync": "beer", "stages": 2, "epochs": 2, "accumulate": 2, "hetero": "slow:factor=2,stage=0", '
        '"delay_s": 0.005, "faults": [[0.1705, "cut", 1, 0, 1.2], [0.0925, "cut", 0, 1, 0.001], [0.09, "cut", 1, 1, '
        "1.0]]}"
    ),
    "mates counted what they tell each other anew in every life, and one believed a word from the life before": (
        '{"seed": 3061, "sync": "choco", "stages": 3, "pipelines": 4, "team": 2, "schedule": "1f1b", "samples": 130, '
        '"accumulate": 2, "delay_s": 0.005, "faults": [[0.0495, "cut", 2, 0, 0.6]]}'
    ),
    "two pipelines were taken in and still copied when the only one with the newest weights stood still for a while": (
        '{"seed": 434, "sync": "preduce, overlapped", "pipelines": 3, "checkpoint_every": 1, "delay_s": 0.005, '
        '"faults": [[0.1435, "cut", 2, 0, 1.2], [0.098, "killed", 2, 0, 0.01], [0.179, "killed", 1, 0, 0.001], [0.156, '
        '"frozen", 0, 0, 1.0]]}'
    ),
    "a pipeline was taken in, and one of its stages still copied when the only one that had newer weights was killed": (
        '{"seed": 434, "stages": 2, "samples": 60, "checkpoint_every": 1, "delay_s": 0.005, "faults": [[0.1, "killed", '
        '1, 0, 0.012], [0.134, "killed", 0, 0, Infinity]]}'
    ),
    "stage 0 was fenced between its welcome and its second copy, while stage 1 already waited for a ticket": (
        '{"seed": 7001122, "stages": 2, "samples": 20, "epochs": 2, "faults": [[0.0855, "cut", 1, 0, 1.2], '
        '[0.043, "killed", 1, 1, 0.0], [0.0105, "cut", 0, 0, 0.1]]}'
    ),
    "two mates got the same group before and after a loss, and saw different generations in it": (
        '{"seed": 7000639, "sync": "sgp", "stages": 2, "pipelines": 4, "team": 2, "samples": 65, "hetero": '
        '"slow:pipeline=0,factor=5", "faults": [[0.0675, "cut", 2, 1, 0.1], [0.114, "killed", 0, 0, 1.2]]}'
    ),
    "a pipeline got no batch of a segment, and did not tell the servers that it had no work": (
        '{"seed": 8100486, "sync": "hetpipe", "servers": 3, "server_replicas": 2, "samples": 16, '
        '"checkpoint_every": 1, "delay_s": 0.005}'
    ),
    "the only pipeline that had batches was killed before it gave the servers their first weights": (
        '{"seed": 12, "sync": "hetpipe, D = 0", "samples": 8, "delay_s": 0.01, '
        '"faults": [[0.06, "killed", 1, 0, Infinity]]}'
    ),
    "stage 1 was fenced between its welcome and its second copy, while stage 0 already trained": (
        '{"seed": 1002809, "sync": "preduce, overlapped", "stages": 2, "samples": 20, "epochs": 2, "delay_s": 0.005, '
        '"faults": [[0.0759, "cut", 0, 1, 0.6], [0.5637, "killed", 1, 1, 0.001], [0.5924, "cut", 1, 1, 0.6]]}'
    ),
    "a loss at a final average left the stages with different counts of meetings, and a later joiner missed one": (
        '{"seed": 1003728, "sync": "dcd-psgd", "stages": 2, "samples": 65, "checkpoint_every": 1, "delay_s": 0.03, '
        '"faults": [[1.2625, "cut", 0, 1, 0.001], [1.3552, "killed", 0, 1, 0.1], [1.0784, "killed", 1, 1, 0.01]]}'
    ),
    "the job stopped while one stage was still at the end of a segment and the others were in the next": (
        '{"seed": 1003989, "sync": "dcd-psgd", "stages": 3, "pipelines": 4, "team": 2, "samples": 20, "epochs": 3, '
        '"delay_s": 0.0005, "faults": [[0.0321, "killed", 3, 2, Infinity], [0.0469, "cut", 1, 2, 6.0]]}'
    ),
    "the simulator killed the second copy of a slice while the first was restarted and still empty": (
        '{"seed": 1004487, "sync": "hetpipe", "servers": 3, "server_replicas": 2, "samples": 20, '
        '"faults": [[0.0036, "killed", 2147483650, 0, 0.01], [0.0313, "killed", 2147483649, 0, 0.01]]}'
    ),
}


@pytest.mark.parametrize("story", REGRESSIONS)
def test_regression_cases_keep_all_invariants(story: str) -> None:
    assert not first_violation(Case.read(REGRESSIONS[story]))


@pytest.mark.parametrize("seed", [7000639, 7001093, 7001122, 7001265, 31013092])
def test_seeds_that_once_broke_an_invariant_pass(seed: int) -> None:
    case = random_case(seed)
    faults = tuple(fault for fault in case.job.faults if fault.pipeline != COORDINATOR)
    as_found = {"ordered": False, "replica_transport": "tcp", "interruptible": False, "min_slice_bytes": 1 << 20}
    as_found["host_pattern"] = "a"
    assert not first_violation(case.but(**as_found, faults=faults))


@pytest.mark.parametrize("seed", [52002838, 52003125, 52003581, 52003853, 52003936])
def test_seeds_whose_segments_once_ended_inside_an_update_pass(seed: int) -> None:
    assert not first_violation(random_case(seed))


SLICED_ON_TWO_HOSTS = {"pipelines": 4, "host_pattern": "aaab", "min_slice_bytes": 8, "delay_s": 0.001, "samples": 64}


@pytest.mark.parametrize("sync", ["local-sgd", "preduce"])
def test_losing_a_hosts_sender_breaks_a_round_and_no_invariant(sync: str) -> None:
    def has_broken_round(case: Case) -> bool:
        assert not first_violation(case)
        workers = CheckedRun(case.job).run(LONGEST_S).workers.values()
        return any(worker.elastic_group.stats.now().broken for worker in workers)

    deaths = (Fault(milliseconds / 1000, "killed", 2, 0, float("inf")) for milliseconds in range(20, 60, 3))
    assert any(has_broken_round(Case.of(sync=sync, faults=(death,), **SLICED_ON_TWO_HOSTS)) for death in deaths)


def test_the_fuzzer_notices_hosts_that_are_not_weighted_by_their_members(monkeypatch: pytest.MonkeyPatch) -> None:
    mean_of = allreduce.mean_of
    monkeypatch.setattr(allreduce, "mean_of", lambda parts, result, divisor: mean_of(parts, result))
    assert "gave no mean" in first_violation(Case.of(sync="local-sgd", **SLICED_ON_TWO_HOSTS))


@pytest.mark.parametrize("sync, mixer", [("preduce", DirectMixer), ("hetpipe", DirectMixer), ("adpsgd", Mixer)])
def test_virtual_jobs_get_the_mixers_of_real_jobs(sync: str, mixer: type) -> None:
    run = CheckedRun(Case.of(sync=sync).job).run(LONGEST_S)
    assert {type(worker.mixer) for worker in run.workers.values()} == {mixer}


INTERRUPTED = Case.of(
    stages=2,
    pipelines=3,
    samples=480,
    checkpoint_every=0,
    interruptible=True,
    faults=(Fault(0.01, "signalled", 2, 1, 0.05), Fault(0.04, "checkpoint", 0, 0, 0.0)),
)


def test_a_signalled_pipeline_leaves_at_an_early_checkpoint_and_rejoins_after_another() -> None:
    run = CheckedRun(INTERRUPTED.job).run(LONGEST_S)
    assert len(run.written) == 3 and run.workers[0, 0].elastic_group.lost == [2]
    assert run.workers[2, 0].incarnation == 1 and run.workers[2, 0].numbers.updates > 0
    assert run.done == dict.fromkeys(range(120), 1) and not first_violation(INTERRUPTED)


def test_a_pipeline_that_has_missed_an_early_end_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pipeline.replicas.elastic.ElasticReplicas._catch_up_on_cuts", lambda self, segment: None)
    assert first_violation(INTERRUPTED)


OVER_NCCL = {"stages": 3, "pipelines": 3, "ordered": True, "replica_transport": "nccl", "delay_s": 0.005}


@pytest.mark.parametrize("sync", ALL_SYNCS)
def test_sends_that_block_cannot_deadlock_with_any_synchroniser(sync: str) -> None:
    assert not first_violation(Case.of(sync=sync, seed=1, samples=24, **OVER_NCCL))


def test_virtual_jobs_mix_through_the_nccl_carrier() -> None:
    assert CheckedRun(Case.of(sync="d-psgd", **OVER_NCCL).job).run(LONGEST_S).nccl.transfers > 0


def test_asking_for_a_group_with_a_transfer_in_flight_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.fuzz.ordered_transport.OrderedPipeEnd.settle", lambda self: None)
    assert "while a pipeline transfer is in flight" in first_violation(Case.of(**OVER_NCCL))


def test_a_transfer_during_a_round_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    shape = CheckedJob.shape
    monkeypatch.setattr(
        CheckedJob, "shape", lambda job, *args, **more: shape(job, *args, **{**more, "first_come": False})
    )
    assert "transfer during an averaging round" in first_violation(Case.of(sync="d-psgd", **OVER_NCCL))


@thorough
@pytest.mark.parametrize("seeds", [range(10), range(10, 40)])
def test_simulation_is_deterministic(seeds: range) -> None:
    for seed in seeds:
        first, second = (CheckedRun(random_case(seed).job).run(LONGEST_S) for _ in range(2))
        assert first.footprint() == second.footprint()


def test_case_round_trips_through_text() -> None:
    for seed in range(100):
        case = random_case(seed)
        assert Case.read(case.text()) == case
        json.loads(case.text())


@thorough
def test_stages_that_keep_replicas_waiting_never_deadlock() -> None:
    """Every stage has to hold some replicas until others arrive, while notifications are delayed."""
    slow = ("slow:pipeline=0,factor=2", "slow:pipeline=1,factor=5", "random:probability=0.3,seconds=0.01")
    for seed in range(60):
        rules = {"connect_within": 1 + seed % 2, "max_group": 2}
        late = {"delay_s": 0.01 * (seed % 4), "hetero": slow[seed % 3]}
        case = Case.of(seed=seed, stages=2 + seed % 2, pipelines=3, rules=rules, **late)
        assert not first_violation(case), case.text()


class Weightless(FakeWeights):
    """Leaves the middle stage without weights, as if it had only activations and pooling."""

    def __init__(self, seed: int, stage: int, pipeline: int) -> None:
        super().__init__(seed, stage, pipeline)
        if stage == 1:
            self.size = 0
            self.x = self.initial = self.moved = self.corrected = self.x[:0]

    def joined(self, parts: Mapping[str, Tensor]) -> Tensor:
        return super().joined(parts)[: self.x.numel()]


def without_weights(case: Case, **more: Any) -> Case:
    return replace(case, job=replace(case.job, numbers=Weightless, **more))


@thorough(except_cases=["preduce", "adpsgd", "hetpipe", "choco", "allreduce", "powersgd"])
@pytest.mark.parametrize("sync", ALL_SYNCS)
def test_a_stage_may_have_no_weights(sync: str) -> None:
    faults = (Fault(0.03, "killed", 1, 1, 0.01),)
    assert not first_violation(
        without_weights(Case.of(sync=sync, stages=3, pipelines=3, samples=60, checkpoint_every=4, faults=faults))
    )


def test_weightless_stage_works_with_compression_and_staleness_checks() -> None:
    """Compressing an empty stage works. The 2-bit residual is unapplied at the end, so only the mean check fails."""
    served = partial(ParameterServerClient, compressor=TwoBit(0.5), rules={"compressor": "2bit:0.5"})
    case = without_weights(Case.of(sync="hetpipe", stages=3), sync=lambda: HetPipe(served(), checks=True))
    assert first_violation(case).startswith("the mean of stage 0 is")


def test_failing_case_is_shrunk(capsys: pytest.CaptureFixture[str]) -> None:
    """If any kill counted as a failure, shrinking must drop the extra stages, delays and other faults."""

    def fails(case: Case) -> bool:
        return any(fault.kind == "killed" for fault in case.job.faults)

    misfortunes = tuple(Fault(0.01 * n, kind, 0, 0, 0.1) for n, kind in enumerate(("cut", "killed", "frozen", "cut")))  # type: ignore[arg-type]
    large = Case.of(seed=3, stages=2, pipelines=3, epochs=3, samples=130, delay_s=0.03, faults=misfortunes)
    small = shrink(large, fails)
    assert small == Case.of(seed=3, stages=1, pipelines=1, samples=16, faults=misfortunes[1:2])
    with pytest.raises(SystemExit) as stopped:
        main(["--job", small.but(pipelines=2).text()])
    assert stopped.value.code == 0 and capsys.readouterr().out == "all invariants hold\n"


# --- the cost of stragglers

FORWARD_S, BACKWARD_S = 0.003, 0.006
STEP_S = FORWARD_S + BACKWARD_S


def uneven(hetero: str, timing: Timing = "background", **rules: Any) -> CheckedRun:
    """Run partial reduce on four replicas, which get 100 batches each if they are equally fast."""
    job = CheckedJob(
        sync=lambda: PartialReduce(timing=timing),
        pipelines=4,
        samples=800,
        batch_size=2,
        epochs=1,
        forward_s=FORWARD_S,
        backward_s=BACKWARD_S,
        hetero=parse_profile(hetero),
        rules=rules,
    )
    return CheckedRun(job).run()


def ideal_s(slowness: Sequence[float]) -> float:
    """Total work over total speed."""
    return 400 * STEP_S / sum(1 / factor for factor in slowness)


def memberships(run: CheckedRun) -> tuple[float, float]:
    """Return the mean group size, and the fraction of requests that got a group of one."""
    sizes = run.scheduler.sizes
    total = sum(size * times for size, times in sizes.items())
    return sum(size * size * times for size, times in sizes.items()) / total, sizes[1] / total


@pytest.mark.parametrize("timing", ["blocking", "background"])
def test_equally_fast_replicas_form_full_groups(timing: Timing) -> None:
    run = uneven("0", timing)
    mean, alone = memberships(run)
    assert alone <= 0.01 and mean > 3.8, run.scheduler.sizes
    assert run.engine.now < 1.08 * ideal_s([1, 1, 1, 1])


@pytest.mark.parametrize("factor", [2, 5])
def test_a_slow_replica_costs_the_others_little_and_takes_part(factor: int) -> None:
    run = uneven(f"slow:pipeline=3,factor={factor}")
    mean, alone = memberships(run)
    assert run.engine.now < 1.05 * ideal_s([1, 1, 1, factor])
    assert mean > 3 and alone < 0.04
    batches = run.workers[3, 0].numbers.updates
    assert batches == pytest.approx(400 / factor / (3 + 1 / factor), rel=0.1), "each works at its speed"


def test_nobody_waits_for_replicas_that_pause_at_random() -> None:
    """Uses SDPipe's --hetero. The typical step time is a median, which a rare long pause does not move."""
    run = uneven("random:probability=0.1,seconds=0.1", "blocking", connect_within=1000)
    assert max(worker.client.waited[JoinGroup] for worker in run.workers.values()) < 1.2 * BURST * STEP_S


@pytest.mark.parametrize("sync", ["preduce", "adpsgd", "diloco", "hetpipe, D = 0", "choco", "sgp"])
@pytest.mark.parametrize("kind", ["stuck", "diverged"])
def test_only_the_pipeline_that_hangs_or_diverges_is_lost(sync: str, kind: Any) -> None:
    fault = Fault(0.01, kind, 1, 1, float("inf"))
    run = CheckedRun(Case.of(sync=sync, stages=2, pipelines=3, samples=200, timeout_s=6.0, faults=(fault,)).job).run()
    finished = [worker for worker in run.workers.values() if worker.ended == "finished"]
    assert {worker.place.pipeline for worker in finished} == ({0, 2} if kind == "stuck" else {0, 1, 2})
    assert run.workers[0, 0].elastic_group.lost == [1] and all(each.numbers.x.isfinite().all() for each in finished)


def test_a_healthy_pipeline_that_is_dropped_among_hangs_in_two_stages_rejoins_and_finishes() -> None:
    faults = (Fault(0.018, "stuck", 2, 1, float("inf")), Fault(0.0085, "stuck", 1, 0, float("inf")))
    layout = {"stages": 2, "pipelines": 4, "microbatches": 4, "accumulate": 2}
    case = Case.of(seed=1589, sync="sgp", samples=45, timeout_s=6.0, faults=faults, **layout)
    run = CheckedRun(case.job).run()
    assert run.workers[0, 0].client.generation == 1
    assert {worker.place.pipeline for worker in run.workers.values() if worker.ended == "finished"} == {0, 3}
    assert not first_violation(case)


@pytest.mark.parametrize("sync", ["preduce, overlapped", "local-sgd", "hetpipe"])
def test_a_freeze_of_all_pipelines_within_the_timeout_costs_no_pipeline_and_no_batch(sync: str) -> None:
    faults = tuple(Fault(0.01, "frozen", pipeline, 0, 9.0 + pipeline / 10) for pipeline in range(3))
    run = CheckedRun(Case.of(sync=sync, stages=2, pipelines=3, samples=120, timeout_s=12.0, faults=faults).job).run()
    assert run.engine.now > 9.0
    assert {(worker.ended, worker.client.generation) for worker in run.workers.values()} == {("finished", 0)}
    assert run.done == dict.fromkeys(range(30), 1)


@pytest.mark.parametrize("sync", ["preduce, overlapped", "local-sgd"])
@pytest.mark.parametrize("accumulate", [1, 8])
def test_a_checkpoint_does_not_wait_for_the_batches_that_a_straggler_has_prefetched(sync: str, accumulate: int) -> None:
    layout = {"stages": 2, "samples": 1200, "accumulate": accumulate, "prefetch": 49, "ordered": True}
    faults = (Fault(0.1, "checkpoint", 0, 0, 0.0),)
    case = Case.of(sync=sync, hetero="slow:pipeline=1,factor=20", faults=faults, **layout)
    case = case.but(interruptible=True, checkpoint_every=0)
    run = CheckedRun(case.job).run()
    assert len(run.written) == 2 and run.done == dict.fromkeys(range(300), 1)
    # Under local SGD, the straggler must also catch up with the local steps of the other pipeline.
    without_prefetching = CheckedRun(case.but(prefetch=0).job).run().workers[1, 0].ends[0]
    assert run.workers[1, 0].ends[0] <= without_prefetching + 8 < case.job.prefetch


@pytest.mark.parametrize("sync", ["preduce", "local-sgd", "hetpipe", "adpsgd", "streaming diloco"])
@pytest.mark.parametrize("epochs", [1, 2])
def test_the_batches_of_a_pipeline_that_is_lost_after_the_others_have_drained_are_trained(sync, epochs) -> None:
    faults = (Fault(0.0, "stuck", 1, 0, 5.0), Fault(1.0, "killed", 1, 0, float("inf")))
    case = Case.of(sync=sync, stages=2, pipelines=2, samples=16, epochs=epochs, faults=faults)
    assert CheckedRun(case.job).run(LONGEST_S).done == dict.fromkeys(range(4 * epochs), 1)
    assert not first_violation(case)
