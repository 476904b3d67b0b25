"""The pace of updates, for a host and a GPU on a virtual clock."""

from itertools import cycle, islice
from statistics import median

import pytest

from pipeline.core.actions import Action, Op
from pipeline.errors import PeerOverdue
from pipeline.stage.update_pace import UpdatePace
from pipeline.transport import device_wait
from pipeline.transport.device_wait import DeviceWaiter
from tests.helpers.executor_parts import observed

LAUNCH_S = 0.0005  # the host's time for a pass or an update


class Event:
    def __init__(self, machine):
        self.machine = machine
        self.reached_at = max(machine.time_s, machine.busy_until)

    def query(self):
        return self.reached_at <= self.machine.time_s

    def synchronize(self):
        assert self.query()

    def elapsed_time(self, later):
        assert later.query()
        return 1e3 * (later.reached_at - self.reached_at) * (1 + self.machine.drift)


class Machine:
    """One worker. `leads_s` is the work that the GPU had left at each update, `idle_s` its wait for each batch."""

    def __init__(self):
        self.time_s = self.busy_until = self.drift = 0.0
        self.leads_s = []
        self.idle_s = []
        self.pace = UpdatePace(lambda: Event(self), DeviceWaiter(timeout_s=20), now=self.monotonic)

    def monotonic(self):
        return self.time_s

    def sleep(self, seconds):
        self.time_s += max(seconds, 0.0002)

    def wait_for_gpu(self):
        self.time_s = max(self.time_s, self.busy_until)

    def train(
        self,
        passes_s,
        *,
        loads_s=(0.0,),
        backward_s=0.0,
        update_s=LAUNCH_S,
        after_update=lambda number: None,
        reads=(),
    ):
        """`reads` names the places where the host reads a value from the GPU."""

        def read(place):
            if place in reads:
                self.wait_for_gpu()

        def load(action):
            self.sleep(next(loads))
            read("load")

        def forward(action):
            read("mask")
            self.sleep(LAUNCH_S)
            self.idle_s.append(max(0.0, self.time_s - self.busy_until))
            self.busy_until = max(self.time_s, self.busy_until) + passes_s[action.microbatch] / 3
            read("loss")

        def backward(action):
            self.busy_until = max(self.time_s, self.busy_until) + 2 * passes_s[action.microbatch] / 3
            self.sleep(backward_s)

        def update(action):
            self.leads_s.append(self.busy_until - self.time_s)
            read("step")
            self.sleep(update_s)

        loads = cycle(loads_s)
        handlers = {Op.LOAD: load, Op.FORWARD: forward, Op.BACKWARD: backward, Op.UPDATE: update}
        paced = observed(handlers, self.pace)
        self.wait_for_gpu()
        self.pace.begin()
        for number in range(len(passes_s)):
            for op in handlers:
                paced[op](Action(op, number))
            read("callback")
            after_update(number)


@pytest.fixture
def machine(monkeypatch):
    machine = Machine()
    monkeypatch.setattr(device_wait, "time", machine)
    return machine


@pytest.mark.parametrize("drift", [0.0, 0.01, -0.01])
def test_updates_are_launched_shortly_before_they_are_due_however_the_clocks_drift(machine, drift):
    machine.drift = drift  # it adds up to two passes
    machine.train([0.1] * 200)
    assert min(machine.leads_s[3:]) > 0.005 and max(machine.leads_s) < 0.015
    assert max(machine.idle_s[3:]) == 0


@pytest.mark.parametrize("drift", [0.002, -0.002])
def test_drift_is_corrected_although_the_host_is_launching_whenever_the_gpu_reaches_a_mark(machine, drift):
    machine.drift = drift
    machine.train([0.2] * 300, loads_s=(0.06,), backward_s=0.1)
    assert max(machine.idle_s[5:]) == 0
    assert max(machine.leads_s[5:]) < 0.06 + 0.02


def test_a_callers_loop_hides_the_launch_of_its_update(machine):
    for _ in range(5):
        machine.train([0.1], update_s=0.025)
    assert 0.025 < min(machine.leads_s[2:]) <= max(machine.leads_s) < 0.04


def test_a_fast_gpu_keeps_several_passes_queued(machine):
    machine.train([0.003] * 100)
    assert min(machine.leads_s[20:]) > 3 * 0.003
    assert max(machine.leads_s) < 0.015


def test_the_lead_covers_the_longest_recent_load(machine):
    machine.train([0.1] * 40, loads_s=(0.06, 0.0, 0.0, 0.01))
    assert max(machine.idle_s[5:]) == 0
    assert max(machine.leads_s[5:]) < 0.08


def test_one_long_load_is_forgotten(machine):
    machine.train([0.1] * 30, loads_s=[0.0] * 5 + [1.0] + [0.0] * 24)
    assert max(machine.leads_s[16:]) < 0.015


def test_uneven_passes_leave_the_gpu_busy_and_less_than_one_pass_queued(machine):
    machine.train(list(islice(cycle([0.15, 0.05, 0.1]), 60)))
    assert max(machine.idle_s[5:]) == 0
    assert max(machine.leads_s) < 0.15 - 0.05 + 0.015


def test_a_gpu_that_turns_slow_and_recovers_is_followed(machine):
    machine.train([0.1] * 10 + [0.3] * 10 + [0.1] * 10)
    assert max(machine.leads_s) < 0.3
    assert max(machine.leads_s[14:]) < 0.015
    assert sum(machine.idle_s[3:]) < 0.005


def test_a_validation_is_no_part_of_a_launch(machine):
    machine.train([0.1] * 5)
    machine.sleep(10.0)
    machine.train([0.1] * 5)
    assert max(machine.leads_s) < 0.015


def test_progress_lines_that_wait_for_the_gpu_do_not_lengthen_the_lead(machine):
    machine.train([0.1] * 60, after_update=lambda number: machine.wait_for_gpu() if number % 3 == 2 else None)
    assert max(machine.leads_s) < 0.015


def test_a_callback_that_is_slow_at_every_update_is_hidden(machine):
    machine.train([0.1] * 20, after_update=lambda number: machine.sleep(0.04))
    assert max(machine.idle_s[5:]) == 0


@pytest.mark.parametrize("drift", [0.0, 0.0005, -0.0005])
@pytest.mark.parametrize("place", ["load", "mask", "loss", "step", "callback"])
def test_a_read_from_the_gpu_in_every_update_does_not_lengthen_the_lead(machine, place, drift):
    machine.drift = drift  # it adds up to half a pass
    machine.train([0.3] * 1000, reads=[place])
    assert max(machine.leads_s) < 0.035
    assert max(machine.idle_s[3:]) < 0.003


def test_loading_stays_hidden_if_the_forward_reads_from_the_gpu(machine):
    machine.train([0.1] * 500, loads_s=(0.06,), reads=["mask"])
    assert median(machine.leads_s) < 0.075
    assert sum(machine.idle_s) < 0.02 * machine.time_s


@pytest.mark.parametrize("place", ["load", "callback"])
def test_host_work_that_turns_slower_is_hidden_again(machine, place):
    work_s = [0.03] * 20 + [0.08] * 200
    if place == "load":
        machine.train([0.1] * len(work_s), loads_s=work_s)
    else:
        machine.train([0.1] * len(work_s), after_update=lambda number: machine.sleep(work_s[number]))
    assert max(machine.idle_s[130:]) == 0


def test_after_one_very_long_load_fewer_than_two_passes_are_queued(machine):
    machine.train([0.1] * 30, loads_s=[0.0] * 5 + [1.0] + [0.0] * 24)
    assert max(machine.leads_s) < 2 * 0.1


def test_a_gpu_that_hangs_ends_the_wait_with_an_error(machine):
    with pytest.raises(PeerOverdue, match="waited 20 s for its GPU to finish an earlier backward"):
        machine.train([0.1] * 5 + [1000.0, 0.1])
