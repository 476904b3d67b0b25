"""Simulation, emulation, stragglers and the memory estimate account for a split backward."""

from dataclasses import replace

import pytest

from pipeline.core.actions import Action, Op
from pipeline.hetero.emulator.device import EmulatedDevice
from pipeline.hetero.slowdowns import Pause, Selector
from pipeline.placement import Place, grid
from tests.helpers.executor_parts import observed
from tests.unit.models.test_profiler import BLOCK, memories
from tests.unit.simulation.test_prediction import EMULATED, predicted, write_profile


@pytest.mark.parametrize(("schedule", "bubble"), [("zb-h1", 3 / 27), ("zb-interleaved", 3 / 51)])
def test_simulate_predicts_the_bubble_of_the_paper(schedule, bubble):
    found = predicted(f"{EMULATED} 3 --microbatches 8 --pipeline {schedule}", grid(4, 1))
    assert bubble <= found.makespan_bubble < bubble + 0.01  # messages take some time


def test_a_slow_worker_is_slow_in_both_halves():
    words = f"{EMULATED} 3 --microbatches 8 --pipeline zb-h1"
    plain, slow = (predicted(f"{words} {more}", grid(2, 1)) for more in ("", "--hetero slow:factor=3"))
    assert plain.samples_per_s / slow.samples_per_s == pytest.approx(3, rel=0.01)


def test_recomputation_is_simulated_before_the_input_gradients(tmp_path):
    """The middle stage has eight of ten blocks, whose forwards take 1 ms each, and sets the pace."""
    words = "--pipeline zb-h1 --batch-size 32 --max-steps 2 --partition 1,8,1"
    profile = write_profile(tmp_path)
    plain, again = (predicted(f"{words} {more}", grid(3, 1), profile=profile) for more in ("", "--recompute"))
    assert 32e3 / again.samples_per_s - 32e3 / plain.samples_per_s == pytest.approx(4 * 8, abs=1)


def test_an_emulated_device_gives_each_half_of_a_backward_half_its_time():
    class Clock:
        time = 0.0

        def now(self):
            return self.time

        def wait_until(self, moment):
            self.time = moment

    clock = Clock()
    handlers = observed(
        dict.fromkeys(Op, lambda action: None), EmulatedDevice({Op.FORWARD: 1.0, Op.BACKWARD: 3.0}, clock)
    )
    for op, end in ((Op.BACKWARD_INPUTS, 1.5), (Op.BACKWARD_WEIGHTS, 3.0), (Op.BACKWARD, 6.0)):
        handlers[op](Action(op, 0))
        assert clock.time == end


def test_a_split_backward_pauses_when_a_whole_one_would():
    pause = Pause(Selector(text=""), 0.5, 1.0)
    place = Place(0, 1, "w0")
    whole, inputs, weights = (
        [pause.before(place, Action(op, number), 7) for number in range(20)]
        for op in (Op.BACKWARD, Op.BACKWARD_INPUTS, Op.BACKWARD_WEIGHTS)
    )
    assert 0 < sum(whole) < 20 and inputs == whole and not any(weights)


def test_memory_counts_postponed_microbatches_with_their_gradients():
    """Of the four micro-batches on worker w, w + 1 hold gradients too; the first worker does not split."""
    one = 10 + 2 * 30  # the inputs, and two blocks
    found = memories("zb-h1", 4, replace(BLOCK, parameter_bytes=0, workspace_bytes=0), microbatches=8)
    assert [each.activations // one for each in found] == [4, 6, 7, 8]
