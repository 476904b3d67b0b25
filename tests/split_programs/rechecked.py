"""Programs that only the repeated comparison tells from one process, and those in which it must raise no alarm."""

import itertools
import os
import random
import threading

import numpy as np
import torch
from torch import nn
from torch.overrides import TorchFunctionMode

from tests.split_programs.habit import batch, habit, plain_loss, train
from tests.split_programs.loops import Layer, Net


def gain():
    return getattr(gain, "value", 1.0)


class Annealed(Layer):
    def forward(self, x):
        return super().forward(x) * gain()


def train_and_change(model, change, *, after_calls, steps=4):
    calls = itertools.count(1)
    return train(model, between=lambda: next(calls) == after_calls and change(), steps=steps)


@habit(
    "2,1,2",
    refusal="layers.1 on stage 1 differs from that of the script's original model at call 8, "
    "but still matched at call 4",
    alone=True,
)
def a_functions_attribute_changes(folder):
    model = Net(dropout=0.2)
    model.layers[1] = Annealed(dropout=0.2)
    train_and_change(model, lambda: setattr(gain, "value", 0.999), after_calls=5)


@habit("2,1,2")
def an_attribute_of_the_model_changes(folder):
    model = Net(dropout=0.2)
    return train_and_change(model, lambda: setattr(model.layers[1], "gain", 0.999), after_calls=5)


@habit(refusal="at call 768, but still matched at call 512", alone=True)
def a_setting_changes_late(folder):
    model = Net()
    model.layers[0] = Annealed()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with torch.no_grad():
        for call in range(1, 800):
            gain.value = 1.0 if call < 600 else 0.5
            model(*batch())
    optimizer.step()


class Doubled(Layer):
    def forward(self, x):
        return 2 * super().forward(x)


@habit(refusal="the result of layers.0 on stage 0 differs")
def a_layer_changes_its_class(folder):
    model = Net()
    train_and_change(model, lambda: setattr(model.layers[0], "__class__", Doubled), after_calls=1)


class Rounding(TorchFunctionMode):
    def __torch_function__(self, function, types, args=(), kwargs=None):
        result = function(*args, **(kwargs or {}))
        return result.bfloat16().float() if function is torch.tanh else result


@habit(refusal="at call 5, but still matched at call 4")
def validation_runs_under_a_function_mode(folder):
    model = Net()
    train(model)
    with torch.no_grad(), Rounding():
        model.eval()(*batch())


class Local(Layer):
    def forward(self, x):
        return super().forward(x) * self.local.gain


def with_local_gain(value):
    model = Net()
    model.layers[0] = Local()
    model.layers[0].local = threading.local()
    model.layers[0].local.gain = value
    return model


@habit(refusal="at call 2, but still matched at call 1")
def a_thread_local_changes_after_a_repeated_start(folder):
    model = with_local_gain(1.0)
    train_and_change(model, lambda: setattr(model.layers[0].local, "gain", 0.5), after_calls=1)


@habit(refusal="after the stages re-ran the program's start-up code, probably because a file was edited", alone=True)
def a_repeated_start_builds_another_model(folder):
    train(with_local_gain(0.5 if "SERVING" in os.environ else 1.0))


class Reversal(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        return -gain() * gradient


class Reversing(Layer):
    def forward(self, x):
        return Reversal.apply(super().forward(x))


@habit(refusal="the backward pass of Reversal on stage 0 differs", alone=True)
def a_setting_of_a_backward_changes(folder):
    model = Net()
    model.layers[0] = Reversing()
    train_and_change(model, lambda: setattr(gain, "value", 0.5), after_calls=2)


class Picky(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        assert gradient.abs().max() < 1, "too large"  # as a trial's gradients are
        return gradient


class PickyLayer(Layer):
    def forward(self, x):
        return Picky.apply(super().forward(x))


@habit(says="because the backward pass of Picky fails in a trial run (AssertionError: too large)")
def a_backward_fails_in_every_trial(folder):
    model = Net()
    model.layers[0] = PickyLayer()
    return train(model)


@habit("2,2,1", tolerance=0)
def comparisons_change_no_weight_buffer_or_generator(folder):
    model = Net(batch_norm=True, dropout=0.2)
    nn.utils.spectral_norm(model.layers[0].up)
    model.embedding.max_norm = 1.0
    np.random.seed(0)
    return train(model, steps=9), torch.get_rng_state(), random.random(), np.random.rand()


@habit()
def comparisons_come_between_the_calls_of_one_backward(folder):
    return train(Net(batch_norm=True, dropout=0.2), lambda model: sum(plain_loss(model) for _ in range(5)))


class Frugal(Layer):
    """Fails if the program has fetched more than its own weights."""

    def forward(self, x):
        fetched = [
            weight
            for weight in self.model[0].parameters()
            if type(weight) is nn.Parameter and "_handle" in vars(weight)
        ]
        assert len(fetched) <= len(list(self.parameters()))
        return super().forward(x)


@habit("4,1")
def a_comparison_fetches_one_layer_at_a_time(folder):
    model = Net()
    model.layers = nn.ModuleList(Frugal() for _ in model.layers)
    for layer in model.layers:
        layer.model = [model]
    return train(model)


class Initialising(Layer):
    """A hook scales its first results, and then removes itself."""

    def __init__(self):
        super().__init__()
        self.register_forward_hook(Initialising.initialise)

    def initialise(self, inputs, result):
        scaled = result / inputs[0].std()
        self._forward_hooks.clear()
        return scaled


@habit(says="because the layers of stage 0 add or remove hooks")
def a_hook_removes_itself(folder):
    model = Net()
    model.layers[0] = Initialising()
    return train(model)


class Collecting(Net):
    def forward(self, tokens, features):
        torch.full((3, *features.shape), float(os.getpid()))  # what the next allocation may find
        states = torch.empty(3, *features.shape)
        x = self.embedding(tokens) + features
        for number, layer in enumerate(self.layers):
            x = layer(x)
            states[number] = x
        return self.head(states.mean(0))


@habit()
def results_are_collected_in_an_uninitialised_tensor(folder):
    return train(Collecting(), steps=16)


class Leaky(Layer):
    """Keeps its potential from call to call, as a spiking neuron does."""

    potential = 0.0
    detaches = False

    def forward(self, x):
        potential = super().forward(x) + 0.5 * self.potential
        self.potential = potential.detach() if self.detaches else potential
        return potential.tanh()


def train_over_time(*, detaches):
    model = Net()
    model.layers[0] = Leaky()
    model.layers[0].detaches = detaches

    def loss_of(model):
        model.layers[0].potential = 0.0
        return sum(plain_loss(model) for _ in range(3))

    return train(model, loss_of)


@habit(refusal="carries state that requires gradients from one call of the model to the next")
def a_layer_carries_a_state_with_gradients(folder):
    train_over_time(detaches=False)


@habit()
def a_layer_carries_a_detached_state(folder):
    return train_over_time(detaches=True)


class Contrasting(nn.Module):
    """Has a momentum encoder, as MoCo does."""

    def __init__(self, *, updates_itself):
        super().__init__()
        self.query = Net()
        self.key = Net().requires_grad_(False)
        self.updates_itself = updates_itself

    @torch.no_grad()
    def update_key(self):
        for query, key in zip(self.query.parameters(), self.key.parameters(), strict=True):
            key.data = 0.9 * key.data + 0.1 * query.data

    def forward(self, tokens, features):
        queries = self.query(tokens, features)
        if self.updates_itself:
            self.update_key()
        return queries * self.key(tokens, features)


@habit(refusal="as the update of a momentum encoder does")
def the_forward_updates_a_momentum_encoder(folder):
    train(Contrasting(updates_itself=True))


@habit("2,8")
def the_loop_updates_a_momentum_encoder(folder):
    model = Contrasting(updates_itself=False)
    return train(model, between=model.update_key)
