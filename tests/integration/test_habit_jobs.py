"""In several stages, what a script does to its model acts as in a plain loop, or is refused with the reason."""

import re
import sys

import pytest
import torch

from tests.conftest import ROOT, thorough
from tests.helpers.heturun_jobs import heturun
from tests.helpers.scripts.habits import HABITS, REFUSED_IN_STAGES, outcome, plain_loop, script_of

pytestmark = pytest.mark.forkable
WITHOUT_A_LOOP = [name for name in HABITS if script_of(name).between is None]
STATELESS = ["patched_forwards", "parameter_kept_in_a_closure", "gradient_hooks", "hooks_on_a_tied_weight"]
STATELESS += ["features_in_a_list", "hook_on_an_activation"]


def run(directory, api, names, layout, *flags, launcher="local"):
    workers = str(int(layout[0]) * int(layout[2]))
    command = ["-w", workers, "--launcher", launcher, sys.executable, str(ROOT / "tests/helpers/scripts/habits.py")]
    arguments = [str(directory), api, *names, "--", *flags]
    done = heturun(*command, *arguments, cwd=directory, HETURUN_ARGS=f"--placement {layout}")
    assert done.returncode == 0, done.stdout + done.stderr
    return {name: outcome(directory, name) for name in names}


def assert_as_in_a_plain_loop(outcomes, microbatches, refused=REFUSED_IN_STAGES):
    for name, found in outcomes.items():
        if name in refused:
            assert isinstance(found, str) and re.search(refused[name], found) and "\n" not in found, (name, found)
        else:
            assert not isinstance(found, str), (name, found)
            expected = dict(plain_loop(name, microbatches))
            torch.testing.assert_close(
                found, expected, atol=1e-5, rtol=0, msg=lambda text, name=name: f"{name}: {text}"
            )


@pytest.fixture(scope="module")
def outcomes_of_own_loops(tmp_path_factory):
    return run(tmp_path_factory.mktemp("habits"), "loop", HABITS, "2x1", "--partition", "3,3")


@pytest.mark.xdist_group("habits")
@pytest.mark.parametrize("name", HABITS)
def test_a_habit_in_an_own_loop_on_two_stages(outcomes_of_own_loops, name):
    assert_as_in_a_plain_loop({name: outcomes_of_own_loops[name]}, 2)


@thorough
def test_every_habit_in_fit_on_two_stages(tmp_path):
    assert_as_in_a_plain_loop(run(tmp_path, "fit", WITHOUT_A_LOOP, "2x1", "--partition", "3,3"), 1)


@thorough
def test_measuring_the_partition_changes_nothing(tmp_path):
    names = [name for name in WITHOUT_A_LOOP if name not in REFUSED_IN_STAGES]
    assert_as_in_a_plain_loop(run(tmp_path, "fit", names, "3x1"), 1)


@thorough
def test_recomputed_forwards_see_the_state_that_the_forward_saw(tmp_path):
    names = ["moving_state_in_layers", "counter_before_the_layers", "hidden_state_of_one_layer", *STATELESS[:4]]
    names += ["buffers_outside_the_layers", "optimiser_hook_on_the_model"]
    assert_as_in_a_plain_loop(run(tmp_path, "loop", names, "2x1", "--partition", "3,3", "--recompute"), 2)


@thorough
@pytest.mark.parametrize("schedule", ["interleaved", "zb-h1"])
def test_hooks_under_other_schedules(tmp_path, schedule):
    names = [*STATELESS, "moving_state_in_layers", "weights_between_steps", "counter_before_the_layers"]
    refused = {"counter_before_the_layers": "stores calls for the next forward"} if schedule == "interleaved" else {}
    assert_as_in_a_plain_loop(run(tmp_path, "loop", names, "2x1", "--pipeline", schedule), 2, refused)


@thorough
def test_state_outside_the_layers_is_resumed_on_every_stage(tmp_path):
    names = ["state_of_the_root", "buffers_outside_the_layers", "buffer_that_is_resized"]
    assert_as_in_a_plain_loop(run(tmp_path, "resume", names, "2x1", "--partition", "3,3"), 2)


@thorough
def test_changes_between_steps_with_two_pipelines(tmp_path):
    names = ["gradual_unfreezing", "weights_between_steps", "hooks_and_pruning_begun_later", "gradient_hooks"]
    assert_as_in_a_plain_loop(run(tmp_path, "loop", names, "2x2", "--partition", "3,3"), 2)


@thorough
@pytest.mark.parametrize(
    ("name", "layout", "error"),
    [
        ("patched_forwards", "2x1", "closures and globals still refer to the original"),
        ("patched_forwards", "1x2", "does not carry over to a copy"),
        ("features_in_an_object", "1x2", "launcher threads"),
        ("features_in_a_list", "2x1", "changes seen.*launcher threads"),
        ("optimiser_hook_on_the_model", "2x1", "a hook of SGD refers to the model"),
        ("gradient_hooks", "2x1", None),
    ],
)
def test_threads_refuse_what_a_copy_would_break(tmp_path, name, layout, error):
    outcomes = run(tmp_path, "fit", [name], layout, launcher="threads")
    assert_as_in_a_plain_loop(outcomes, 1, {name: error} if error else {})
