"""Single actions of the executor, on a real stage and programs that are written out."""

from functools import partial
from threading import Lock
from types import SimpleNamespace

import torch
from torch import nn

from pipeline.core.actions import parse
from pipeline.models.criterion import Classification
from pipeline.models.layered import Block, LayeredModel
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.stage.build import make_stage
from pipeline.stage.executor import Executor
from pipeline.stage.host_timer import HostTimer
from pipeline.stage.protocols import NoMixer
from pipeline.stage.stage import StageOptions
from pipeline.transport.local import local_transports
from tests.helpers.executor_parts import fed
from tests.helpers.pipeline_harness import Job, classification_batch, run_threads, small_mlp
from tests.unit.stage.test_executor import RecordingTransport


def lone_executor(stage_options=None, **options):
    model = small_mlp()
    criterion = Classification()
    sgd = partial(torch.optim.SGD, lr=0.1)
    counts = (len(model.blocks),)
    stage = make_stage(model, counts, 0, sgd, seed=1, criterion=criterion, options=stage_options or StageOptions())
    (transport,) = local_transports(1, timeout_s=60)
    return Executor(stage, transport, position=0, spec=PipelineSpec(stages=1), **options)


def feed(learning_rate=lambda microbatch: 0.0):
    def targets(microbatch):
        labels = classification_batch(microbatch)[1]
        return labels, Classification().count(labels)

    return fed(inputs=lambda m: classification_batch(m)[0], targets=targets, learning_rate=learning_rate)


def test_a_trial_step_has_the_learning_rate_of_the_update_that_it_predicts():
    executor = lone_executor(StageOptions(predicts_weights=True))
    asked = []
    executor.run(parse("L0 F0 L1 F1 B0 P2 B1 D1 U1"), feed(lambda microbatch: asked.append(microbatch) or 0.1))
    assert asked == [1, 1]


def test_an_evaluation_leaves_the_sums_of_training_as_they_were():
    interrupted = lone_executor()
    plain = lone_executor()
    for executor in (interrupted, plain):
        executor.run(parse("L0 F0 B0 U0"), feed())
    evaluated = interrupted.evaluate([parse("L1 F1 L2 F2")], feed())
    expected = plain.stage.passes.take_sums()
    assert evaluated["samples"] == 2 * expected["samples"]
    torch.testing.assert_close(interrupted.stage.passes.take_sums(), expected, rtol=0, atol=0)


def test_an_update_that_is_handed_back_counts_for_the_mixer_and_changes_no_weight():
    executor = lone_executor()
    before = executor.stage.weights.newest.flats[torch.float32].clone()
    hand_back = SimpleNamespace(skips_pass=lambda microbatch, stage: False, skips_update=lambda microbatch: True)
    executor.run(parse("L0 F0 B0 U0"), feed(lambda microbatch: 0.1), hand_back)
    assert executor.mixer.step == 1
    assert torch.equal(executor.stage.weights.newest.flats[torch.float32], before)


def test_no_other_thread_can_see_updated_weights_with_the_step_before():
    guard = Lock()
    was_guarded = []

    class WatchingMixer(NoMixer):
        def updated(self):
            was_guarded.append(guard.locked())

    lone_executor(guard=guard, mixer=WatchingMixer()).run(parse("L0 F0 B0 U0"), feed())
    assert was_guarded == [True]


def test_a_tied_weight_that_is_on_its_way_is_not_changed_by_the_next_update():
    sent = []

    class KeepingTransport(RecordingTransport):
        def send(self, to, channel, microbatch, tensors):
            if channel == "W":
                sent.append((tensors[0], tensors[0].clone()))
            super().send(to, channel, microbatch, tensors)

    blocks = tuple(Block(name, f"{name}.", partial(nn.Linear, 4, 4)) for name in "ab")
    model = LayeredModel("tied", blocks, 0, 0, lambda size: (torch.zeros(size, 4),), ties={"b.weight": "a.weight"})
    batch = ((torch.eye(4),), (torch.arange(4),))
    job = Job(model=model, counts=(1, 1), schedule="gpipe", batch=lambda microbatch: batch)
    run_threads(job, [KeepingTransport(end, stage) for stage, end in enumerate(local_transports(2, timeout_s=60))])
    assert not torch.equal(sent[0][1], sent[-1][1])
    assert all(torch.equal(now, when_sent) for now, when_sent in sent)


def test_after_an_evaluation_the_modules_train_again_and_its_time_is_not_that_of_training():
    timer = HostTimer(record=lambda *span: None)
    executor = lone_executor(observers=[timer])
    executor.run(parse("L0 F0 B0 U0"), feed())
    busy_s = timer.busy_s()
    executor.evaluate([parse("L1 F1")], feed())
    assert timer.busy_s() == busy_s > 0
    assert all(module.training for _, module in executor.stage.modules)
