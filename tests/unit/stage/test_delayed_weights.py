"""`--pipeline 2bw` equals its recurrence W(t + 1) = step(W(t), gradient at W(t - 1)), with two weight versions."""

from dataclasses import replace
from functools import partial
from itertools import accumulate, pairwise

import pytest
import torch
from torch import nn

from pipeline.models.layered import Block, LayeredModel
from pipeline.stage.stage import StageOptions
from pipeline.transport.local import local_transports
from tests.helpers.model_families import FAMILIES
from tests.helpers.pipeline_harness import OPTIMIZERS, Job, Unsplit, assert_equal, run_threads
from tests.helpers.references.stale_loop import StaleLoop
from tests.unit.models.test_cut import plain_loss
from tests.unit.stage.test_cut_models import assert_trained_like, make_job, train
from tests.unit.stage.test_equivalence import bert_job, mlp_job, trained


def recurrence(job: Job) -> tuple[StaleLoop, dict[str, torch.Tensor]]:
    """Train the job's unsplit model in the plain loop; return that loop and the weights."""
    unsplit = Unsplit(job)
    options = job.options

    def losses(first, modules):
        for microbatch in range(first, min(first + job.group, job.count)):
            with torch.autocast("cpu", dtype=options.amp, enabled=options.amp is not None):
                loss = unsplit.loss(modules, microbatch)
            yield loss

    loop = StaleLoop(
        nn.ModuleList(unsplit.modules),
        [unsplit.modules[start:stop] for start, stop in pairwise(accumulate(job.counts, initial=0))],
        unsplit.optimizer,
        job.schedule,
        max_norm=options.max_norm,
        scale=options.loss_scale if options.amp is torch.float16 else None,
        growth=options.loss_scale_growth,
    )
    return loop.train_until_drained(partial(losses, first) for first in range(0, job.count, job.group)), unsplit.state()


@pytest.mark.parametrize(
    ("stages", "microbatches", "more"),
    [
        (1, 1, {}),
        (1, 3, {"optimizer": "adamw"}),
        (2, 2, {"accumulate": 2}),
        (3, 5, {"options": StageOptions(recompute=True)}),
        (3, 3, {"options": StageOptions(amp=torch.bfloat16)}),
        (4, 4, {"optimizer": "adamw", "ordered": True}),
        (8, 8, {}),
    ],
)
def test_2bw_equals_its_recurrence_bit_for_bit_with_two_versions(stages, microbatches, more):
    job = mlp_job(stages, "2bw", microbatches=microbatches, batches=5, **more)
    executors, state = run_threads(job, local_transports(stages, timeout_s=60))
    assert_equal(state, recurrence(job)[1], tolerance=0)
    assert [executor.stage.weights.versions for executor in executors] == [2] * stages
    assert [executor.stage.weights.hold() for executor in executors] == [e.stage.weights.newest for e in executors]


def test_2bw_is_not_pipedream_with_accumulation():
    job = mlp_job(2, "2bw", microbatches=2, batches=3)
    accumulated = replace(job, schedule="pipedream", microbatches=1, accumulate=2, batches=6)
    name = "model.head.linear.weight"
    assert (trained(job)[1][name] - trained(accumulated)[1][name]).abs().max() > 1e-4  # rounding would give 1e-7


@pytest.mark.parametrize("stages", [2, 4])
def test_a_tied_weight_is_one_update_late_on_owner_and_borrower(stages):
    job = bert_job(stages, "2bw", microbatches=4, batches=4)
    assert_equal(trained(job)[1], recurrence(job)[1], tolerance=1e-5)


@pytest.mark.parametrize(("name", "recompute"), [("gpt2", False), ("gpt2", True), ("checkpointed", False)])
def test_cut_models_follow_the_recurrence(name, recompute):
    model, batches, job = make_job(name, "2bw", stages=2, options=StageOptions(recompute=recompute))
    state = train(job)

    def losses(first, stale):
        return (plain_loss(FAMILIES[name], stale, batches[index]) * (2 + index % 2) / 5 for index in (first, first + 1))

    loop = StaleLoop(model.train(), [[model]], OPTIMIZERS["sgd"](model.parameters()), "2bw")
    loop.train_until_drained(partial(losses, first) for first in (0, 2, 4))
    assert_trained_like(state, model)


class Freezing(nn.Linear):
    """Freezes its weight in its third forward, which runs on an older version than the newest."""

    calls = 0

    def forward(self, x):
        self.calls += 1
        if self.calls == 3:
            self.weight.requires_grad_(False)
        return super().forward(x)


def test_a_parameter_that_a_forward_freezes_stays_frozen_in_later_versions():
    model = LayeredModel("freezing", (Block("all", "", partial(Freezing, 12, 5)),), 0, 0, lambda batch: ())
    early, late = (trained(Job(model=model, counts=(1,), schedule="2bw", batches=batches))[1] for batches in (2, 6))
    assert torch.equal(early["model.weight"], late["model.weight"])
    assert not torch.equal(early["model.bias"], late["model.bias"])
