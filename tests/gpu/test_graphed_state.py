"""Wherever the user's code keeps a number, a stage with CUDA graphs follows its changes, stays eager, or warns."""

import argparse
import os
import random
import sys
import tempfile
import time
from collections import UserDict
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import ModuleType
from unittest import mock

import numpy as np
import pytest
import torch
from torch import nn

from pipeline.stage.graphs import passes
from pipeline.stage.graphs.capture import Captures
from tests import cuda_stand_in, simulated_gpu
from tests.conftest import thorough
from tests.gpu.test_graphed_passes import GPU, WIDTH, middle_stage, plain, train

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]

BATCHES = 6  # three are eager, and the number changes after the next two
STRENGTH = 1.0
scale = 1.0  # not the attribute of that name, which the layers read


def set_global(name, value):
    globals()[name] = value


def times(read):
    return lambda layer, hidden: hidden * read()


# Each home of a number returns the layer's `extra`, and a function that changes the number.


def in_a_namespace():
    args = argparse.Namespace(beta=1.0, unread=0)
    return times(lambda: args.beta), partial(setattr, args, "beta")


def in_a_later_attribute():
    args = argparse.Namespace()
    return times(lambda: getattr(args, "gamma", 1.0)), partial(setattr, args, "gamma")


def in_an_imported_module():
    knobs = sys.modules["knobs"] = ModuleType("knobs")
    knobs.beta = 1.0

    def read():
        import knobs

        return knobs.beta

    return times(read), partial(setattr, knobs, "beta")


def behind_a_librarys_method():
    optimizer = torch.optim.SGD([torch.zeros(1)], 1.0)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.5)
    optimizer.step()
    return times(lambda: scheduler.get_last_lr()[0]), lambda value: scheduler.step()


def in_an_optimiser():
    optimizer = torch.optim.SGD([torch.zeros(1)], 1.0)
    return times(lambda: optimizer.param_groups[0]["lr"]), lambda value: optimizer.param_groups[0].update(lr=value)


def behind_a_librarys_property():
    shared = torch.multiprocessing.Value("d", 1.0)
    return times(lambda: shared.value), partial(setattr, shared, "value")


def in_a_mapping():
    config = UserDict(loss=UserDict(beta=1.0))
    return times(lambda: config["loss"]["beta"]), partial(config["loss"].__setitem__, "beta")


def in_the_environment():
    os.environ["BETA"] = "1.0"
    return times(lambda: float(os.environ["BETA"])), lambda value: os.environ.update(BETA=str(value))


def in_an_array():
    array = np.ones(3)
    return times(lambda: array[1]), array.fill


def in_a_host_tensor():
    tensor = torch.ones(())
    return times(lambda: tensor), lambda value: tensor.data.fill_(value)


@dataclass(slots=True)
class Slotted:
    beta: float = 1.0

    @property
    def strength(self):
        return STRENGTH


def in_a_slot():
    slotted = Slotted()
    return times(lambda: slotted.beta), partial(setattr, slotted, "beta")


def behind_a_property():
    set_global("STRENGTH", 1.0)
    slotted = Slotted()
    return times(lambda: slotted.strength), partial(set_global, "STRENGTH")


class Reversal(torch.autograd.Function):
    @staticmethod
    def forward(ctx, hidden):
        return hidden.clone()

    @staticmethod
    def backward(ctx, gradient):
        return -STRENGTH * gradient


def in_a_backward():
    set_global("STRENGTH", 1.0)
    return lambda layer, hidden: Reversal.apply(hidden), partial(set_global, "STRENGTH")


def in_a_teachers_mode():
    args = argparse.Namespace(teacher=nn.Dropout(0.5))
    return lambda layer, hidden: args.teacher(hidden), lambda value: args.teacher.eval()


def in_a_global_hook():
    torch.nn.modules.module._global_forward_hooks.clear()
    register = nn.modules.module.register_module_forward_hook
    return plain, lambda value: register(lambda module, inputs, output: output * value)


HOMES = [
    *(in_a_namespace, in_a_later_attribute, in_an_imported_module, behind_a_librarys_method, in_an_optimiser),
    *(behind_a_librarys_property, in_a_mapping, in_the_environment, in_an_array, in_a_host_tensor, in_a_slot),
    *(behind_a_property, in_a_teachers_mode, in_a_backward, in_a_global_hook),
]


def run(home, *, graphs, at=4, batches=BATCHES):
    extra, change = home()
    stage = middle_stage(extra, graphs=graphs, window=1)
    return stage, train(stage, after_update=lambda stage, batch: batch == at and change(0.5), batches=batches)


def compared(home):
    _, expected = run(home, graphs=False)
    stage, actual = run(home, graphs=True)
    return all(map(torch.equal, actual, expected)), stage.passes.replayed, stage.passes.eager_reason


def unread_changes():
    args = argparse.Namespace(beta=1.0, steps=0)
    stage = middle_stage(lambda layer, hidden: hidden * args.beta * layer.scale, graphs=True)

    def change(stage, batch):
        args.steps = batch
        set_global("scale", batch)

    train(stage, after_update=change, batches=20)
    return stage.passes.replayed, stage.passes.eager_reason


def reads_the_clock():
    return times(lambda: 1.0 + (time.time() < 0)), float


def reads_a_large_array():
    array = np.ones(10**6)
    return times(lambda: array[1]), array.fill


def opens_a_file():
    def read():
        with open(__file__) as file:
            return len(file.read(1))

    return times(read), float


def counts_in_a_namespace():
    args = argparse.Namespace(calls=0)

    def read():
        args.calls += 1
        return 1 / args.calls

    return times(read), float


def counts_in_an_array():
    calls = np.zeros(1)
    return times(lambda: 1 / np.add(calls, 1, out=calls)[0]), float


def counts_in_a_host_tensor():
    calls = torch.zeros(())
    return times(lambda: 1 / calls.data.add_(1)), float


def drops_layers():
    args = argparse.Namespace(rng=random.Random(3))
    return times(lambda: 0.5 if args.rng.random() < 0.1 else 1.0), float


def replaces_memory():
    args = argparse.Namespace(centre=torch.zeros(WIDTH, device=GPU))

    def extra(layer, hidden):
        args.centre.data = 0.9 * args.centre.data + hidden.detach().mean(0)
        return hidden - args.centre

    return extra, float


OBSTACLES = {
    drops_layers: "its passes change args.rng",
    replaces_memory: "its passes change args.centre",
    reads_the_clock: "its code uses time.time, in which heturun could not notice a change",
    reads_a_large_array: "its code uses array, in which",
    opens_a_file: "its code uses a file that read opens",
    counts_in_a_namespace: "its passes change args.calls",
    counts_in_an_array: "its passes change calls",
    counts_in_a_host_tensor: "its passes change calls",
}


def keeps_a_centre():
    args = argparse.Namespace(centre=torch.zeros(WIDTH, device=GPU))
    return lambda layer, hidden: hidden - args.centre.lerp_(hidden.detach().mean(0), 0.1), float


def trains_a_teachers_norm():
    teacher = nn.BatchNorm1d(WIDTH, affine=False).to(GPU)
    return lambda layer, hidden: teacher(hidden) + teacher.running_mean, float


def averages_a_teacher():
    teacher = nn.Linear(WIDTH, WIDTH).to(GPU).requires_grad_(False)
    teacher.bias.zero_()
    return lambda layer, hidden: hidden + teacher.bias.lerp_(layer.inner[0].bias.detach(), 0.1), float


def writes_out_of_reach():
    set_global("TOTAL", torch.zeros(WIDTH, device=GPU))
    return lambda layer, hidden: hidden + globals()["total".upper()].add_(0.01), float


def asks_for_a_length():
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.zeros(10**6)))
    return times(lambda: 1e6 / len(loader)), float


def makes_host_tensors():
    def extra(layer, hidden):
        for number in (2.0, 3.0, 4.0, 5.0):
            hidden = hidden / torch.sqrt(torch.tensor(number))
        return hidden

    return extra, float


WRITERS = [asks_for_a_length, keeps_a_centre, trains_a_teachers_norm, averages_a_teacher, writes_out_of_reach]


def try_homes():
    found = {home.__name__: compared(home) for home in (*OBSTACLES, *WRITERS)}
    found["unread"] = unread_changes()
    return found | {home.__name__: compared(home) for home in HOMES}


def test_graphs_follow_a_number_wherever_it_is_kept_and_their_trials_leave_no_trace():
    found = simulated_gpu.run(try_homes)
    assert found.pop("unread") == (20 - 3, None)
    for home, reason in OBSTACLES.items():
        is_equal, replayed, given_reason = found.pop(home.__name__)
        assert (is_equal, replayed) == (True, 0) and reason in given_reason, (home, is_equal, given_reason)
    assert found == dict.fromkeys(found, (True, BATCHES - 3, None))


def in_a_file():
    path = Path(tempfile.mkdtemp()) / "beta"
    path.write_text("1.0")
    return times(lambda: float(path.read_text())), lambda value: path.write_text(str(value))


def in_an_unnamed_global():
    set_global("STRENGTH", 1.0)
    return times(lambda: globals()["strength".upper()]), partial(set_global, "STRENGTH")


class UnnamedReversal(torch.autograd.Function):
    forward = Reversal.__dict__["forward"]

    @staticmethod
    def backward(ctx, gradient):
        return -globals()["strength".upper()] * gradient


def unnamed_in_a_backward():
    set_global("STRENGTH", 1.0)
    return lambda layer, hidden: UnnamedReversal.apply(hidden), partial(set_global, "STRENGTH")


def in_a_replaced_tensor():
    args = argparse.Namespace(class_weight=torch.ones(WIDTH, device=GPU))
    change = lambda value: setattr(args, "class_weight", args.class_weight * value)  # noqa: E731
    return times(lambda kind="class": getattr(args, f"{kind}_weight")), change


def try_unseen_changes():
    found = {}
    for home in (in_a_file, in_an_unnamed_global, unnamed_in_a_backward, in_a_replaced_tensor, makes_host_tensors):
        with mock.patch.object(passes.logger, "warning") as warning:
            stage, _ = run(home, graphs=True, at=8, batches=13)
        found[home.__name__] = stage.passes.replayed, [call.args[0] for call in warning.call_args_list]
    return found


def test_an_eager_trial_finds_a_change_that_the_watch_cannot_see():
    found = simulated_gpu.run(try_unseen_changes)
    assert found.pop("makes_host_tensors") == (13 - 3, [])
    for name, (replayed, warnings) in found.items():
        assert (replayed, len(warnings)) == (11 - 3, 1), name
        cause = "a replay differs" if name == "in_a_replaced_tensor" else "0.5) in place of mul("
        assert cause in warnings[0] and "the updates from 8 on may be wrong" in warnings[0], name


def train_for_long():
    checked = []
    check = Captures.check
    stage = middle_stage(plain, graphs=True, window=1)
    with mock.patch.object(Captures, "check", lambda *args: checked.append(stage.updater.updates) or check(*args)):
        actual = train(stage, batches=340)
    expected = train(middle_stage(plain, graphs=False, window=1), batches=340)
    return checked, all(map(torch.equal, actual, expected))


@thorough
def test_eager_trials_come_at_growing_intervals_and_leave_no_trace():
    assert simulated_gpu.run(train_for_long) == ([7, 11, 19, 35, 67, 131, 231, 331], True)


def train_compiled():
    found = {}
    for at in (None, 8):
        set_global("STRENGTH", 1.0)
        stage = middle_stage(times(lambda: globals()["STRENGTH ".strip()]), graphs=True, window=1, compile=True)
        train(stage, after_update=lambda stage, batch, at=at: batch == at and set_global("STRENGTH", 0.5), batches=21)
        found[at] = stage.passes.replayed, stage.passes.eager_reason
        stage.passes.close()
    return found


@thorough
def test_a_block_that_is_compiled_again_counts_as_a_change():
    (found,) = cuda_stand_in.run_ranks(1, train_compiled)
    assert found == {None: (21 - 3, None), 8: (11 - 3, "one of its blocks had to be compiled again")}
