"""The two halves of a split backward together equal a plain one, and do its work only once."""

import weakref
from collections import Counter

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.checkpoint import checkpoint

from pipeline.errors import UserError
from pipeline.stage.split_backward import MAX_FORKS, backward_inputs


class Scale(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, factor):
        ctx.save_for_backward(x, factor)
        return x * factor

    @staticmethod
    def backward(ctx, gradient):
        x, factor = ctx.saved_tensors
        return gradient * factor, (gradient * x).sum(0)


class Net(nn.Module):
    """Layers for the cases to choose from. `calls` counts the calls of their hooks."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.a, self.b, self.c = (nn.Linear(4, 4) for _ in range(3))
        self.v = nn.Parameter(torch.randn(4))
        self.norm = nn.BatchNorm1d(4)
        self.conv = nn.Conv1d(1, 2, 3)
        self.table = nn.Embedding(5, 4)
        self.rnn = nn.GRU(4, 4)
        self.calls = Counter()

    def doubling(self, name):
        def hook(gradient):
            self.calls[name] += 1
            return 2 * gradient

        return hook


def chain(net, x, y):
    return net.b(net.a(x).tanh())


def convolution_and_norms(net, x, y):
    return net.conv(F.layer_norm(net.norm(x), (4,), net.v)[:, None])


def weight_used_three_times(net, x, y):
    return net.a(net.b(net.a(net.a(x).tanh())).tanh())


def derived_weight_used_twice(net, x, y):
    weight = net.a.weight * net.v.exp()
    return (x @ weight).tanh() @ weight


def weight_used_very_often(net, x, y):
    for _ in range(MAX_FORKS + 1):
        x = net.a(x).tanh()
    return net.b(x)


def broadcast_and_promoted(net, x, y):
    return (x.double() + net.v) * net.a.bias


def frozen(net, x, y):
    net.a.requires_grad_(False)
    net.b.bias.requires_grad_(False)
    return chain(net, x, y)


def embedding_and_tied_head(net, x, y):
    return F.linear(net.a(x + net.table(torch.tensor([0, 3, 3]))), net.table.weight)


def several_inputs_and_outputs(net, x, y):
    hidden = net.a(x) * y
    return hidden, net.b(hidden), y, hidden


def outputs_that_depend_on_no_input(net, x, y):
    return net.b(net.a(x)), net.b.weight.square().sum(), net.v


def no_input_is_used(net, x, y):
    return net.a(x.detach())


def unused_result_of_a_fork(net, x, y):
    return net.rnn(net.a(x[:1]))[1]


def custom_function(net, x, y):
    return net.b(Scale.apply(net.a(x), net.v))


def custom_function_on_a_weight(net, x, y):
    return net.b(x @ Scale.apply(net.a.weight, net.v))


def in_place(net, x, y):
    hidden = net.a(x).relu_().clone().mul_(net.v)
    hidden[:, :2] += net.c.bias[:2]
    return net.b(hidden).add_(y)


def checkpointed(net, x, y):
    return net.c(checkpoint(lambda x: net.b(net.norm(x)), net.a(x), use_reentrant=False))


def checkpointed_reentrant(net, x, y):
    return net.c(checkpoint(lambda x: net.b(net.norm(x)), net.a(x), use_reentrant=True))


def tensor_hooks(net, x, y):
    net.a.weight.register_hook(net.doubling("weight"))
    net.b.bias.register_post_accumulate_grad_hook(lambda _: net.calls.update(["accumulated"]))
    hidden = net.a(x)
    hidden.register_hook(net.doubling("hidden"))
    return net.b(net.b(hidden))


def module_hooks(net, x, y):
    net.a.register_full_backward_pre_hook(lambda _, entering: (net.doubling("before")(entering[0]),))
    net.b.register_full_backward_hook(lambda _, results, entering: (net.doubling("after")(results[0]),))
    return chain(net, x, y)


def node_hooks(net, x, y):
    hidden = net.a(x)
    hidden.grad_fn.register_hook(lambda results, entering: tuple(map(net.doubling("results"), results)))
    output = net.b(hidden)
    output.grad_fn.register_prehook(lambda entering: tuple(map(net.doubling("entering"), entering)))
    return output


def autocast(net, x, y):
    with torch.autocast("cpu", dtype=torch.bfloat16):
        return net.a(chain(net, x, y))  # both uses share one cast of the weight


EARLY = {  # case -> the layers whose gradients cannot wait
    **dict.fromkeys((chain, convolution_and_norms, weight_used_three_times, derived_weight_used_twice), ""),
    **dict.fromkeys((broadcast_and_promoted, frozen, embedding_and_tied_head, several_inputs_and_outputs), ""),
    **dict.fromkeys((unused_result_of_a_fork, tensor_hooks, module_hooks, autocast), ""),
    weight_used_very_often: "a",
    outputs_that_depend_on_no_input: "b v",
    no_input_is_used: "a",
    custom_function: "v",
    custom_function_on_a_weight: "a v",
    in_place: "c",
    checkpointed: "b norm",
    checkpointed_reentrant: "a b c norm",
    node_hooks: "a",
}


def forward(case):
    net = Net()
    inputs = [torch.randn(3, 4, requires_grad=True) for _ in range(2)]
    outputs = case(net, *inputs)
    outputs = outputs if isinstance(outputs, tuple) else (outputs,)
    return net, inputs, outputs, [torch.randn_like(output) for output in outputs]


def gradients(net):
    return {name: each.grad for name, each in net.named_parameters() if each.grad is not None}


@pytest.mark.parametrize("case", EARLY, ids=lambda case: case.__name__)
def test_both_halves_give_the_gradients_of_a_plain_backward(case):
    plain, plain_inputs, outputs, given = forward(case)
    torch.autograd.backward(outputs, given)
    net, inputs, outputs, given = forward(case)
    rest = backward_inputs(outputs, given, inputs)
    del outputs, given
    torch.testing.assert_close([x.grad for x in inputs], [x.grad for x in plain_inputs], rtol=0, atol=0)
    assert {name.partition(".")[0] for name in gradients(net)} == set(EARLY[case].split())
    rest.accumulate()
    torch.testing.assert_close([x.grad for x in inputs], [x.grad for x in plain_inputs], rtol=0, atol=0)
    torch.testing.assert_close(gradients(net), gradients(plain), rtol=0, atol=1e-6)
    torch.testing.assert_close(net.state_dict(), plain.state_dict(), rtol=0, atol=0)  # no further recomputation
    assert net.calls == plain.calls


class Products(TorchDispatchMode):
    """Counts matrix products."""

    count = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        self.count += function is torch.ops.aten.mm.default
        return function(*args, **(kwargs or {}))


@pytest.mark.parametrize(("case", "layers"), [(chain, 2), (weight_used_three_times, 4), (autocast, 3)])
def test_each_half_makes_one_product_per_linear_layer(case, layers):
    _, inputs, outputs, given = forward(case)
    with Products() as first:
        rest = backward_inputs(outputs, given, inputs)
    with Products() as second:
        rest.accumulate()
    assert (first.count, second.count) == (layers, layers)


def test_the_last_layer_is_finished_first_and_its_activations_are_freed():
    net = Net()
    x = torch.randn(3, 4, requires_grad=True)
    seen = []
    hidden = net.a(x).clone()
    saved = weakref.ref(hidden.untyped_storage())
    output = net.b(hidden)
    for name in "ab":
        getattr(net, name).weight.register_hook(lambda _, name=name: seen.append((name, saved() is not None)))
    rest = backward_inputs([output], [torch.ones(3, 4)], [x])
    del hidden, output
    rest.accumulate()
    assert seen == [("b", True), ("a", False)]


def test_a_gradient_that_a_hook_changes_in_place_is_reported():
    net = Net()
    x = torch.randn(3, 4, requires_grad=True)
    hidden = net.a(x)
    hidden.register_hook(lambda gradient: gradient.mul_(2))
    rest = backward_inputs([(hidden + net.v).tanh()], [torch.ones(3, 4)], [x])
    with pytest.raises(UserError, match="changed the gradient of AddBackward0 in place"):
        rest.accumulate()
