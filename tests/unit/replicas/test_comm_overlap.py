"""Overlap of communication with the next forward, which waits only for the parameters that it needs."""

import threading
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from typing import Any, ClassVar

import pytest
import torch
from torch import Tensor, nn

from pipeline.cli import parse_resnet
from pipeline.core.actions import parse
from pipeline.core.peers import Group, server
from pipeline.errors import PeerLost
from pipeline.replicas.background import InlineRunner, ThreadRunner
from pipeline.replicas.comm_overlap import EarlyGradients, IncomingVector
from pipeline.replicas.flat_params import StageVector
from pipeline.replicas.mixers import Mixer, ReceivingMixer
from pipeline.replicas.p2p.tcp import TcpCommunicator
from pipeline.replicas.parameter_server.shard_store import ShardStore, serve
from pipeline.replicas.sync_driver import CommContext, MixStats
from pipeline.replicas.synchroniser_reducer import SynchroniserReducer
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.stage.build import make_stage
from pipeline.stage.executor import Executor
from pipeline.stage.host_timer import HostTimer
from pipeline.stage.optim.factory import make_optimizer
from pipeline.stage.optim.gradient_stash import GradientStash
from pipeline.stage.protocols import NoMixer, NoReducer
from pipeline.stage.stage import OptimizerFactory, Stage, StageOptions
from pipeline.stage.weights import Weights
from pipeline.sync import make_synchroniser
from pipeline.sync.comm_ops import Payload
from pipeline.sync.protocol import BaseSynchroniser
from pipeline.transport.local import local_transports
from tests.helpers.executor_parts import fed
from tests.helpers.pipeline_harness import Job, assert_equal, classification_batch, run_threads, small_mlp
from tests.unit.replicas.test_p2p import KEY, PATIENCE_S, communicators
from tests.unit.stage.test_equivalence import bert_job, mlp_job


class LazyReducer(NoReducer):
    """A reducer that delivers each gradient only when it is waited for; until then the gradient is NaN."""

    def __init__(self, weights: Weights) -> None:
        self._weights = weights
        self.asked: list[int] = []

    def finish(self) -> None:
        here = list(self._weights.gradients)
        there = [None if gradient is None else torch.full_like(gradient, torch.nan) for gradient in here]

        def wait(count: int) -> None:
            self.asked.append(count)
            for slot, own, place in zip(self._weights.slots, here, there, strict=True):
                if place is not None and slot.offset + slot.size <= count:
                    place.copy_(own)

        self._weights.gradients[:] = there
        self._weights.pending = wait


JOBS = {
    "one stage": mlp_job(1, "gpipe", microbatches=4),
    "gpipe": mlp_job(2, "gpipe", microbatches=4, optimizer="adamw", batchnorm=True),
    "1f1b": mlp_job(3, "1f1b", microbatches=4),
    "pipedream": mlp_job(3, "pipedream", batches=7),
    "pipedream, recomputed": mlp_job(3, "pipedream", batches=7, options=StageOptions(recompute=True)),
    "several stages a worker": mlp_job(4, "interleaved", stages_per_worker=2, microbatches=4),
    "tied": bert_job(2, "1f1b", microbatches=2, optimizer="adamw"),
    "clipped": mlp_job(2, "1f1b", microbatches=2, options=StageOptions(max_norm=0.1)),
    "bf16": mlp_job(2, "1f1b", microbatches=2, optimizer="adamw", options=StageOptions(amp=torch.bfloat16)),
}


@pytest.mark.parametrize("name", JOBS)
def test_deferred_gradients_give_the_same_result(name: str) -> None:
    """Weights and optimiser state are bitwise equal."""

    def trained(job: Job) -> dict[str, Tensor]:
        return run_threads(job, local_transports(job.workers, stages_per_worker=job.stages_per_worker, timeout_s=60))[1]

    job = JOBS[name]
    assert_equal(trained(replace(job, reducer=LazyReducer)), trained(job), tolerance=0)


def stage_of(optimizer: OptimizerFactory | str = "sgd") -> Stage:
    model = small_mlp()
    rule = make_optimizer(optimizer, learning_rate=0.1, weight_decay=0.01) if isinstance(optimizer, str) else optimizer
    return make_stage(model, (len(model.blocks),), 0, rule, seed=7, criterion=JOBS["1f1b"].criterion)


def step(stage: Stage, number: int) -> None:
    inputs, targets = classification_batch(number)
    stage.forward(number, inputs, targets, JOBS["1f1b"].criterion.count(targets))
    stage.backward(number)


@pytest.mark.parametrize("optimizer", ["sgd", "adamw", "lars", "lamb", "adam", "rmsprop", "adagrad", "signum"])
def test_every_optimiser_can_update_parameters_incrementally(optimizer: str) -> None:
    states = []
    for late in (False, True):
        stage = stage_of(optimizer)
        reducer = LazyReducer(stage.weights) if late else NoReducer()
        for number in range(4):
            step(stage, number)
            reducer.finish()
            stage.update(0.1 / (1 + number))
        weights = stage.state.model_state().values()
        moments = [
            each for state in stage.updater.optimizer_states for each in state.values() if isinstance(each, Tensor)
        ]
        states.append([tensor.clone() for tensor in (*weights, *moments)])
    assert all(torch.equal(one, other) for one, other in zip(*states, strict=True))


def test_forward_waits_for_gradients_block_by_block() -> None:
    stage = stage_of()
    reducer = LazyReducer(stage.weights)
    step(stage, 0)
    reducer.finish()
    stage.update(0.1)
    assert reducer.asked == [], "nobody needs the weights yet"
    step(stage, 1)
    last = stage.weights.slots[-1]
    assert len(reducer.asked) > 4 and reducer.asked == sorted(set(reducer.asked))
    assert reducer.asked[-1] == last.offset + last.size


def test_wait_inside_a_forward_is_recorded_as_a_separate_span() -> None:
    """The wait does not count as busy time either."""
    stage = stage_of()
    spans = []
    inputs, targets = classification_batch(0)
    feed = fed(
        inputs=lambda microbatch: inputs,
        targets=lambda microbatch: (targets, JOBS["1f1b"].criterion.count(targets)),
        computed_loss=lambda microbatch: setattr(stage.passes, "paused_s", stage.passes.paused_s + 100.0),
    )
    timer = HostTimer(
        record=lambda action, start, end: spans.append((str(action), start, end)),
        paused_s=lambda: stage.passes.paused_s,
    )
    (transport,) = local_transports(1, timeout_s=PATIENCE_S)
    executor = Executor(stage, transport, position=0, spec=PipelineSpec(stages=1), observers=[timer])
    executor.run(iter(parse("L0 F0 B0 U0 L1 F1 B1 U1")), feed)
    assert [name for name, *_ in spans] == ["L0", "C0", "F0", "B0", "U0", "L1", "C1", "F1", "B1", "U1"]
    assert all(end - start == pytest.approx(100.0) for name, start, end in spans if name.startswith("C"))
    assert timer.busy_s() == pytest.approx(sum(end - start for name, start, end in spans if name[0] in "FBU"))


def test_concurrent_state_copy_sees_the_complete_update() -> None:
    """Another thread copies the weights while the forward is halfway through the model."""
    stage = stage_of()
    plain = stage_of()
    reducer = LazyReducer(stage.weights)
    for each in (stage, plain):
        step(each, 0)
    reducer.finish()
    for each in (stage, plain):
        each.update(0.1)
    copies: list[dict[str, Tensor]] = []

    def weights_of(each: Stage) -> dict[str, Tensor]:
        leaves = each.weights.newest.leaves
        return {name: leaves[slot].detach().clone() for name, slot in each.weights.slot_of.items()}

    def copy(*_: object) -> None:
        thread = threading.Thread(target=lambda: copies.append(weights_of(stage)), daemon=True)
        thread.start()
        thread.join(PATIENCE_S)
        assert copies, "the copy waits for the forward to end"

    middle = stage.chunks[0].blocks[3].module
    assert isinstance(middle, nn.Module)
    middle.register_forward_pre_hook(copy)
    step(stage, 1)
    step(plain, 1)  # autograd would detect weights modified since the forward
    assert_equal(copies[0], weights_of(plain), tolerance=0)
    gradients = zip(stage.weights.gradients, plain.weights.gradients, strict=True)
    assert all(torch.equal(one, other) for one, other in gradients if one is not None and other is not None)


# --- with parameter servers


class SingleReplicaGroups:
    """A fake coordinator client for a job with a single replica."""

    live = (0,)
    fenced = False
    generations: ClassVar[dict] = {}
    lost_servers = frozenset[int]()

    def ready(self, step: int, scope: str = "") -> Future[Group]:
        future: Future[Group] = Future()
        future.set_result(Group(step, (0,)))
        return future

    def nobody(self, *_: Any) -> Any:
        raise AssertionError("there are no waves")

    clock = pushed = nobody


class StallingStore(ShardStore):
    """A server that replies with two slices and holds back the rest until the model's first block has run."""

    def __init__(self, stage: Stage, stream: str) -> None:
        super().__init__()
        self._stream = stream
        self._left = 2
        self._go_on = threading.Event()
        stage.chunks[0].blocks[0].module.register_forward_hook(lambda *_: self._go_on.set())

    def ask(self) -> None:
        """Start holding back slices again."""
        self._left = 2
        self._go_on.clear()

    def answer(self, stream: str, peer: int, payload: Payload) -> Payload | None:
        if stream == self._stream:
            self._left -= 1
            assert self._left >= 0 or self._go_on.wait(PATIENCE_S), "the forward has not begun"
        return super().answer(stream, peer, payload)


@contextmanager
def connected_to(store: ShardStore) -> Iterator[tuple[CommContext, ThreadRunner]]:
    """Connect a single replica to a server with `store`; yield its context and a background runner."""
    with communicators(1) as (p2p,):
        there = TcpCommunicator(server(0), KEY, timeout_s=PATIENCE_S)
        runner = ThreadRunner("exchanging", longest_s=PATIENCE_S)
        serve(there, store)
        p2p.set_peers({server(0): there.address}, {}, 0)
        yield CommContext(SingleReplicaGroups(), p2p, MixStats(), 0, 0, shares=(1.0,)), runner
        runner.close()
        there.close()


def sync_with(stage: Stage, kind: str) -> BaseSynchroniser:
    sync = make_synchroniser(parse_resnet(["--kvstore", kind, "--slice-bytes", "512"]))
    vector = StageVector(stage)
    sync.begin(vector.read(), vector.parts)
    return sync


def test_forward_starts_with_the_first_slices_of_the_mean_gradient() -> None:
    stage = stage_of()
    plain = stage_of()
    store = StallingStore(stage, "mean")
    with connected_to(store) as (comm_context, runner):
        sync = sync_with(stage, "dist_sync")
        mixer = NoMixer()
        reducer = SynchroniserReducer(
            stage.weights, StageVector(stage), sync, comm_context, mixer, background_runner=runner
        )
        for number in range(3):
            step(stage, number)
            store.ask()
            reducer.finish()
            stage.update(0.1)
            mixer.updated()
        stage.chunks[0].blocks[0].module(torch.zeros(1, 12))
        found = stage.state.model_state()
    for number in range(3):
        step(plain, number)
        plain.update(0.1)
    assert_equal(found, plain.state.model_state(), tolerance=0)


def test_forward_starts_with_the_first_slices_of_the_servers_weights() -> None:
    """The result equals that of waiting for all slices."""
    states = []
    for kind in (ReceivingMixer, Mixer):
        stage = stage_of(GradientStash)
        store = StallingStore(stage, "step") if kind is ReceivingMixer else ShardStore()
        with connected_to(store) as (comm_context, runner):
            vector = StageVector(stage, gradients=True)
            sync = sync_with(stage, "dist_async")
            background = runner if kind is ReceivingMixer else InlineRunner()
            mixer = kind(vector, sync, comm_context, guard=nullcontext(), background=background)
            for number in range(3):
                mixer.request(0.1)
                step(stage, number)
                stage.update(0.1)
                mixer.updated()
                if isinstance(store, StallingStore):
                    store.ask()
                mixer.mix()
            stage.chunks[0].blocks[0].module(torch.zeros(1, 12))
            states.append({name: tensor.clone() for name, tensor in stage.state.model_state().items()})
    assert_equal(*states, tolerance=0)
    assert all(not torch.equal(states[0][name], begun) for name, begun in stage_of().state.model_state().items())


class CountingStore(ShardStore):
    """A server that counts the slices that it has updated."""

    steps = 0

    def answer(self, stream: str, peer: int, payload: Payload) -> Payload | None:
        self.steps += stream == "step"
        return super().answer(stream, peer, payload)


def trained_on_servers(kind: type[Mixer], late: frozenset[str] | None) -> tuple[dict[str, Tensor], list[float]]:
    """Return the weights after three updates, and the fraction of each that the server applied before the U action.

    With `late` None, no gradient is sent early.
    """
    stage = stage_of(GradientStash)
    store = CountingStore()
    parts = []
    with connected_to(store) as (comm_context, runner):
        vector = StageVector(stage, gradients=True)
        sync = sync_with(stage, "dist_async")

        def early(send: Any) -> EarlyGradients:
            return EarlyGradients(stage.weights, vector, late=late, send=send, background=runner)

        mixer = kind(
            vector, sync, comm_context, guard=nullcontext(), background=runner, early=None if late is None else early
        )
        for number in range(3):
            mixer.request(0.1 / (1 + number))
            step(stage, number)
            runner.start(lambda: None).result()
            parts.append(store.steps / max(1, len(sync.slices)) - number)
            stage.update(0.0)
            mixer.updated()
            mixer.wait()
            mixer.mix()
        state = {name: tensor.clone() for name, tensor in stage.state.model_state().items()}
        runner.start(lambda: None).result()
    assert {changes for *_, changes in store.ledger()} == {3}
    return state, parts


@pytest.mark.parametrize("kind", [Mixer, ReceivingMixer])
@pytest.mark.parametrize("tied", [False, True])
def test_servers_update_the_last_layers_while_the_backward_runs(
    kind: type[Mixer], tied: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The result is bitwise that of sending afterwards. The first update is not early: it initialises the servers."""
    monkeypatch.setattr("pipeline.replicas.comm_overlap.LEAST", 1)
    late = frozenset({stage_of().weights.slots[0].name} if tied else ())
    found, (first, *others) = trained_on_servers(kind, late)
    assert first == 0 and all(0.5 < part < 1 if tied else part == 1 for part in others)
    assert_equal(found, trained_on_servers(Mixer, None)[0], tolerance=0)


def test_incoming_vector_keeps_undelivered_elements_and_raises_errors() -> None:
    runner = ThreadRunner("bringing", longest_s=PATIENCE_S)
    some = IncomingVector(torch.zeros(4))
    some.fill_with(lambda: some.put(torch.ones(2)), runner)
    some.wait(4)
    assert some.x.tolist() == [1, 1, 0, 0]

    def fill_with() -> None:
        for _ in range(2):  # the second pass is a retry after a broken connection
            other.begin()
            other.put(torch.full((2,), 5.0))
        other.put(torch.full((1,), 6.0))
        raise PeerLost("gone")

    other = IncomingVector(torch.zeros(4))
    other.fill_with(fill_with, runner)
    other.wait(3)
    assert other.x.tolist() == [5, 5, 6, 0]
    with pytest.raises(PeerLost, match="gone"):
        other.wait(4)
    runner.close()
