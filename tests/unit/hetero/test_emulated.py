"""Emulated compute (--emulate): ops take the configured time, and the model trains and pickles like any other."""

import copy
import pickle
from pathlib import Path
from typing import Any

import pytest
import torch

from pipeline.cluster.world import join_world
from pipeline.core.actions import Action, Op
from pipeline.errors import UserError
from pipeline.hetero.emulator.device import EmulatedDevice
from pipeline.hetero.emulator.model import EmulatedBlock, EmulatedCriterion, emulated_model, samples
from pipeline.hetero.emulator.spec import Emulation, parse_emulate
from pipeline.hetero.parse import parse_profile
from pipeline.hetero.straggler import make_straggler
from pipeline.models.layered import build_blocks
from pipeline.models.partition import choose_partition, needs_profile
from pipeline.placement import Place
from pipeline.settings import Settings
from pipeline.stage.stage import StageOptions
from pipeline.train.emulated import make_emulated
from pipeline.train.run import train
from pipeline.transport.local import local_transports
from tests.helpers.executor_parts import observed
from tests.helpers.pipeline_harness import Job, Unsplit, assert_equal, run_threads
from tests.helpers.scripts.tiny_task import losses, tiny_settings

ROOT = Path(__file__).resolve().parents[3]


DURATIONS_S = {Op.FORWARD: 0.002, Op.BACKWARD: 0.003}


class FakeClock:
    """A fake clock that advances only when it is waited on."""

    def __init__(self) -> None:
        self.time_s = 0.0

    def now(self) -> float:
        return self.time_s

    def wait_until(self, moment: float) -> None:
        self.time_s = max(self.time_s, moment)


def block(emulation: Emulation) -> EmulatedBlock:
    torch.manual_seed(0)
    return EmulatedBlock(emulation)


def batch(microbatch: int) -> tuple[tuple[torch.Tensor, ...], tuple[torch.Tensor, ...]]:
    rows = samples(4, microbatch)
    return (rows,), (rows[:, 0],)


def emulated_job(stages: int, schedule: str, **options: Any) -> Job:
    model = emulated_model(stages, Emulation(0.5, 1.0, 0.01))
    return Job(
        model=model, counts=(1,) * stages, schedule=schedule, criterion=EmulatedCriterion(), batch=batch, **options
    )  # fmt: skip


@pytest.mark.parametrize(
    ("text", "expected"), [("2,3", Emulation(2, 3, 1)), ("0.5, 1, 10", Emulation(0.5, 1, 10)), ("0,0", Emulation(0, 0))]
)
def test_parse_emulate_reads_times_and_megabytes(text: str, expected: Emulation) -> None:
    assert parse_emulate(text) == expected


@pytest.mark.parametrize("text", ["", "2", "2,3,4,5", "two,3", "-1,3", "2,3,0", "2,inf", "nan,1"])
def test_invalid_emulate_value_is_a_one_line_error(text: str) -> None:
    with pytest.raises(UserError, match=r"^--emulate .*: expected .* as in 2,3 or 2,3,10$"):
        Settings(emulate=text)


def test_compile_with_emulate_is_rejected() -> None:
    with pytest.raises(UserError, match="--compile cannot be used with --emulate"):
        Settings(emulate="2,3", compile=True)


def test_only_forward_and_backward_take_the_emulated_time() -> None:
    watch = FakeClock()
    done = []

    def handler(action: Action) -> None:
        done.append(action)

    ops = (Op.FORWARD, Op.BACKWARD, Op.UPDATE)
    handlers = observed(dict.fromkeys(ops, handler), EmulatedDevice(DURATIONS_S, watch))
    times = []
    for op in ops:
        handlers[op](Action(op, 7))
        times.append(watch.time_s)
    assert times == [pytest.approx(0.002), pytest.approx(0.005), pytest.approx(0.005)]
    assert done == [Action(op, 7) for op in ops]


def test_real_compute_counts_towards_the_emulated_time() -> None:
    watch = FakeClock()

    def compute(action: Action) -> None:
        watch.time_s += 0.0015

    observed({Op.FORWARD: compute}, EmulatedDevice({Op.FORWARD: 0.002}, watch))[Op.FORWARD](Action(Op.FORWARD, 0))
    assert watch.time_s == pytest.approx(0.002)


class OversleepingClock(FakeClock):
    """A fake clock that oversleeps each wait by `late_s`."""

    late_s = 0.0005

    def wait_until(self, moment: float) -> None:
        if moment > self.time_s:
            self.time_s = moment + self.late_s


def run_ops(watch: FakeClock, walked: tuple[Op, ...], took_s: dict[Op, float]) -> list[float]:
    """Run the ops, each keeping the host busy for `took_s`, and return their end times in ms."""

    def handler(action: Action) -> None:
        watch.time_s += took_s.get(action.op, 0.0)

    handlers = observed(dict.fromkeys(walked, handler), EmulatedDevice(DURATIONS_S, watch))
    times = []
    for op in walked:
        handlers[op](Action(op, 0))
        times.append(round(watch.time_s * 1e3, 6))
    return times


def test_late_sleeps_and_updates_are_made_up_for_by_the_next_op() -> None:
    step = (Op.FORWARD, Op.BACKWARD, Op.UPDATE)
    times = run_ops(OversleepingClock(), step * 100, {Op.FORWARD: 0.0001, Op.BACKWARD: 0.0002, Op.UPDATE: 0.0003})
    assert times[:6] == [2.5, 5.5, 5.8, 7.5, 10.5, 10.8]
    assert times[-2] == 500.5, "100 steps of 5 ms, the last of which ended late"


def test_real_compute_can_exceed_the_emulated_time() -> None:
    steps = (Op.FORWARD, Op.BACKWARD) * 10
    assert run_ops(FakeClock(), steps, {Op.FORWARD: 0.009})[-1] == pytest.approx(90, abs=10)


def test_slowdown_factor_is_exact_despite_oversleeping() -> None:
    watch = OversleepingClock()
    device = EmulatedDevice(DURATIONS_S, watch)
    straggler = make_straggler(
        parse_profile("slow:factor=2"), Place(0, 0, "w0"), seed=0, device=torch.device("cpu"), clock=device
    )
    assert straggler is not None
    handlers = observed({op: lambda action: None for op in (Op.FORWARD, Op.BACKWARD)}, straggler, device)
    for microbatch in range(100):
        for op, handler in handlers.items():
            handler(Action(op, microbatch))
    assert watch.time_s == pytest.approx(1.0005), "100 steps of 10 ms, the last of which was noticed late"


def test_loading_overlaps_device_time_but_mixing_does_not() -> None:
    ops = (Op.FORWARD, Op.BACKWARD, Op.UPDATE, Op.MIX, Op.LOAD, Op.FORWARD)
    took = {Op.UPDATE: 0.0002, Op.MIX: 0.0004, Op.LOAD: 0.001}
    assert run_ops(OversleepingClock(), ops, took) == [2.5, 5.5, 5.7, 6.1, 7.1, 7.9]


def test_time_spent_waiting_for_peers_is_not_made_up() -> None:
    ops = (Op.FORWARD, Op.RECV_GRADIENT, Op.BACKWARD)
    assert run_ops(OversleepingClock(), ops, {Op.RECV_GRADIENT: 0.0003}) == [2.5, 2.8, 6.3]
    assert run_ops(OversleepingClock(), ops, {Op.RECV_GRADIENT: 0.01}) == [2.5, 12.5, 16.0]


def test_at_most_10_ms_of_a_host_stall_are_made_up() -> None:
    watch = OversleepingClock()
    watch.late_s = 3.0
    assert run_ops(watch, (Op.FORWARD,) * 7, {}) == [3002] * 6 + [6004], "10 ms of it are"


def test_the_gradient_is_that_of_the_summed_squares() -> None:
    module = block(Emulation(0, 0, 0.001))
    x = samples(8, 1).requires_grad_()
    y = module(x)
    assert torch.equal(y[:, 0], x[:, 0])
    y[:, 1].mean().backward()
    weight = module.weight.detach().clone().requires_grad_()
    terms = (weight[None] - x.detach()[:, :1]).square() / 2  # (batch, weights)
    torch.testing.assert_close(y[:, 1].detach(), terms.detach().mean(1))
    terms.sum(1).mean().backward()
    torch.testing.assert_close(module.weight.grad, weight.grad)


@pytest.mark.parametrize("megabytes", [0.001, 1.0, 3.0])
def test_weights_are_as_large_as_asked(megabytes: float) -> None:
    (module,) = build_blocks(emulated_model(1, Emulation(0, 0, megabytes)), 0, 1, 0)
    assert sum(parameter.nbytes for parameter in module.parameters()) == megabytes * 1e6


def test_model_pickles_and_is_partitioned_one_block_per_stage() -> None:
    model = pickle.loads(pickle.dumps(emulated_model(4, Emulation(1, 2, 0.01))))
    assert not needs_profile(model, None, (1, 1, 1, 1))
    assert choose_partition(model, None, (1, 1, 1, 1)) == (1, 1, 1, 1)
    modules = build_blocks(model, 1, 3, 5)
    assert torch.equal(modules[1].weight, build_blocks(model, 0, 4, 5)[2].weight)  # type: ignore[arg-type]
    copy.deepcopy(modules[0])


@pytest.mark.parametrize(("schedule", "microbatches"), [("gpipe", 4), ("1f1b", 4), ("dp", 1)])
def test_pipelined_equals_unsplit(schedule: str, microbatches: int) -> None:
    job = emulated_job(1 if schedule == "dp" else 3, schedule, microbatches=microbatches)
    _, state = run_threads(job, local_transports(len(job.counts), timeout_s=60))
    assert_equal(state, Unsplit(job).train(), tolerance=1e-5)


@pytest.mark.parametrize("options", [StageOptions(recompute=True), StageOptions(amp=torch.bfloat16)])
def test_recompute_and_amp_work(options: StageOptions) -> None:
    executors, state = run_threads(emulated_job(2, "pipedream", options=options), local_transports(2, timeout_s=60))
    assert len(executors) == 2 and all(tensor.isfinite().all() for tensor in state.values())


def test_replicas_that_see_other_samples_drift_apart() -> None:
    modules = [block(Emulation(0, 0, 0.01)) for _ in range(2)]
    for number, module in enumerate(modules):
        module(samples(4, number))[:, 1].mean().backward()
    first, second = (module.weight.grad for module in modules)
    assert not torch.equal(first, second)


@pytest.mark.parametrize("task", ["resnet", "bert"])
def test_the_loss_of_a_whole_run_falls(tmp_path: Path, task: str) -> None:
    settings = tiny_settings(
        tmp_path, emulate="0.2,0.2,0.1", max_steps=30, epochs=9, task=task, learning_rate=0.02,
        model="bert-base" if task == "bert" else "resnet18",
    )  # fmt: skip
    made = make_emulated(settings, stages=1, pipelines=1)
    assert made.train.size == 8 * 30 and made.val is None
    train(settings, made, join_world(None, timeout_s=60, directory=ROOT))
    curve = losses(tmp_path)
    assert len(curve) == 30 and curve[-1] < 0.5 * curve[0]


def test_epoch_has_100_updates_by_default() -> None:
    settings = Settings(emulate="2,3", batch_size=4, accumulate=2)
    assert make_emulated(settings, stages=2, pipelines=4).train.size == 4 * 4 * 2 * 100
    settings = Settings(emulate="2,3", batch_size=4, optimizer="lbsgd", macrobatch_size=40)
    assert make_emulated(settings, stages=2, pipelines=4).train.size == 4 * 4 * 3 * 100


def test_emulated_blocks_take_their_time_each(tmp_path: Path) -> None:
    def seconds(**options: Any) -> float:
        clock = FakeClock()
        settings = tiny_settings(tmp_path, emulate="2,3,0.01", max_steps=2, epochs=1, **options)
        train(
            settings,
            make_emulated(settings, stages=1, pipelines=1, clock=clock),
            join_world(None, timeout_s=60, directory=ROOT),
        )
        return clock.time_s

    assert seconds(emulate_blocks=6) == pytest.approx(6 * seconds())
    with pytest.raises(UserError, match="--emulate-blocks needs --emulate"):
        Settings(emulate_blocks=6)


def test_an_emulated_stage_lasts_as_long_as_its_blocks() -> None:
    clock = FakeClock()
    by_stage = {0: {Op.FORWARD: 5 * DURATIONS_S[Op.FORWARD]}, 3: {Op.FORWARD: 2 * DURATIONS_S[Op.FORWARD]}}
    forward = observed({Op.FORWARD: lambda action: None}, EmulatedDevice(DURATIONS_S, clock, by_stage=by_stage))
    for stage, expected in ((0, 0.010), (3, 0.014)):
        forward[Op.FORWARD](Action(Op.FORWARD, 0, stage))
        assert clock.time_s == pytest.approx(expected)


@pytest.mark.parametrize(
    ("host_s", "warnings"),
    [([0.05] * 300, 1), ([3.0] + [0.001] * 1000, 0), ([0.015] * 1000, 0)],
    ids=["overloaded", "a_slow_first_pass", "within_the_emulated_time"],
)
def test_a_host_that_keeps_overrunning_the_emulated_times_warns_once(capsys, host_s, warnings) -> None:
    watch = FakeClock()

    def compute(action: Action) -> None:
        watch.time_s += host_s[action.microbatch]

    forward = observed({Op.FORWARD: compute}, EmulatedDevice({Op.FORWARD: 0.02}, watch))[Op.FORWARD]
    for number in range(len(host_s)):
        forward(Action(Op.FORWARD, number))
    assert capsys.readouterr().err.count("the cores, and not the times of --emulate") == warnings
