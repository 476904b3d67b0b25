"""Synchronisers in real processes, against `examples/algorithms.py`, which replays what timing decided."""

import fcntl
import math
import os
import time
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from examples import algorithms
from pipeline.checkpointing import dcp
from pipeline.replicas.healing import Healer
from pipeline.selfcheck.replay import fault_in
from pipeline.stage.stage import Stage
from pipeline.sync.comm_ops import locate
from pipeline.sync.parameter_server.hetpipe import HetPipe
from pipeline.train.saving.stateful import LossScaleState
from tests.conftest import quick, thorough
from tests.helpers.plugins.scenarios import scenario
from tests.helpers.replayed_jobs import (
    PAUSES,
    RANKS,
    Job,
    OverflowingAdditive,
    announce,
    from_all_ranks,
    largest_difference,
    wait_for_all,
)
from tests.helpers.scripts.algorithms_script import ScaledSign

ROUNDING = 1e-6
WAVE = 12
AVERAGING = {
    "preduce": "--preduce --no-overlap-sync",
    "overlapped_preduce": "--preduce",
    "adpsgd": "--adpsgd",
    "local_sgd": "--local-sgd --local-steps 2",
}
LARGE_BATCH = Job(batches=96, accumulate=8, warmup_steps=3, weight_decay=0.1, overflows=(21,))
RECIPES = {  # those of ResNet-50 and BERT in float16, each with one overflow
    "sgd": replace(LARGE_BATCH, momentum=0.9),
    "adamw": replace(LARGE_BATCH, optimizer="adamw", learning_rate=0.02, clip_grad_norm=0.2),
}


def assert_follows(result, job, make_sync, updates=None):
    """Assert that the replay has the job's weights, and would not have them without any feature of its recipe."""
    assert largest_difference(result.weights, job.replay(make_sync(), updates)) < ROUNDING
    for feature in ("overflows", "clip_grad_norm", "in_flight", "predict_weights"):
        if getattr(job, feature) != getattr(Job, feature):
            without_feature = replace(job, **{feature: getattr(Job, feature)})
            assert largest_difference(result.weights, without_feature.replay(make_sync(), updates)) > 10 * ROUNDING


def assert_averages_as_recorded(job, flags):
    result = job.train(f"{flags} --hetero {PAUSES}+slow:pipeline=1,factor=2")
    if result.is_main:
        fault = fault_in(job.histories(), batches=job.batches)
        assert fault == "", fault
        assert_follows(result, job, job.recorded_averaging)
        assert largest_difference(result.weights, job.replay(algorithms.Synchroniser())) > 10 * ROUNDING


@quick
@scenario("2x2")
@pytest.mark.parametrize("sync", ["preduce", "overlapped_preduce", "adpsgd"])
def test_two_pipelines_average_as_recorded(sync):
    assert_averages_as_recorded(Job(), AVERAGING[sync])


@thorough(except_cases=["--preduce --max-group 3"])
@scenario("2x2")
@pytest.mark.parametrize("flags", ["--preduce --no-overlap-sync --max-group 3", "--preduce --max-group 3", "--adpsgd"])
def test_four_replicas_average_in_changing_groups(flags):
    assert_averages_as_recorded(Job(stages=1, batches=128), flags)


@thorough(except_cases=["preduce-sgd", "overlapped_preduce-adamw"])
@scenario("2x2")
@pytest.mark.parametrize("recipe", RECIPES)
@pytest.mark.parametrize("sync", AVERAGING)
def test_a_float16_recipe_skips_only_the_update_that_overflows(sync, recipe):
    job = RECIPES[recipe]
    if sync == "preduce":  # two replicas need meet only once in 20 rounds
        job = replace(job, batches=26 * job.accumulate)
    assert_averages_as_recorded(job, AVERAGING[sync])


def predicting(optimizer):
    """Return a job whose overflow is among the gradients of a trial step."""
    job = RECIPES["sgd"] if optimizer == "sgd" else replace(RECIPES["adamw"], optimizer=optimizer)
    return replace(job, in_flight=(3, 1), predict_weights=True)


@thorough(except_cases=["sgd"])
@scenario("2x2")
@pytest.mark.parametrize("optimizer", ["sgd", "adamw", "lamb"])
def test_the_presets_schedule_predicts_weights_between_background_rounds(optimizer):
    assert_averages_as_recorded(predicting(optimizer), AVERAGING["overlapped_preduce"])


@thorough(except_cases=["adamw"])
@scenario("2x2")
@pytest.mark.parametrize("optimizer", ["sgd", "adamw", "lamb"])
def test_under_all_reduce_a_trial_step_takes_its_own_pipelines_gradients(optimizer):
    job = predicting(optimizer)
    result = job.train("")
    if result.is_main:
        updates = [[range(first + pipeline, first + 16, 2) for first in range(0, 96, 16)] for pipeline in range(2)]
        assert_follows(result, job, algorithms.AllReduce, updates)


@scenario("2x2")
def test_a_stage_repeats_its_last_step_if_the_synchroniser_changes_the_gradients():
    job = predicting("sgd")
    result = job.train("--sync ef_sgd --compressor int8")
    if result.is_main:
        assert_follows(result, job, algorithms.Int8)


def unaccumulated(optimizer, **options):
    """Return a job without a preset, in which an update that overflows is skipped."""
    rates = {"sgd": {"momentum": 0.9, "learning_rate": 0.02}, "adamw": {"learning_rate": 0.005}}
    return Job(optimizer=optimizer, overflows=(21,), predict_weights=None, **rates[optimizer], **options)


@scenario("2x2")
@pytest.mark.parametrize("optimizer", ["sgd", "adamw"])
def test_by_default_four_stages_extrapolate_two_steps_over_their_delays(optimizer):
    job = unaccumulated(optimizer, stages=4)
    result = job.train("")
    if result.is_main:
        assert_follows(result, job, algorithms.AllReduce, [[[batch] for batch in range(job.batches)]])


@scenario("2x2")
def test_a_predicting_job_resumes_as_if_it_had_not_stopped():
    job = unaccumulated("adamw", stages=4, batches=24)
    whole = job.train("--checkpoint-every 9 --checkpoint whole")
    job.train("--checkpoint-every 9 --checkpoint parts --max-steps 9")
    resumed = job.train("--checkpoint-every 9 --checkpoint parts --resume")
    if resumed.is_main:
        assert largest_difference(resumed.weights, whole.weights) == 0


@thorough(except_cases=["overlapped_preduce"])
@scenario("2x2")
@pytest.mark.parametrize("sync", ["preduce", "overlapped_preduce", "adpsgd"])
def test_the_extrapolated_steps_lack_what_a_round_has_added(sync):
    assert_averages_as_recorded(unaccumulated("sgd", in_flight=(3, 1)), AVERAGING[sync])


@scenario("2x2")
def test_the_presets_schedule_on_four_stages():
    job = replace(RECIPES["sgd"], stages=4, in_flight=(6, 4, 2, 1), predict_weights=True)
    result = job.train("")
    if result.is_main:
        assert_follows(result, job, algorithms.AllReduce, [[range(first, first + 8) for first in range(0, 96, 8)]])


@thorough(except_cases=["sgd-int8"])
@scenario("2x2")
@pytest.mark.parametrize(("recipe", "compressor"), [("sgd", "sign"), ("adamw", "sign"), ("sgd", "int8")])
def test_residuals_see_neither_an_overflow_nor_the_loss_scale(recipe, compressor):
    job = RECIPES[recipe]
    result = job.train(f"--sync ef_sgd --compressor {compressor}")
    if result.is_main:
        assert_follows(result, job, {"sign": ScaledSign, "int8": algorithms.Int8}[compressor])


@thorough(except_cases=["powersgd"])
@scenario("2x2")
@pytest.mark.parametrize("sync", ["powersgd", "ef_sign_sgd", "ef21", "dgc", "signum"])
def test_compression_after_an_overflow_goes_on_as_if_that_step_had_not_been(sync):
    job = Job(batches=12, weight_decay=0.1, momentum=0.5, overflows=(5,))
    flags = f"--sync {sync} --pipeline 1f1b"
    result = job.train(flags)
    rows = job.rows()
    with mock.patch.object(Job, "rows", lambda job: rows[:16] + rows[24:]):
        unscaled = job.train(f"{flags} --amp off")
    if result.is_main:
        assert largest_difference(result.weights, unscaled.weights) < ROUNDING


@thorough(except_cases=["adamw"])
@scenario("2x2")
@pytest.mark.parametrize("recipe", RECIPES)
def test_a_float16_recipe_under_all_reduce_has_the_same_rate_and_batch(recipe):
    job = RECIPES[recipe]
    result = job.train("")
    if result.is_main:
        updates = [[list(range(first + pipeline, first + 16, 2)) for first in range(0, 96, 16)] for pipeline in (0, 1)]
        assert_follows(result, job, algorithms.AllReduce, updates)


@thorough(except_cases=["2-adamw"])
@scenario("2x2")
@pytest.mark.parametrize("recipe", RECIPES)
@pytest.mark.parametrize("stages", [4, 2])
def test_hetpipes_servers_get_the_mean_of_the_updates_that_did_not_overflow(stages, recipe):
    job = replace(RECIPES[recipe], stages=stages)
    if job.pipelines > 1:  # what a pull contains is not recorded, so no update may depend on it
        job = replace(job, model_class=OverflowingAdditive, weight_decay=0.0)
    result = job.train("--pipeline hetpipe --check-staleness")
    if result.is_main:
        assert_follows(result, job, lambda: algorithms.HetPipe(wave=2, accumulate=job.accumulate, staleness=1))


class HetPipeEndingTogether(algorithms.HetPipe):
    """A worker that has pushed a wave makes its last push when all have finished."""

    def __init__(self):
        super().__init__(wave=WAVE, accumulate=1, staleness=0)
        self.finished = 0

    def finish(self, worker):
        self.finished += 1
        if worker.updates >= WAVE:
            yield lambda: self.finished == RANKS
        yield from super().finish(worker)


@scenario("2x2")
@pytest.mark.parametrize("pause_s", [0, 0.1], ids=["equal", "share_ends_within_a_wave"])
def test_hetpipe_pulls_the_wave_of_both_pipelines_and_keeps_its_unpushed_updates(pause_s):
    """What a pull contains is not recorded, so the first pushes follow all first pulls, and the last ones all pulls.

    The batches do not suffice for a second wave of both pipelines. One that falls behind may get less than a wave; the
    other's pull then waits for its last push.
    """
    adopted = HetPipe.adopted
    mix = HetPipe.mix
    flush = HetPipe.flush

    def adopted_and_announced(sync):
        announce("pulled")
        adopted(sync)

    def mix_after_first_pulls(*arguments, **keywords):
        wait_for_all("pulled")
        return mix(*arguments, **keywords)

    def flush_together(sync, x, step, **keywords):
        announce("finished")
        if step >= WAVE:
            wait_for_all("finished")
        return flush(sync, x, step, **keywords)

    job = Job(batches=3 * WAVE - 1, momentum=0.5)
    flags = f"--pipeline hetpipe --wave {WAVE} --staleness 0"
    if pause_s:
        flags += f" --hetero random:pipeline=1,probability=1,seconds={pause_s}"
    with mock.patch.multiple(HetPipe, adopted=adopted_and_announced, mix=mix_after_first_pulls, flush=flush_together):
        result = job.train(flags)
    if result.is_main:
        assert_follows(result, job, HetPipeEndingTogether)
        assert largest_difference(result.weights, job.replay(algorithms.Synchroniser())) > 10 * ROUNDING


class HetPipeInRecordedOrder(algorithms.HetPipe):
    """The replicas of a stage push in the order that the job has written to that stage's file."""

    def __init__(self, job):
        super().__init__(wave=2, accumulate=job.accumulate, staleness=math.inf)
        self.turns = [list(map(int, Path(f"pushes-{stage}").read_text().split())) for stage in range(job.stages)]

    def take_turn(self, worker):
        turns = self.turns[worker.stage]
        yield lambda: turns[0] == worker.pipeline
        turns.pop(0)

    def after_update(self, worker):
        if worker.updates % self.wave == 0:
            yield from self.take_turn(worker)
        yield from super().after_update(worker)

    def finish(self, worker):
        yield from self.take_turn(worker)
        yield from super().finish(worker)


@thorough(except_cases=["1"])
@scenario("2x2")
@pytest.mark.parametrize("accumulate", [1, 8])
def test_hetpipe_predicts_weights_and_looks_ahead_as_the_plain_loop_does(accumulate):
    """Without a bound, the only pulls are the first ones, and the replies to pushes, whose order is recorded."""
    adopted = HetPipe.adopted

    def adopted_and_announced(sync):
        announce("pulled")
        adopted(sync)

    def recorded(push):
        def push_alone(*arguments, **keywords):
            wait_for_all("pulled")
            context = yield from locate()
            with Path(f"pushes-{context.stage}").open("a") as file:
                fcntl.flock(file, fcntl.LOCK_EX)
                print(context.pipeline, file=file, flush=True)
                return (yield from push(*arguments, **keywords))

        return push_alone

    job = Job(batches=24 * accumulate, accumulate=accumulate, momentum=0.5, in_flight=(3, 1), predict_weights=True)
    pushes = {"mix": recorded(HetPipe.mix), "flush": recorded(HetPipe.flush)}
    with mock.patch.multiple(HetPipe, adopted=adopted_and_announced, **pushes):
        result = job.train("--pipeline hetpipe --wave 2 --staleness inf")
    if result.is_main:
        assert_follows(result, job, lambda: HetPipeInRecordedOrder(job))


@thorough(except_cases=["local_sgd-*"])
@scenario("2x2")
@pytest.mark.parametrize(("sync", "scales"), [("local_sgd", [2**16, 2**15]), ("ef_sgd", [2**15, 2**15])])
def test_every_replica_resumes_with_its_own_loss_scale(sync, scales):
    job = Job(batches=16, overflows=(3,))
    flags = f"--sync {sync} --checkpoint-every 4"
    whole = job.train(f"{flags} --checkpoint whole")
    job.train(f"{flags} --checkpoint parts --max-steps 4")
    resumed = job.train(f"{flags} --checkpoint parts --resume")
    from_all_ranks("saved", "")
    if resumed.is_main:
        assert largest_difference(resumed.weights, whole.weights) == 0
        saved = [dcp.read_values(path) for path in sorted(Path("parts").glob("replica-*/step-00000008"))]
        assert [values["states"]["loss scale"]["scale"] for values in saved] == scales


@thorough(except_cases=["preduce"])
@scenario("2x2")
@pytest.mark.parametrize("sync", ["preduce", "ef_sgd"])
def test_the_stages_of_a_pipeline_that_rejoins_agree_on_one_loss_scale(sync):
    """Pipeline 1 diverges, and its stages copy different scales, as they may around an overflow."""
    rank = int(os.environ["RANK"])
    forward = Stage.forward
    load = LossScaleState.load
    has_rejoined = Path("rejoined")
    scales = []  # at every forward
    copied_at = []
    heal = Healer.heal
    healed_scales = []

    def faulty_forward(stage, *arguments, **keywords):
        scales.append(stage.updater.scaler.scale)
        if rank == 3 and len(scales) == 2:
            stage.weights.newest.leaves[0].data.fill_(math.nan)
        if rank == 3 and copied_at:
            has_rejoined.touch()
        if rank == 0 and not has_rejoined.exists():
            time.sleep(0.1)
        return forward(stage, *arguments, **keywords)

    def load_another_scale(state, tensors, values):
        if scales:
            copied_at.append(len(scales))
            values = {**values, "scale": 2.0**rank}
        load(state, tensors, values)

    def load_drained_scale(state, tensors, values):
        healed_scales.append(values["scale"])
        load(state, tensors, values)

    def heal_from_drained_source(*arguments, **keywords):  # whose stages cannot have different scales
        with mock.patch.object(LossScaleState, "load", load_drained_scale):
            return heal(*arguments, **keywords)

    with (
        mock.patch.object(Stage, "forward", faulty_forward),
        mock.patch.object(LossScaleState, "load", load_another_scale),
        mock.patch.object(Healer, "heal", heal_from_drained_source),
    ):
        result = Job(batches=128).train(f"--sync {sync} --no-overlap-sync --amp fp16 --disp-batches 1")
    if rank >= 2 and sync == "ef_sgd":
        assert scales[copied_at[-1]] in set(healed_scales) - {2.0**2, 2.0**3}
    elif rank >= 2:
        assert scales[copied_at[-1]] == 2.0**3
    if result.is_main:
        assert all(weight.isfinite().all() for weight in result.weights.values())
