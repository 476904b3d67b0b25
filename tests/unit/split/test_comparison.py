"""When a stage is compared with the program's own model, and what counts as a difference."""

import pytest
import torch

from pipeline.split.comparison import Tolerances, Verdict, compare, is_due
from pipeline.split.guide import Follower
from pipeline.split.stage_trial import Results, StageTrial

TOLERANCES = Tolerances(alike=1e-5, unlike=1e-2)


def results(second=2.0, *, device="A100", **fields):
    """Return the results of two layers."""
    values = {
        "layers": [("first", [[1.0]]), ("second", [[second]])],
        "outputs": {"3": [[second]]},
        "backwards": {},
        "failed_backwards": {},
        "leaves": 4,
        "hooks": 0,
        "has_drawn_on_gpu": False,
        "arithmetic": [device, "host", 1],
        "has_16_bits": False,
        "deviations": [],
    }
    return Results(**values | fields)


def verdict(ours, theirs, again=None, *, on_equal_inputs=(1.0, 1.0), by_rounding=0.0):
    """The last two are the second layer's errors when the stage follows the program, and when that adds rounding."""

    def here(guide):
        return StageTrial((), (again or ours)._replace(deviations=[[0.0, 0.0], [by_rounding] * 2]))

    def there(layers):
        return theirs._replace(outputs=ours.outputs, deviations=[[0.0, 0.0], on_equal_inputs])

    return compare(ours, theirs, TOLERANCES, here, there)


def test_comparisons_become_rarer_down_to_one_in_a_few_hundred_calls():
    assert [call for call in range(2, 1100) if is_due(call)] == [2, 4, 8, 16, 32, 64, 128, 256, 512, 768, 1024]


def test_the_first_layer_that_differs_is_named():
    assert verdict(results(), results(2.001)) == Verdict(difference="the result of second")
    assert verdict(results(), results(outputs={"3": [[3.0]]})).difference == "the result of the code after second"
    assert verdict(results(), results(layers=results().layers[:1])).difference == "the result of second"


def test_rounding_and_noise_raise_no_alarm():
    assert verdict(results(), results(2.001, device="T4")) == Verdict()
    assert verdict(results(), results(2.001), again=results(2.0005)) == Verdict()
    assert "different results each time" in verdict(results(), results(3.0), again=results(1.0)).obstacle


def test_dropout_cannot_be_compared_only_on_unlike_gpus():
    ours = results(has_drawn_on_gpu=True)
    assert verdict(ours, results(3.0, device="T4")) == Verdict(
        obstacle="different GPU models draw different random numbers, for example in dropout"
    )
    assert verdict(ours, results(3.0, arithmetic=["A100", "other host", 8])).difference == "the result of second"


@pytest.mark.parametrize("order", [1, -1])
def test_a_backward_that_fails_on_one_side_differs(order):
    sides = [results(backwards={"Scaling": [[1.0]]}), results(failed_backwards={"Scaling": "KeyError"})]
    assert verdict(*sides[::order]) == Verdict(difference="the backward pass of Scaling")


def test_a_backward_that_fails_on_both_sides_does_not_count_as_equal():
    failed = results(failed_backwards={"Scaling": "KeyError"})
    assert verdict(failed, failed) == Verdict(obstacle="the backward pass of Scaling fails in a trial run (KeyError)")


@pytest.mark.parametrize(
    ("on_equal_inputs", "by_rounding", "expected"),
    [
        ((0.001, 0.001), 0.0, Verdict()),
        ((0.02, 0.02), 0.0, Verdict(difference="the result of second")),
        ((0.005, 0.005), 0.0, Verdict(doubt="the result of second")),
        ((0.3, 0.001), 0.0, Verdict(doubt="the result of second")),
        ((0.05, 0.05), 0.01, Verdict(doubt="the result of second")),
    ],
    ids=["rounding has built up", "far beyond rounding", "close to it", "a few elements", "a sensitive layer"],
)
def test_unlike_devices_are_judged_by_each_layer_on_equal_inputs(on_equal_inputs, by_rounding, expected):
    theirs = results(3.0, device="T4")
    assert verdict(results(), theirs, on_equal_inputs=on_equal_inputs, by_rounding=by_rounding) == expected


def test_an_autocast_inside_the_forward_gets_the_tolerance_of_16_bits_on_unlike_devices_only():
    ours = results(has_16_bits=True)
    assert verdict(ours, results(2.04, device="T4", has_16_bits=True)) == Verdict()
    assert verdict(ours, results(2.04, has_16_bits=True)).difference


def test_a_follower_measures_and_overwrites_a_result_and_restores_one_that_outlives_the_trial():
    table = torch.ones(100)
    table[7] = 6.0
    follower = Follower([[torch.ones(1, 100)]])
    with follower.undo:
        follower.after_layer([table.expand(3, 100)])
        assert table[7] == 1
    assert table[7] == 6
    assert follower.deviations == [[0.5, 0.0]]
