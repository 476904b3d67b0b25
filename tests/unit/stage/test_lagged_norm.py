"""Lagged clipping and loss scaling equal a plain loop of their rule."""

from dataclasses import replace
from functools import partial

import pytest
import torch
from torch import nn

from pipeline.models.layered import Block, LayeredModel
from pipeline.stage.lagged_norm import LaggedNorm
from pipeline.stage.stage import StageOptions
from pipeline.transport.local import local_transports
from tests.helpers.pipeline_harness import Job, assert_equal, classification_batch, run_threads
from tests.unit.stage.test_delayed_weights import recurrence
from tests.unit.stage.test_equivalence import bert_job, mlp_job, trained

FP16 = StageOptions(amp=torch.float16, loss_scale=256.0)


class Amplifier(nn.Linear):
    """A first layer whose gradient is multiplied by its second input."""

    def forward(self, x, gain):
        y = super().forward(x)
        y.register_hook(lambda gradient: (gradient.float() * gain).to(gradient.dtype))
        return y.tanh()


def amplified_job(gains, options, *, batches=12):
    """Return a PipeDream job of three stages; in the first, the gradient of batch n is multiplied by `gains[n]`."""
    layers = partial(Amplifier, 12, 8), partial(nn.Linear, 8, 8), partial(nn.Linear, 8, 5)
    blocks = tuple(Block(str(index), f"{index}.", build) for index, build in enumerate(layers))

    def batch(index):
        inputs, targets = classification_batch(index)
        return (*inputs, torch.tensor([gains.get(index, 1.0)])), targets

    return Job(
        model=LayeredModel("amplified", blocks, 0, 0, lambda size: batch(0)[0]), counts=(1, 1, 1), batch=batch,
        schedule="pipedream", batches=batches, options=options, lagged_norm=True,
    )  # fmt: skip


@pytest.mark.parametrize(
    ("stages", "schedule", "more"),
    [
        (2, "pipedream", {}),
        (4, "pipedream", {"ordered": True}),
        (4, "pipedream", {"batches": 2}),
        (3, "2bw", {"microbatches": 3}),
        (2, "2bw", {"microbatches": 2, "accumulate": 2}),
    ],
)
def test_clipping_uses_the_other_stages_squares_from_as_many_updates_before(stages, schedule, more):
    job = mlp_job(stages, schedule, options=StageOptions(max_norm=0.1), lagged_norm=True, **{"batches": 9, **more})
    expected = recurrence(job)[1]
    name = "model.head.linear.weight"
    assert_equal(trained(job)[1], expected, tolerance=1e-6)
    assert (trained(replace(job, lagged_norm=False))[1][name] - expected[name]).abs().max() > 1e-4


@pytest.mark.parametrize("batches", [1, 2, 9])
def test_norms_that_are_sent_one_update_late_give_the_same_bits(batches):
    job = mlp_job(3, "pipedream", options=StageOptions(max_norm=0.1), lagged_norm=True, batches=batches)
    assert_equal(trained(replace(job, ordered=True))[1], trained(job)[1], tolerance=0)


@pytest.mark.parametrize(("schedule", "microbatches"), [("pipedream", 1), ("2bw", 3)])
def test_a_tied_weight_counts_once_at_its_owner(schedule, microbatches):
    options = StageOptions(max_norm=0.5)
    job = bert_job(3, schedule, microbatches=microbatches, batches=6, options=options, lagged_norm=True)
    assert_equal(trained(job)[1], recurrence(job)[1], tolerance=1e-5)


def test_a_spike_is_clipped_where_and_when_it_occurs():
    job = amplified_job({5: 1e5}, StageOptions(max_norm=1.0))
    assert_equal(trained(job)[1], recurrence(job)[1], tolerance=1e-6)
    before, after = (trained(replace(job, batches=batches))[1] for batches in (5, 6))
    names = ("optim.0.weight.momentum_buffer", "optim.0.bias.momentum_buffer")
    applied = torch.cat([(after[name] - 0.9 * before[name]).flatten() for name in names])
    assert float(applied.norm()) == pytest.approx(1.0, abs=0.01)  # the rest is weight decay


@pytest.mark.parametrize("max_norm", [None, 0.3])
def test_a_burst_of_overflows_in_the_first_stage_skips_its_updates_alone_and_halves_the_scale_once(max_norm):
    job = amplified_job(dict.fromkeys((4, 5, 6), 1e9), replace(FP16, max_norm=max_norm))
    executors, state = run_threads(job, local_transports(3, timeout_s=60))
    loop, expected = recurrence(job)
    assert loop.skips == [(4, 0), (5, 0), (6, 0)] and loop.scales == [256.0] * 7 + [128.0] * 5
    assert_equal(state, expected, tolerance=0 if max_norm is None else 1e-4)
    assert [executor.stage.updater.skipped_updates for executor in executors] == [3, 0, 0]
    assert [executor.stage.updater.scaler.scale for executor in executors] == [128.0] * 3


def test_a_drain_takes_account_of_the_last_overflow():
    executors, _ = run_threads(amplified_job({3: 1e9}, FP16, batches=4), local_transports(3, timeout_s=60))
    assert [executor.stage.updater.scaler.scale for executor in executors] == [128.0] * 3


@pytest.mark.parametrize(("schedule", "microbatches"), [("pipedream", 1), ("2bw", 3)])
def test_all_stages_unscale_by_the_same_factor_while_the_scale_falls_and_grows(schedule, microbatches):
    options = replace(FP16, loss_scale=2.0**21, loss_scale_growth=2)
    job = mlp_job(3, schedule, microbatches=microbatches, batches=24, options=options, lagged_norm=True)
    executors, state = run_threads(job, local_transports(3, timeout_s=60))
    loop, expected = recurrence(job)
    assert {2.0, 0.5} <= {new / old for old, new in zip(loop.scales, loop.scales[1:], strict=False)}
    assert_equal(state, expected, tolerance=0)
    scalers = [executor.stage.updater.scaler for executor in executors]
    assert {(scaler.scale, scaler.good_steps) for scaler in scalers} == {(loop.scale, loop.good_steps)}


def test_one_stage_gives_the_exact_rule():
    options = replace(FP16, loss_scale=2.0**21, loss_scale_growth=2, max_norm=0.1)
    job = mlp_job(1, "pipedream", batches=12, options=options)
    assert_equal(trained(replace(job, lagged_norm=True))[1], trained(job)[1], tolerance=0)


def test_the_squares_of_another_number_of_workers_are_shared_equally():
    norm = LaggedNorm(None, None, position=0, workers=2)
    found = []
    for stored in ([1.0, 3.0], [1.0, 2.0, 3.0], []):
        norm.restore(stored)
        found.append(norm.squares)
    assert found == [[1.0, 3.0], [3.0, 3.0], [0.0, 0.0]]
