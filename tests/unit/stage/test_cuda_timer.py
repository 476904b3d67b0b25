"""`CudaTimer` records spans in device time, however far the host has run ahead."""

from dataclasses import dataclass, field
from typing import Any
from unittest.mock import Mock

import pytest

from pipeline.core.actions import Action, Op, parse
from pipeline.core.trace import Recorder, bubble_fraction
from pipeline.report.live_stats import LiveStats
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import forward_only, program
from pipeline.stage.build import make_stage
from pipeline.stage.cuda_timer import CudaTimer
from pipeline.stage.executor import Executor
from pipeline.stage.host_timer import HostTimer
from pipeline.transport.local import local_transports
from tests.helpers.executor_parts import observed
from tests.helpers.pipeline_harness import OPTIMIZERS, Job, cuts, small_mlp


@dataclass
class Device:
    """A fake device with one stream of queued work, and separate clocks for device and host."""

    host_s: float = 100.0
    done_s: float = 0.0  # device time up to which work has finished
    queued_s: float = 0.0  # device time at which all queued work finishes

    def launch(self, seconds: float) -> None:
        self.queued_s += seconds

    def run(self, seconds: float) -> None:
        self.done_s = min(self.done_s + seconds, self.queued_s)

    def synchronize(self) -> None:
        self.host_s += self.queued_s - self.done_s
        self.done_s = self.queued_s

    def stamp(self) -> Stamp:
        return Stamp(self, self.queued_s)


@dataclass
class Stamp:
    device: Device
    at_s: float

    def query(self) -> bool:
        return self.device.done_s >= self.at_s

    def elapsed_time(self, end_event: Stamp) -> float:
        assert self.query() and end_event.query(), "only events that are over can be compared"
        return (end_event.at_s - self.at_s) * 1e3


@dataclass
class Bench:
    device: Device = field(default_factory=Device)
    recorder: Recorder = field(default_factory=lambda: Recorder(pipeline=0, stage=0, steps=2))

    def __post_init__(self) -> None:
        device = self.device
        recorder = self.recorder
        self.clock = CudaTimer(
            stamp=device.stamp, synchronize=device.synchronize, now=lambda: device.host_s,
            record=recorder.record, end_step=recorder.end_step,
        )  # fmt: skip

    def act(self, text: str, seconds: float) -> None:
        (action,) = parse(text)
        handlers = observed({action.op: lambda action: self.device.launch(seconds)}, self.clock)
        handlers[action.op](action)

    def spans(self) -> list[tuple[str, float, float]]:
        return [(str(action), start, end) for _, _, action, start, end in self.recorder.spans()]


def test_spans_use_device_time_when_the_host_queues_ahead() -> None:
    bench = Bench()
    bench.clock.begin()
    for text, seconds in (("F0", 1.0), ("RG0", 0.5), ("B0", 2.0), ("U0", 0.25)):
        bench.act(text, seconds)
    bench.clock.end_step()
    bench.clock.settle()
    assert bench.spans() == [
        ("F0", 100.0, 101.0), ("RG0", 101.0, 101.5), ("B0", 101.5, 103.5), ("U0", 103.5, 103.75)
    ]  # fmt: skip
    assert bench.clock.busy_s() == 3.25
    assert bubble_fraction(bench.recorder.spans()) == pytest.approx(0.5 / 3.75)


def test_reading_the_timer_does_not_wait_for_unfinished_work() -> None:
    bench = Bench()
    bench.clock.begin()
    bench.act("F0", 1.0)
    bench.act("B0", 1.0)
    bench.clock.end_step()
    assert (bench.clock.busy_s(), bench.device.host_s, bench.recorder.spans()) == (0.0, 100.0, [])
    bench.device.run(1.5)
    assert bench.clock.busy_s() == 1.0
    bench.device.run(0.5)
    assert bench.clock.busy_s() == 2.0
    assert bench.device.host_s == 100.0


def run_device(device: Device, seconds: float) -> None:
    device.host_s += seconds
    device.run(seconds)


@pytest.mark.parametrize("step_s", [0.3, 3.0], ids=["sampled steps", "all steps"])
def test_live_times_per_update_are_right_however_the_hosts_lead_varies(step_s: float) -> None:
    bench = Bench()
    device = bench.device
    stats = LiveStats(lambda: (bench.clock.busy_s(), 0.0), now=lambda: device.host_s, finished=bench.clock.finished)
    bench.clock.begin()
    stats.begin(0)
    readings = set()
    for step in range(100):
        bench.act(f"F{step}", step_s / 3)
        bench.act(f"B{step}", 2 * step_s / 3)
        bench.clock.end_step(records_next=False)
        stats.updated(8 * step)
        readings.add(stats.computed())
        lead_s = 0.0 if step % 10 == 9 else 2.5 * step_s  # a progress line empties the queue
        run_device(device, max(0.0, device.queued_s - device.done_s - lead_s))
    readings.remove(None)
    assert len(readings) > 20
    assert [seconds / updates for updates, seconds in readings] == pytest.approx([step_s] * len(readings))
    assert stats.throughput().own_s == pytest.approx(step_s)


def test_the_queued_work_is_estimated_from_earlier_spans_also_within_the_first_step() -> None:
    bench = Bench()
    bench.clock.begin()
    assert bench.clock.queued_s() == bench.clock.microbatch_s() == 0
    for microbatch, forward_s in enumerate([60.0, 1.0, 1.0, 1.0, 1.0]):  # the first forward compiles
        if microbatch == 2:
            bench.device.synchronize()
        bench.act(f"F{microbatch}", forward_s)
        bench.act(f"RG{microbatch}", 0.5)
        bench.act(f"B{microbatch}", 2.0)
    assert bench.clock.microbatch_s() == 3.5
    estimates = []
    for seconds in (0.0, 4.0, 100.0):
        run_device(bench.device, seconds)
        estimates.append(bench.clock.queued_s())
    assert estimates == [10.5, 6.5, 0.0]


def test_steps_end_at_their_position_in_the_stream() -> None:
    bench = Bench()
    bench.clock.begin()
    for step in range(3):
        bench.act(f"F{step}", 1.0)
        bench.act(f"U{step}", 1.0)
        bench.clock.end_step()
    bench.clock.settle()
    assert [text for text, _, _ in bench.spans()] == ["F1", "U1", "F2", "U2"]


def test_begin_excludes_the_time_since_the_previous_run() -> None:
    bench = Bench()
    bench.clock.begin()
    bench.act("F0", 1.0)
    bench.clock.settle()
    bench.device.launch(7.0)  # a validation, say
    bench.clock.begin()
    bench.device.host_s += 2.0  # the host stalls, and the device idles
    bench.device.launch(2.0)
    bench.act("F1", 1.0)
    bench.clock.end_step()
    bench.clock.settle()
    assert bench.spans()[-1] == ("F1", 108.0, 111.0)
    assert bench.clock.busy_s() == 4.0


@pytest.mark.parametrize(("step_s", "most_events"), [(0.01, 130), (2.0, 401)])
def test_sampled_steps_give_the_busy_time_and_the_last_ones_a_timeline(step_s: float, most_events: int) -> None:
    device = Device()
    device.stamp = Mock(wraps=device.stamp)
    bench = Bench(device)
    bench.clock.begin()
    seconds = [step_s] * 100 + [3 * step_s] * 100
    for step, forward_s in enumerate(seconds):
        bench.act(f"RA{step}", 1.0)
        bench.act(f"F{step}", forward_s)
        device.run(100.0)
        bench.clock.end_step(records_next=step >= 197)
    assert device.stamp.call_count <= most_events
    assert bench.clock.busy_s() == pytest.approx(sum(seconds), abs=0.12)  # a change is seen at most six steps late
    assert [text for text, _, _ in bench.spans()] == ["RA198", "F198", "RA199", "F199"]
    assert [end - start for _, start, end in bench.spans()] == pytest.approx([1.0, 3 * step_s] * 2)
    assert bench.spans()[-1][2] == pytest.approx(100.0 + device.done_s)


def test_programs_of_one_step_are_sampled_as_one_series() -> None:
    device = Device()
    device.stamp = Mock(wraps=device.stamp)
    bench = Bench(device)
    for _ in range(100):
        bench.clock.begin()
        for microbatch in range(20):
            bench.act(f"F{microbatch}", 0.001)
        bench.clock.end_step(records_next=False)
        bench.clock.settle()
        device.launch(5.0)  # the caller's own work
    assert device.stamp.call_count < 700
    assert bench.clock.busy_s() == pytest.approx(2.0)


JOB = Job(model=small_mlp(), counts=cuts(8, 1), schedule="1f1b", batches=9)


def executor_on(device: Device, timer, after_update) -> Executor:
    """Return an executor whose forwards take 1 s, backwards 2 s and updates 0.5 s on `device`."""
    job = JOB
    seconds = {"forward": 1.0, "backward": 2.0, "update": 0.5, "evaluate": 4.0}

    class Slow:
        def __init__(self, stage: Any) -> None:
            self._stage = stage

        def __getattr__(self, name: str) -> Any:
            if name in seconds:
                device.launch(seconds[name])
            return getattr(self._stage, name)

    stage: Any = Slow(
        make_stage(job.model, job.counts, 0, OPTIMIZERS["sgd"],
                   seed=0, criterion=job.criterion)
    )  # fmt: skip
    return Executor(
        stage,
        local_transports(1)[0],
        position=0,
        spec=PipelineSpec(stages=1),
        observers=[timer],
        after_update=after_update,
    )


def test_executor_with_a_timer_reports_the_devices_busy_time() -> None:
    bench = Bench()
    executor = executor_on(bench.device, bench.clock, lambda microbatch: bench.clock.end_step())
    executor.run(program(SCHEDULES["1f1b"], PipelineSpec(stages=1, microbatches=2), 0, range(4)), JOB.feed())
    bench.clock.settle()
    assert bench.clock.busy_s() == 4 * 3.0 + 2 * 0.5
    actions = [text for text, _, _ in bench.spans() if text[0] in "FBU"]
    assert actions == ["F0", "B0", "F1", "B1", "U1", "F2", "B2", "F3", "B3", "U3"]
    executor.evaluate([forward_only(PipelineSpec(stages=1), 0, range(1))], JOB.feed())
    assert bench.clock.busy_s() == 4 * 3.0 + 2 * 0.5, "a validation is no training"


def test_busy_time_is_known_while_the_program_runs() -> None:
    seen: list[float] = []
    recorded: list[Action] = []
    timer = HostTimer(record=lambda action, start, end: recorded.append(action))
    executor = executor_on(Device(), timer, lambda microbatch: seen.append(timer.busy_s()))
    executor.run(program(SCHEDULES["1f1b"], PipelineSpec(stages=1), 0, range(3)), JOB.feed())
    assert 0 < seen[0] < seen[1] < seen[2] == timer.busy_s()
    assert recorded[-1] == Action(Op.UPDATE, 2)


@pytest.mark.parametrize(("backward_s", "computed_s"), [(15.0, 6.0), (5.0, 5.0)])
def test_a_backward_that_waits_for_the_all_reduce_counts_only_as_long_as_the_others(backward_s, computed_s) -> None:
    bench = Bench()
    bench.clock.begin()
    for text, seconds in {"F0": 1.0, "F1": 2.0, "B0": 3.0, "RO1": 0.0, "B1": backward_s, "R1": 0.5, "U1": 1.0}.items():
        bench.act(text, seconds)
    bench.clock.end_step()
    bench.clock.settle()
    assert bench.clock.busy_s() == pytest.approx(7 + computed_s)
    assert bench.clock.reduce_s() == pytest.approx(0.5 + backward_s - computed_s)


@pytest.mark.parametrize("busy_steps", [4, 300])
@pytest.mark.parametrize("busy_pass", ["F", "B"])
def test_a_busy_start_does_not_skew_the_later_compute_time(busy_pass, busy_steps) -> None:
    bench = Bench()
    device = bench.device
    delayed = {0, 1, 2, 3}
    bench.clock = CudaTimer(
        stamp=device.stamp, synchronize=device.synchronize, record=lambda *_: None, end_step=lambda: None,
        reduces_early=lambda: step not in delayed, delay_reduce=lambda: delayed.add(step + 1),
    )  # fmt: skip
    bench.clock.begin()
    busy_s = []
    for step in range(3 * busy_steps + 20):
        seconds = {"F": 0.01, "RO": 0.0, "B": 0.02 if step in delayed else 0.07, "U": 0.0}
        if step < busy_steps:
            seconds[busy_pass] += 0.04
        for op, span_s in seconds.items():
            bench.act(f"{op}{step}", span_s)
        bench.clock.end_step(records_next=False)
        device.run(1.0)
        busy_s.append(bench.clock.busy_s())
    first = round(1.25 * busy_steps) + 15
    assert (busy_s[-1] - busy_s[first]) / (len(busy_s) - 1 - first) == pytest.approx(0.03)
    assert len(delayed) < 30


def test_the_exchange_of_counts_is_a_wait_for_the_replicas_and_the_wait_for_data_is_not() -> None:
    bench = Bench()
    bench.clock.begin()

    def load(action):
        bench.device.launch(5.0)
        bench.clock.waiting_for_replicas(lambda: bench.device.launch(2.0))

    observed({Op.LOAD: load}, bench.clock)[Op.LOAD](Action(Op.LOAD, 0))
    bench.act("F0", 1.0)
    bench.clock.end_step()
    bench.clock.settle()
    assert (bench.clock.busy_s(), bench.clock.reduce_s()) == (1.0, 2.0)
