"""Training in the V placement equals unsplit training, and a tied weight stays on worker 0."""

import json
from dataclasses import replace

import pytest
import torch

from pipeline.stage import tied_weights
from pipeline.stage.protocols import NoReducer
from pipeline.stage.stage import Stage, StageOptions
from pipeline.transport.local import local_transports
from tests.helpers.pipeline_harness import OPTIMIZERS, Unsplit, assert_equal, run_threads
from tests.helpers.scripts.tiny_task import even_cut, losses
from tests.helpers.threaded_jobs import train_here
from tests.unit.stage.test_equivalence import bert_job, mlp_job

NAMES = ("1f1b-v", "zb-v")
TIED = "bert.embeddings.word_embeddings.weight"


def trained(job):
    return run_threads(job, local_transports(job.workers, stages_per_worker=2, timeout_s=60))


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize(("workers", "microbatches"), [(1, 2), (2, 1), (2, 5), (4, 3)])
def test_a_perceptron_equals_unsplit_training_bit_for_bit(name, workers, microbatches):
    job = mlp_job(2 * workers, name, stages_per_worker=2, microbatches=microbatches, accumulate=2, batchnorm=True)
    assert_equal(trained(job)[1], Unsplit(job).train(), tolerance=0)


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("is_large", [False, True])
def test_a_tied_weight_is_held_once_and_counts_once_in_the_norm(name, is_large, monkeypatch):
    monkeypatch.setattr(tied_weights, "MAX_SEPARATE_BYTES", 0 if is_large else 1 << 20)
    options = StageOptions(max_norm=0.5, recompute=name == "zb-v")
    job = bert_job(4, name, stages_per_worker=2, microbatches=3, batches=2, options=options)
    (first, second), state = trained(job)
    assert_equal(state, Unsplit(job).train(), tolerance=1e-5)
    apart = run_threads(replace(job, schedule="1f1b", stages_per_worker=1), local_transports(4, timeout_s=60))[1]
    assert_equal(state, apart, tolerance=1e-6 if is_large else 0)
    assert not (first.stage.tied.ties or first.stage.tied.borrowed or second.stage.tied.borrowed)
    slot_of = first.stage.weights.slot_of
    assert slot_of[TIED] == slot_of["cls.predictions.decoder.weight"] and TIED not in second.stage.weights.slot_of


def test_the_hooks_of_a_tied_weight_see_its_whole_gradient_once_per_update(monkeypatch):
    calls = []
    build = Stage.__init__

    def with_hooks(stage, *arguments, **keywords):
        build(stage, *arguments, **keywords)
        if TIED in stage.weights.slot_of:
            parameter = stage.weights.parameters[stage.weights.slot_of[TIED]]
            parameter.register_hook(lambda gradient: gradient / gradient.norm())
            parameter.register_post_accumulate_grad_hook(lambda each: calls.append(float(each.grad.norm())))

    monkeypatch.setattr(Stage, "__init__", with_hooks)
    job = bert_job(4, "zb-v", stages_per_worker=2, microbatches=2, batches=1, options=StageOptions(max_norm=1e9))
    state = trained(job)[1]
    plain = Unsplit(job)
    for microbatch in range(2):
        plain.loss(plain.modules, microbatch).backward()
    weight = plain.modules[0].get_parameter("word_embeddings.weight")
    weight.grad /= weight.grad.norm()
    OPTIMIZERS["sgd"]([weight]).step()
    assert calls == pytest.approx([1.0])
    torch.testing.assert_close(state[f"model.{TIED}"], weight.detach())


@pytest.mark.parametrize(("name", "more"), [("zb-v", {"sync": "dist_sync"}), ("1f1b-v", {"sync": "d_psgd"})])
def test_elastic_replicas_log_what_they_do_under_1f1b(tmp_path, name, more):
    events = {}
    for schedule, stages in ((name, 4), ("1f1b", 2)):
        options = {"pipeline": schedule, "microbatches": 2, "partition": even_cut(stages), "accumulate": 2, **more}
        train_here(
            tmp_path / schedule, pipelines=2, stages=2, task={"train_size": 96}, epochs=1, consensus_every=1, **options
        )
        lines = (tmp_path / schedule / "metrics.jsonl").read_text().splitlines()
        events[schedule] = [json.loads(line) for line in lines]
    assert losses(tmp_path / name) == pytest.approx(losses(tmp_path / "1f1b"), abs=1e-6) != []
    ours, theirs = ({each["event"]: each.get("loss") for each in found} for found in events.values())
    assert ours.keys() == theirs.keys() and ours["validation"] == pytest.approx(theirs["validation"], abs=1e-6)


def test_the_replicas_reduce_the_whole_gradient_of_a_tied_weight():
    reduced = []

    class Recording(NoReducer):
        def __init__(self, weights):
            self._weights = weights

        def finish(self):
            if TIED in self._weights.slot_of:
                reduced.append(self._weights.gradients[self._weights.slot_of[TIED]].clone())

    job = bert_job(4, "1f1b-v", stages_per_worker=2, microbatches=2, batches=1, reducer=Recording)
    trained(job)
    plain = Unsplit(job)
    for microbatch in range(2):
        plain.loss(plain.modules, microbatch).backward()
    torch.testing.assert_close(reduced, [plain.modules[0].get_parameter("word_embeddings.weight").grad])
