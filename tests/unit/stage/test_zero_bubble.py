"""Training under the zero-bubble schedules equals 1F1B, and a plain loop."""

from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from pipeline.models.layered import Block, LayeredModel
from pipeline.replicas import comm_overlap
from pipeline.stage.protocols import NoReducer
from pipeline.stage.stage import StageOptions
from pipeline.transport.local import local_transports
from tests.conftest import thorough
from tests.helpers.model_families import FAMILIES
from tests.helpers.pipeline_harness import OPTIMIZERS, Job, Unsplit, assert_equal, run_threads
from tests.helpers.references.plain_loop import plain_loop, samples
from tests.helpers.scripts.tiny_task import even_cut, losses
from tests.helpers.threaded_jobs import train_here
from tests.unit.models.test_cut import plain_loss
from tests.unit.replicas.test_replica_gradients import assert_same
from tests.unit.replicas.test_replica_gradients import trained as trained_replicas
from tests.unit.stage.test_cut_models import assert_trained_like, make_job
from tests.unit.stage.test_equivalence import bert_job, mlp_job
from tests.unit.stage.test_split_backward import Scale


def trained(job):
    return run_threads(job, local_transports(job.workers, stages_per_worker=job.stages_per_worker, timeout_s=60))[1]


def under_1f1b(job):
    return trained(replace(job, schedule="1f1b", stages_per_worker=1))


def schedule_for(each):
    return "zb-h1" if each == 1 else "zb-interleaved"


@pytest.mark.parametrize("microbatches", [1, 5])
@pytest.mark.parametrize(("workers", "each"), [(1, 1), (2, 1), (4, 1), (1, 2), (2, 3), (3, 2)])
def test_a_perceptron_equals_unsplit_training_bit_for_bit(workers, each, microbatches):
    job = mlp_job(workers * each, schedule_for(each), stages_per_worker=each, microbatches=microbatches, batchnorm=True)
    assert_equal(trained(job), Unsplit(job).train(), tolerance=0)


def test_h2_equals_unsplit_training_bit_for_bit():
    job = mlp_job(3, "zb-h2", microbatches=6, batchnorm=True)
    assert_equal(trained(job), Unsplit(job).train(), tolerance=0)


@pytest.mark.parametrize(
    "options",
    [{"recompute": True}, {"amp": torch.bfloat16}, {"amp": torch.float16, "loss_scale": 2.0**19}, {"max_norm": 0.05}],
    ids=str,
)
def test_compute_options_give_the_bits_of_1f1b(options):
    more = {"microbatches": 3, "accumulate": 2, "batches": 7, "batchnorm": True, "options": StageOptions(**options)}
    job = mlp_job(4, "zb-interleaved", stages_per_worker=2, **more)
    assert_equal(trained(job), under_1f1b(job), tolerance=0)


@pytest.mark.parametrize(("workers", "each"), [(3, 1), (2, 2), (1, 3)])
def test_a_tied_bert_equals_the_unsplit_one(workers, each):
    job = bert_job(workers * each, schedule_for(each), stages_per_worker=each, microbatches=4, batches=2)
    assert_equal(trained(job), Unsplit(job).train(), tolerance=1e-6)


class Awkward(nn.Module):
    """A block with a shared, a frozen and an unused layer, a custom Function, a hook and in-place operations.

    It passes on its result, an integer tensor, a tensor that needs no gradient, and its input.
    """

    def __init__(self, reentrant=None, last=False):
        super().__init__()
        self.twice, self.frozen, self.unused, self.inner = (nn.Linear(12, 12) for _ in range(4))
        self.frozen.requires_grad_(False)
        self.scale = nn.Parameter(torch.rand(12))
        self.reentrant = reentrant
        self.last = last

    def forward(self, x, order=None, constant=0.0, skip=0.0):
        hidden = self.twice(self.frozen(self.twice(x + skip).tanh_())).add_(constant)
        hidden.register_hook(lambda gradient: gradient / 2)
        hidden = Scale.apply(hidden if order is None else hidden.gather(1, order), self.scale)
        if self.reentrant is not None:
            hidden = checkpoint(self.inner, hidden, use_reentrant=self.reentrant)
        return hidden[:, :5] if self.last else (hidden, hidden.argsort(1), hidden.detach().sign(), x)


@pytest.mark.parametrize("each", [1, 2])
@pytest.mark.parametrize("reentrant", [None, False, True])
def test_awkward_blocks_equal_unsplit_training(reentrant, each):
    blocks = tuple(Block(str(n), f"{n}.", lambda n=n: Awkward(reentrant, last=n == 3)) for n in range(4))
    model = LayeredModel("awkward", blocks, 0, 0, lambda batch: (torch.zeros(batch, 12),))
    job = Job(model=model, counts=(1,) * 4, schedule=schedule_for(each), stages_per_worker=each, microbatches=4)
    state = trained(job)
    assert_equal(state, Unsplit(job).train(), tolerance=1e-6)
    assert_equal(state, under_1f1b(job), tolerance=1e-6)


@thorough(except_cases=["gpt2", "repeated_layers", "custom_function", "unet", "checkpointed"])
@pytest.mark.parametrize("name", FAMILIES)
def test_a_cut_model_gets_the_gradients_of_1f1b(name):
    """After one update, the momentum is the gradient."""
    job = replace(make_job(name, "zb-h1", dropout=True)[2], microbatches=3, batches=1)
    assert_equal(trained(job), under_1f1b(job), tolerance=1e-6)


@pytest.mark.parametrize("recompute", [False, True])
def test_a_cut_and_tied_model_equals_a_plain_loop(recompute):
    options = StageOptions(recompute=recompute)
    model, batches, job = make_job("gpt2", "zb-interleaved", stages=4, stages_per_worker=2, options=options)
    state = {name.removeprefix("model."): each for name, each in trained(job).items() if name.startswith("model.")}
    optimizer = OPTIMIZERS["sgd"](model.train().parameters())
    for first in range(0, 6, 2):
        optimizer.zero_grad()
        for index in (first, first + 1):
            (plain_loss(FAMILIES["gpt2"], model, batches[index]) * (2 + index % 2) / 5).backward()
        optimizer.step()
    assert_trained_like(state, model)


class Watching(NoReducer):
    """Copies each gradient when autograd reports it, as buckets and early pushes do, and checks that it was final."""

    def __init__(self, weights):
        self._weights = weights
        self._early = None
        for slot in range(len(weights.slots)):
            weights.on_gradient(slot, lambda parameter, slot=slot: self._take(slot, parameter))

    def _take(self, slot, leaf):
        if self._early is not None:
            assert slot not in self._early
            self._early[slot] = leaf.grad.clone()

    def open(self):
        self._early = {}

    def finish(self):
        early = self._early
        self._early = None
        torch.testing.assert_close(early, dict(enumerate(self._weights.gradients)), rtol=0, atol=0)


def test_every_gradient_is_reported_once_and_complete_during_the_last_weight_gradients():
    trained(mlp_job(3, "zb-h1", microbatches=4, accumulate=2, batches=4, batchnorm=True, reducer=Watching))


@pytest.mark.parametrize("options", [{}, {"sync": "dist_sync", "slice_bytes": 128}], ids=str)
def test_replicas_with_unused_parameters_equal_a_plain_loop(tmp_path, monkeypatch, options):
    monkeypatch.setattr(comm_overlap, "LEAST", 1)  # even these few gradients are pushed early
    x, labels = samples()
    model, expected = plain_loop(x, labels)
    assert_same(trained_replicas(tmp_path, x, labels, stages=2, microbatches=2, pipeline="zb-h1", **options), model)
    assert losses(tmp_path) == pytest.approx(expected, abs=1e-5)


@thorough
@pytest.mark.parametrize("schedule", ["zb-h1", "zb-interleaved"])
@pytest.mark.parametrize("sync", ["dist_sync", "d_psgd"])
def test_elastic_replicas_have_the_losses_of_1f1b(tmp_path, monkeypatch, schedule, sync):
    """All parameters are used, so the servers get every gradient while the last weight gradients are computed."""
    monkeypatch.setattr(comm_overlap, "LEAST", 1)
    for name in (schedule, "1f1b"):
        cut = even_cut(4 if name == "zb-interleaved" else 2)
        options = {"pipeline": name, "microbatches": 3, "partition": cut, "sync": sync, "epochs": 1}
        more = {"slice_bytes": 128} if sync == "dist_sync" else {}
        train_here(tmp_path / name, pipelines=2, stages=2, task={"train_size": 64}, **options, **more)
    assert losses(tmp_path / schedule) == pytest.approx(losses(tmp_path / "1f1b"), abs=1e-6)
