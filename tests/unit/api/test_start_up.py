"""Tracing, checking and measuring a model: what they cost, what they refuse, and that they leave no trace."""

import copy
import gc
import json
import os
import threading
import weakref
from functools import partial
from itertools import count
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import heturun
from pipeline.errors import UserError
from pipeline.frontend.options import resolve_options
from pipeline.models.boundary import to_host_data
from pipeline.models.layered import build_blocks
from pipeline.models.profiler import SizeProbe, profile_blocks
from pipeline.models.replay.blocks import fused
from pipeline.models.replay.cut import CutOptions, cut
from pipeline.train.loop.fit_loop import FitLoop
from tests.conftest import ROOT
from tests.helpers.log_capture import logged_lines
from tests.helpers.model_families import FAMILIES
from tests.helpers.scripts.habits import Layer, Moving, Net, X, Y, cross_entropy, through
from tests.helpers.threaded_jobs import task_for_threads, train_in_threads

IN_PLACE = CutOptions(in_place=True)


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def profile(model):
    def make_step(named):
        return torch.optim.SGD([each for _, each in named], 1.0).step

    return profile_blocks(model, batch=4, device="cpu", clock=count().__next__, repeats=1, make_step=make_step)


def all_probes(model, **arguments):
    layered = cut(model, (X[:2], Y[:2]), options=IN_PLACE, **arguments)
    assert layered.check([0, 2, 4]) == ""
    profile(layered)
    SizeProbe(layered).sizes(8)
    assert layered.recipe.least_samples == 1


def fit_in_threads(model, stages, monkeypatch, **options):
    """Return the blocks per stage of a job on `X` and `Y`."""
    options = {"batch_size": 8, "microbatches": 2, "log_level": "info"} | options
    arguments = {name: options.pop(name) for name in ("val", "check") if name in options}
    settings = resolve_options(options, []).settings
    plans = []
    run = FitLoop.run
    monkeypatch.setattr(FitLoop, "run", lambda self: (plans.append(self.plan), run(self)))
    train_in_threads(settings, task_for_threads(model, (X, Y), settings, **arguments), pipelines=1, stages=stages)
    return plans[0].counts


# --- no trace


class Restless(Moving):
    """Also has extra state, and renormalises its weight in the forward."""

    def get_extra_state(self):
        return {"calls": self.calls}

    def set_extra_state(self, state):
        self.calls = state["calls"]

    def forward(self, x):
        self.a.weight.data.mul_(0.9)
        self.b.bias.data = self.b.bias.data + 1
        return super().forward(x)


@pytest.mark.parametrize(
    "start",
    [
        lambda model, optimizer, loss: all_probes(model, loss=loss),
        lambda model, optimizer, loss: heturun.fit(model, (X, Y), loss=loss, optimizer=optimizer, dry_run=True),
        lambda model, optimizer, loss: heturun.fit(model, (X, Y), loss=loss, optimizer=optimizer, measure="p.json"),
        lambda model, optimizer, loss: heturun.Pipeline(model, optimizer, loss=loss).batches((X, Y)),
    ],
    ids=["stages", "dry run", "profile", "one stage"],
)
def test_start_up_changes_nothing(start, request):
    model = Net(Restless).eval()
    teacher = Layer().requires_grad_(False)
    seen = []
    optimizer = torch.optim.AdamW(model.parameters())
    cross_entropy(model, (X, Y)).backward()
    optimizer.step()
    optimizer.register_step_pre_hook(lambda *_: pytest.fail("a hook of the optimiser has run"))
    model.head.weight.register_post_accumulate_grad_hook(lambda _: pytest.fail("a hook of a weight has run"))
    model.layers[1].register_forward_hook(lambda layer, inputs, output: seen.append(model.head.weight.shape))

    def loss(model, batch):
        total = cross_entropy(model, batch)
        teacher.a.weight.data.mul_(0.5)
        return total + teacher(batch[0]).mean()

    def state():
        gradients = [] if "one stage" in request.node.name else [each.grad for each in model.parameters()]
        modules = [(part.training, sorted(vars(part)), len(part._forward_hooks)) for part in model.modules()]
        values = model.state_dict(), teacher.state_dict(), gradients, optimizer.state_dict()["state"]
        return copy.deepcopy(values), (modules, len(seen), [id(each) for each in model.parameters()])

    values, rest = state()
    start(model, optimizer, loss)
    torch.testing.assert_close(state()[0], values, rtol=0, atol=0)
    assert state()[1] == rest


# --- cost


def test_one_layers_weights_and_inner_activations_exist_at_a_time(request):
    gc.disable()  # which must not be needed
    request.addfinalizer(gc.enable)

    class Watched(Layer):
        def forward(self, x):
            inner = self.a(x).tanh()
            earlier = sum(call.args[0]() is not None for call in log.call_args_list)
            with torch._C.DisableTorchFunction():  # so that looking loads no weight
                log(
                    weakref.ref(inner.untyped_storage()),
                    earlier,
                    sum(each.a.bias.stride() == (1,) for each in log.layers),
                )
            return x + self.b(inner)

    model, log = Net(Watched), Mock()  # an object of a library, which no probe restores
    log.layers = model.layers
    all_probes(model)
    assert log.call_count > 20 and {call.args[1:] for call in log.call_args_list} == {(0, 1)}


def test_a_repeated_layer_is_measured_once():
    class Counted(Layer):
        def forward(self, x):
            log(self)
            return super().forward(x)

    model = Net(Counted)
    log = Mock()
    model.layers[2].a = nn.Linear(6, 12)
    model.layers[2].b = nn.Linear(12, 6)
    layered = cut(model, (X, Y), options=IN_PLACE)
    log.reset_mock()
    costs = profile(layered)
    calls = [sum(call.args[0] is layer for call in log.call_args_list) for layer in model.layers]
    assert calls == [4, 1, 4, 1] and costs[4].forward_s == costs[1].forward_s > 0
    assert costs[4].activation_bytes == costs[1].activation_bytes < costs[3].activation_bytes


def test_every_phase_is_logged_and_the_check_can_be_left_out(monkeypatch):
    with logged_lines() as lines:
        fit_in_threads(Net(), 2, monkeypatch)
    phases = [
        "tracing the model",
        "measuring the blocks, to balance the stages",
        "checking the stages against the whole model",
    ]
    assert [line for line in lines if line in phases] == phases
    with logged_lines() as lines:
        fit_in_threads(Net(), 2, monkeypatch, check=False, partition="3,3")
    assert not any(line.startswith("checking") for line in lines)


def test_a_plain_sequential_sends_one_activation():
    model = nn.Sequential(*(part for _ in range(4) for part in (nn.Linear(6, 6), nn.ReLU())))
    layered = heturun.cut(model, (X, Y))
    outputs = fused(build_blocks(layered, 0, 4, 0)[:3])(layered.sample(8))
    assert sum(each.is_floating_point() for each in outputs) == 1


# --- the check


class Noisy(Layer):
    """Stands for a kernel whose rounding differs between runs."""

    noise = 1e-3

    def forward(self, x):
        return super().forward(x) * (1 + self.noise * torch.tensor(list(os.urandom(6))) / 255)


def test_the_check_tolerates_kernels_that_are_not_deterministic():
    assert len(heturun.cut(Net(Noisy), (X, Y)).blocks) == 6
    with pytest.raises(UserError, match=r"different results each time it runs .* check=False"):
        heturun.cut(Net(type("Random", (Noisy,), {"noise": 10.0})), (X, Y))


def test_a_lost_gradient_is_found_without_a_backward(monkeypatch):
    def without_graphs(header):
        return to_host_data(header._replace(have_graphs=[False] * len(header.have_graphs)))

    monkeypatch.setattr("pipeline.models.replay.tape.to_host_data", without_graphs)
    with pytest.raises(UserError, match=r"in stages, the gradient of layers\.3\.b\.bias differs"):
        heturun.cut(Net(), (X, Y))


def test_a_failure_in_stages_is_one_line_with_its_place():
    def body(net, x):
        cache = []
        for layer in net.layers:
            x = layer(x, cache) + cache[-1]
        return x

    class Appending(Layer):
        def forward(self, x, cache):
            cache.append(1.0)
            return super().forward(x)

    with pytest.raises(
        UserError, match=r"^Net cannot be cut: when run in stages, it fails .*IndexError.*test_start_up.py:\d+\); "
    ):
        heturun.cut(Net(Appending, body), (X, Y))


class Store(threading.local):
    """Holds a skip connection outside the model, as fairscale's and torchgpipe's `@skippable` layers do."""

    tensor = None


STORE = Store()


class Stashing(Layer):
    def forward(self, x):
        STORE.tensor = x
        return super().forward(x)


class Reading(Layer):
    def forward(self, x):
        return super().forward(x) + STORE.tensor


class Popping(Layer):
    def forward(self, x):
        return super().forward(x) + vars(STORE).pop("tensor")


def with_skip(user, *, whole):
    """Return four layers with a skip from the first to the last, or else to the third."""
    torch.manual_seed(0)
    return nn.Sequential(Stashing(), *([Layer(), Layer(), user()] if whole else [Layer(), user(), Layer()]))


@pytest.mark.parametrize("user", [Popping, Reading])
@pytest.mark.parametrize(("whole", "remedy"), [(True, "or use one stage"), (False, "such as 3,1 on two stages")])
def test_a_skip_through_a_store_is_refused_at_once_with_a_layout_that_works(user, whole, remedy):
    layered = cut(with_skip(user, whole=whole), (X[:2], Y[:2]), options=IN_PLACE)
    with pytest.raises(UserError, match=remedy) as caught:
        profile(layered)
        layered.check([0, 2])
    assert ("--partition" in str(caught.value)) != whole
    with pytest.raises(UserError, match=f"cannot be cut: .*a store of their own.*{remedy}"):
        layered.check([0, 2])
    assert layered.check([0] if whole else [0, 3]) == ""


class Matrices(nn.Module):
    def __init__(self):
        super().__init__()
        self.matrices = nn.ParameterList(torch.eye(6) for _ in range(3))

    def forward(self, x):
        return torch.linalg.multi_dot([x, *self.matrices])


@pytest.mark.parametrize(
    ("model", "reason"),
    [
        (Matrices(), r"such as matrices\.0, are used as plain parameters; to split it, make each layer an nn\.Module"),
        (nn.Sequential(nn.Tanh(), nn.Linear(6, 6)), "its only layer with weights is 1"),
    ],
    ids=["plain parameters", "one layer"],
)
def test_a_single_block_is_refused_with_the_reason(model, reason, monkeypatch):
    with pytest.raises(UserError, match=f"a single block, .*{reason}.*; use one stage"):
        fit_in_threads(model, 2, monkeypatch)


def only_for_training(net, x):
    return through(net, x) if net.training else None


def test_evaluation_mode_is_not_run_unless_something_is_evaluated(monkeypatch):
    def body(net, x):
        modes(net.training)
        return through(net, x)

    modes = Mock()
    fit_in_threads(Net(body=body), 2, monkeypatch)
    assert {call.args for call in modes.call_args_list} == {(True,)}


def test_a_loss_that_fails_in_evaluation_mode_is_refused_only_if_it_is_evaluated(monkeypatch):
    assert len(heturun.cut(Net(body=only_for_training), (X, Y)).blocks) == 6
    with pytest.raises(UserError, match=r"the loss of Net fails in evaluation mode \(TypeError"):
        fit_in_threads(Net(body=only_for_training), 2, monkeypatch, val=(X, Y))


def test_a_given_example_is_traced_in_place_of_the_first_samples():
    def loss(model, batch):
        sizes(len(batch[0]))
        return F.cross_entropy(model(batch[0]), batch[1])

    sizes = Mock()
    heturun.fit(Net(), (X, Y), loss=loss, example=(X[:3], Y[:3]), microbatches=1)
    traced, *tested, trained = (call.args[0] for call in sizes.call_args_list)
    assert (traced, tested[:3], tested[-2:], trained) == (3, [6, 2, 3], [2, 4], 8)
    assert {1, 8} <= set(tested[3:-2])  # on meta tensors


# --- what is split


def test_a_model_that_is_called_twice_gets_a_warning_with_the_remedy():
    with logged_lines() as lines:
        heturun.cut(Net(), (X, X), loss=lambda model, batch: (model(batch[0]) - model(batch[1])).square().mean())
    assert any("a second time" in line and "call the model once" in line for line in lines)
    with logged_lines() as lines:
        heturun.cut(FAMILIES["t5"].model(), FAMILIES["t5"].batch(2, False))  # whose embedding is called twice
    assert not any("a second time" in line for line in lines)


@pytest.mark.parametrize(("side", "least"), [(3, 2), (5, 1)])
def test_batchnorm_takes_one_image_if_that_has_several_values_per_channel(side, least):
    model = nn.Sequential(nn.Conv2d(1, 2, 3), nn.BatchNorm2d(2), nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(2, 3))
    assert heturun.cut(model, (torch.randn(2, 1, side, side), Y[:2])).recipe.least_samples == least


def test_a_buffer_that_is_assigned_anew_is_not_confused_with_later_tensors(monkeypatch):
    def body(net, x):
        for layer in net.layers:
            x = layer(x) * torch.stack([torch.arange(6) != special for special in range(6, 18)]).all(0)
        return x

    assert fit_in_threads(Net(Moving, body), 2, monkeypatch, partition="3,3", epochs=20) == (3, 3)


def test_a_layer_that_the_first_forward_replaces_trains_on_one_stage_and_is_named_on_two(monkeypatch):
    def body(net, x):
        for index in () if net.is_rebuilt else range(4):
            other = Layer()
            other.a, other.b, net.layers[index] = net.layers[index].a, net.layers[index].b, other
        net.is_rebuilt = True
        return through(net, x)

    model = Net(body=body)
    model.is_rebuilt, plain = False, copy.deepcopy(model)
    plain.body = through
    with pytest.raises(UserError, match=r"the forward pass replaces layers\.0; run the model once"):
        fit_in_threads(model, 3, monkeypatch)
    heturun.fit(model, (X, Y), optimizer="sgd", learning_rate=0.1)
    cross_entropy(plain, (X, Y)).backward()
    torch.optim.SGD(plain.parameters(), 0.1).step()
    torch.testing.assert_close(model.state_dict(), plain.state_dict())


class Level(nn.Module):
    def __init__(self, depth):
        super().__init__()
        self.layers = nn.ModuleList(Layer() for _ in range(depth))

    def forward(self, x):
        return through(self, x)


def levels():
    """Four blocks in release 3f12d12, whose profile of them is a fixture."""
    return nn.Sequential(*map(Level, (1, 2, 12, 1)))


def test_large_levels_of_layers_are_split():
    names = [block.name for block in heturun.cut(levels(), (X, Y)).blocks]
    assert names == ["0", "1.layers.0", "1.layers.1", *(f"2.layers.{index}" for index in range(12)), "3"]


@pytest.mark.parametrize(("given", "counts"), [("2,2", (3, 13)), ("3,1", (15, 1)), ("8,8", (8, 8))])
def test_a_partition_of_whole_levels_keeps_its_cuts(given, counts, monkeypatch):
    assert fit_in_threads(levels(), 2, monkeypatch, partition=given) == counts


def test_a_profile_of_whole_levels_still_balances_the_stages(monkeypatch):
    path = Path(ROOT, "tests/releases/3f12d12/profile/levels.json")
    assert fit_in_threads(levels(), 2, monkeypatch, profile=path) in {(1, 15), (3, 13), (15, 1)}


@pytest.mark.parametrize(
    "start",
    [
        lambda model, loss: heturun.fit(model, (X, Y), loss=loss, argv=[]),
        lambda model, loss: heturun.cut(model, (X, Y), loss=loss),
        lambda model, loss: heturun.Pipeline(model, torch.optim.SGD(model.parameters()), loss=loss).batches((X, Y)),
    ],
    ids=["fit", "cut", "Pipeline"],
)
@pytest.mark.parametrize(
    ("loss", "expected"),
    [
        (nn.CrossEntropyLoss(), r"loss=CrossEntropyLoss takes \(output, target\)"),
        (F.cross_entropy, r"loss=cross_entropy takes \(output, target\)"),
        (partial(F.mse_loss, reduction="mean"), r"loss=mse_loss takes \(output, target\)"),
        (lambda output: output.mean(), "too many positional arguments"),
        (lambda model, inputs, labels: model(inputs).mean(), "missing a required argument: 'labels'"),
        ("mse", "loss is a str"),
    ],
)
def test_a_loss_that_does_not_take_the_model_and_the_batch_is_refused(start, loss, expected):
    with pytest.raises(UserError, match=expected + r".*expected a function \(model, batch\)"):
        start(Net(), loss)


def test_a_profile_leaves_two_samples_to_a_loss_that_squeezes():
    def loss(model, batch):
        return F.binary_cross_entropy_with_logits(model(batch[0]).squeeze(), batch[1])

    model = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1))
    data = torch.randn(8, 3), torch.rand(8)
    heturun.fit(model, data, loss=loss, learning_rate=0.1, batch_size=4, measure="p.json")
    assert json.loads(Path("p.json").read_text())["conditions"]["batch"] == 2
