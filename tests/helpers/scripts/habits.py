"""Things that real training scripts do to their models, each as a script that a plain loop can run too.

    heturun -w 2 python3 tests/helpers/scripts/habits.py DIR fit|loop|resume NAME... [-- flags]

trains the named habits one after another, and writes each one's weights, or why it was refused, into DIR.
"""

import copy
import json
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from safetensors.torch import load_file
from torch import nn
from torch.nn.utils import prune
from torch.utils.checkpoint import checkpoint

import heturun
from pipeline.errors import UserError

STEPS = 4
X = torch.randn(8, 6, generator=torch.Generator().manual_seed(1))
Y = torch.arange(8) % 3


class Layer(nn.Module):
    def __init__(self):
        super().__init__()
        self.a = nn.Linear(6, 6)
        self.b = nn.Linear(6, 6)

    def forward(self, x):
        return x + self.b(self.a(x).tanh())


class Net(nn.Module):
    """Six blocks. `body(net, x)` replaces the loop over its layers."""

    def __init__(self, kind=Layer, body=None, tied=False):
        super().__init__()
        self.embed = nn.Linear(6, 6)
        self.head = nn.Linear(6, 6)
        self.layers = nn.ModuleList(kind() for _ in range(4))
        self.body = body or through
        if tied:
            self.head.weight = self.embed.weight

    def forward(self, x):
        return self.head(self.body(self, self.embed(x)))


def through(net, x):
    for layer in net.layers:
        x = layer(x)
    return x


def cross_entropy(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


@dataclass
class Script:
    """`between(step)` runs after each step, so only a loop of the user's own can have it."""

    model: nn.Module
    loss: Callable = cross_entropy
    between: Callable | None = None
    optimizer: torch.optim.Optimizer | None = None

    def __post_init__(self):
        self.optimizer = self.optimizer or torch.optim.SGD(self.model.parameters(), 0.1, 0.9)


HABITS: dict[str, Callable[[], Script]] = {}
REFUSED_IN_STAGES: dict[str, str] = {}  # habit -> the error under --partition 3,3


def habit(function=None, *, refused=None):
    if function is None:
        return lambda function: habit(function, refused=refused)
    HABITS[function.__name__] = function
    REFUSED_IN_STAGES.update({function.__name__: refused} if refused else {})
    return function


def script_of(name):
    torch.manual_seed(0)
    return HABITS[name]()


# --- closures and hooks


@habit
def patched_forwards():
    model = Net()
    for layer in model.layers[::3]:
        layer.forward = lambda x, inner=layer.forward: 1.1 * inner(x)
    model.layers[1].activate = lambda x: model.layers[1].a(x).relu()
    model.layers[1].forward = lambda x: x + model.layers[1].activate(x)
    return Script(model)


@habit
def parameter_kept_in_a_closure():
    model = Net()
    weight = model.layers[0].a.weight
    far = model.embed.bias
    model.layers[0].register_forward_hook(lambda layer, inputs, output: output @ weight)
    model.layers[3].register_forward_hook(lambda layer, inputs, output: output + far)
    return Script(model)


@habit
def hooks_that_change_activations():
    model = Net()
    model.layers[0].register_forward_pre_hook(lambda layer, inputs: (inputs[0] * 0.5,))
    model.layers[1].register_forward_hook(lambda layer, inputs, output: output.mul_(1.5))
    model.layers[0].a.register_forward_hook(lambda layer, inputs, output: output + layer.weight.mean())
    return Script(model)


@habit
def features_in_a_list():
    model = Net()
    seen = []
    for layer in model.layers:
        layer.register_forward_hook(lambda layer, inputs, output: seen.append(output))

    def loss(model, batch):
        total = cross_entropy(model, batch) + 0.01 * sum(each.square().mean() for each in seen)
        seen.clear()
        return total

    return Script(model, loss)


class Store:
    def __init__(self):
        self.features = {}

    def keep(self, layer, inputs, output):
        self.features["early"] = output


@habit
def features_in_an_object():
    model = Net()
    store = Store()
    model.layers[0].a.register_forward_hook(store.keep)
    return Script(model, lambda model, batch: cross_entropy(model, batch) + store.features["early"].square().mean())


@habit
def inputs_kept_by_a_pre_hook():
    model = Net()
    seen = {}
    model.layers[0].b.register_forward_pre_hook(lambda layer, inputs: seen.update(x=inputs[0]))
    return Script(model, lambda model, batch: cross_entropy(model, batch) + seen["x"].square().mean())


@habit
def hooks_and_flags_for_one_forward():
    class Switched(Layer):
        factor = 1.0

        def forward(self, x):
            return super().forward(x) * self.factor

    def loss(model, batch):
        halving = model.layers[0].register_forward_hook(lambda layer, inputs, output: output / 2)
        model.layers[1].factor *= 3
        total = cross_entropy(model, batch)
        halving.remove()
        model.layers[1].factor /= 3
        return total

    model = Net(Switched)
    model.layers[1].factor = 1.0
    return Script(model, loss)


@habit
def counter_in_a_closure():
    model = Net()
    calls = 0

    def anneal(layer, inputs, output):
        nonlocal calls
        calls += 1
        return output * (1 + 0.1 * calls)

    model.layers[1].register_forward_hook(anneal)
    return Script(model)


@habit
def gradient_hooks():
    model = Net()
    model.embed.weight.register_hook(lambda gradient: gradient * 2)
    model.head.weight.register_post_accumulate_grad_hook(lambda weight: weight.grad[:2].zero_() is None or None)
    model.layers[1].register_full_backward_hook(lambda layer, inputs, outputs: (inputs[0] * 0.5,))
    return Script(model)


@habit
def hook_on_an_activation():
    def body(net, x):
        for layer in net.layers:
            x = layer(x)
            if x.requires_grad:
                x.register_hook(lambda gradient: gradient * 0.7)
        return x

    return Script(Net(body=body))


@habit
def hooks_on_a_tied_weight():
    model = Net(tied=True)
    model.embed.weight.register_hook(lambda gradient: gradient * torch.arange(6.0))
    model.embed.weight.register_post_accumulate_grad_hook(lambda weight: weight.grad[:1].zero_() is None or None)
    return Script(model)


class Routed(Layer):
    def __init__(self):
        super().__init__()
        self.register_buffer("bias", torch.zeros(6))
        self.register_buffer("load", torch.zeros(6), persistent=False)

    def forward(self, x):
        scores = self.a(x)
        chosen = F.one_hot((scores + self.bias).argmax(-1), 6).float()
        self.load += chosen.sum(0)
        return x + self.b(scores * chosen)


@habit
def optimiser_hook_on_the_model():
    script = Script(Net(Routed))

    def balance(*_):
        for layer in script.model.layers:
            layer.bias += 0.05 * (layer.load.mean() - layer.load).sign()
            layer.load.zero_()
            if layer.a.weight.grad is not None:
                layer.a.weight.grad.clamp_(-0.01, 0.01)

    script.optimizer.register_step_pre_hook(balance)
    return script


@habit
def optimiser_hook_that_unfreezes():
    script = Script(Net())
    script.model.layers.requires_grad_(False)
    script.optimizer.register_step_post_hook(lambda *_: script.model.layers.requires_grad_(True) and None)
    return script


# --- state that a forward changes


class Moving(Layer):
    """Changes a buffer in place, another by assignment, an attribute, and its weight's `.data`."""

    calls = 0

    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.zeros(6))
        self.register_buffer("largest", torch.zeros(()))

    def forward(self, x):
        y = super().forward(x - self.mean.clone()) / (1 + self.largest + 0.1 * self.calls)
        self.mean.data.lerp_(x.detach().mean(0), 0.3)
        self.largest = 0.5 * self.largest + 0.1 * y.detach().abs().max()
        self.calls += 1
        return y


@habit
def moving_state_in_layers():
    return Script(Net(Moving))


@habit
def counter_before_the_layers():
    def body(net, x):
        net.calls = getattr(net, "calls", 0) + 1
        for layer in net.layers:
            x = layer(x) * (1 - 0.02 * net.calls)
        return x

    return Script(Net(body=body))


@habit(refused=r"embed to layers.3 cannot be split apart, because the forward pass carries calls over to the next call")
def counter_after_the_layers():
    def body(net, x):
        x = through(net, x * (0.5 if net.calls > 2 else 1.0))  # which two forwards at the start cannot show
        net.calls += 1
        return x

    model = Net(body=body)
    model.calls = 0
    return Script(model)


@habit
def hidden_state_of_one_layer():
    def body(net, x):
        x = net.layers[0](x if net.hidden is None else x + net.hidden)
        net.hidden = x.detach().mean(0)
        for layer in net.layers[1:]:
            x = layer(x)
        return x - net.hidden

    model = Net(body=body)
    model.hidden = None
    model.embed = nn.Identity()
    model.layers.append(Layer())
    return Script(model)


@habit(refused=r"in stages, its training loss is .* in the second forward.*the forward pass changes history")
def list_kept_between_forwards():
    def body(net, x):
        x = through(net, x * (1 + len(net.history)))
        net.history.append(0)
        return x

    model = Net(body=body)
    model.history = []
    return Script(model)


@habit
def buffers_outside_the_layers():
    def body(net, x):
        x = net.layers[0](x + net.table)
        net.seen = x.detach().mean(0)
        for layer in net.layers[1:]:
            x = layer(x) + net.table
        net.total += x.detach().abs().mean()
        return x / (1 + net.total.clone())

    model = Net(body=body)
    model.register_buffer("table", torch.linspace(0, 1, 6))
    model.register_buffer("seen", torch.zeros(6))
    model.register_buffer("total", torch.zeros(()))
    return Script(model)


class Remembering(Net):
    """Counts its forwards in extra state, and fills a buffer in the first."""

    calls = 0

    def __init__(self):
        super().__init__()
        self.register_buffer("first", None)

    def get_extra_state(self):
        return torch.tensor(self.calls)

    def set_extra_state(self, state):
        self.calls = int(state)

    def forward(self, x):
        self.calls += 1
        x = self.embed(x) * (1 - 0.05 * self.calls)
        if self.first is None:
            self.first = x.detach().mean(0)
        return self.head(through(self, x - self.first) * (1 - 0.05 * self.calls))


@habit
def state_of_the_root():
    return Script(Remembering())


class Observing(Layer):
    """Resizes a buffer in place, as the observers of quantisation do."""

    def __init__(self):
        super().__init__()
        self.register_buffer("largest", torch.zeros(1))

    def forward(self, x):
        self.largest.resize_(6).copy_(x.detach().amax(0))
        return super().forward(x)


@habit
def buffer_that_is_resized():
    return Script(Net(Observing))


@habit(refused=r"because the forward pass changes layers.3.\w+.\w+, and all these layers use it")
def momentum_encoder():
    def body(net, x):
        for slow, fast in zip(net.layers[3].parameters(), net.layers[0].parameters(), strict=True):
            slow.data.mul_(0.7).add_(fast.data, alpha=0.3)
        return through(net, x)

    model = Net(body=body)
    model.layers[3].requires_grad_(False)
    return Script(model)


@habit(refused=r"because the forward pass changes teacher.\w+, and all these layers use it")
def teacher_that_the_loss_updates():
    model = Net()
    teacher = copy.deepcopy(model.embed).requires_grad_(False)  # so the first updates change nothing

    def loss(model, batch):
        for slow, fast in zip(teacher.parameters(), model.embed.parameters(), strict=True):
            slow.data.lerp_(fast.data, 0.5)
        return F.cross_entropy(model(batch[0]) - teacher(batch[0]), batch[1])

    return Script(model, loss)


@habit(refused="the forward pass computes gradients")
def gradient_penalty():
    def loss(model, batch):
        x = batch[0].clone().requires_grad_()
        scores = model(x)
        (slope,) = torch.autograd.grad(scores.sum(), x, create_graph=True)
        return F.cross_entropy(scores, batch[1]) + 0.01 * slope.square().sum(1).mean()

    return Script(Net(), loss)


@habit
def penalty_by_the_class_of_a_module():
    def loss(model, batch):
        decayed = [part for part in model.modules() if type(part) is Layer][2:]
        return cross_entropy(model, batch) + 0.1 * sum(part.a.weight.square().sum() for part in decayed)

    return Script(Net(), loss)


@habit
def frozen_for_a_reference_pass():
    def loss(model, batch):
        model.layers.requires_grad_(False)
        with torch.no_grad():
            reference = model.embed(batch[0])
        model.layers.requires_grad_(True)
        assert all(each.requires_grad and each.is_leaf for each in model.parameters())
        return F.cross_entropy(model(batch[0]) - 0.1 * reference, batch[1])

    return Script(Net(), loss)


@habit
def reentrant_checkpoints_after_frozen_layers():
    class Checkpointed(Layer):
        def forward(self, x):
            return checkpoint(super().forward, x, use_reentrant=True)

    def body(net, x):
        x = net.layers[1](net.layers[0](x)).requires_grad_()
        return net.layers[3](net.layers[2](x))

    model = Net(body=body)
    model.layers[2], model.layers[3] = Checkpointed(), Checkpointed()
    for frozen in (model.embed, *model.layers[:2]):
        frozen.requires_grad_(False)
    return Script(model)


@habit(refused="embed.weight and head.weight are two Parameters that share memory")
def transposed_twin():
    model = Net()
    model.head.weight = nn.Parameter(model.embed.weight.data.t())
    return Script(model)


@habit
def frozen_norm_statistics():
    model = Net()
    model.layers[0].a = nn.BatchNorm1d(6).eval()
    model.layers[3].a = nn.BatchNorm1d(6)
    return Script(model)


@habit(refused="the forward pass calls the collective all_reduce at .*habits.py")
def collective_in_a_layer():
    class Reducing(Layer):
        def forward(self, x):
            if dist.is_initialized():
                dist.all_reduce(torch.ones(1))
            return super().forward(x)

    return Script(Net(Reducing))


@habit
def loss_of_training_mode_only():
    def body(net, x):
        assert net.training
        return through(net, x)

    return Script(Net(body=body))


# --- changes between the steps


@habit
def attributes_and_buffers_between_steps():
    def body(net, x):
        return through(net, x * net.scale) * net.scale

    model = Net(Routed, body)
    model.scale = 1.0

    def between(step):
        model.scale = 0.9**step
        for layer in model.layers:
            layer.bias = layer.bias + torch.linspace(0, 1, 6)

    return Script(model, between=between)


@habit
def loop_that_reads_what_the_forward_left():
    def body(net, x):
        x = through(net, x)
        net.calls, net.size = getattr(net, "calls", 0) + 1, x.detach().abs().mean()
        return x

    script = Script(Net(body=body))

    def between(step):
        script.optimizer.param_groups[0]["lr"] = float(script.model.size) / script.model.calls

    script.between = between
    return script


@habit(refused="an optimiser hook uses seen, which the forward pass does not assign until stage 1")
def optimiser_hook_that_reads_what_the_forward_left():
    def body(net, x):
        x = through(net, x)
        net.seen = getattr(net, "seen", 0) + len(x)
        return x

    script = Script(Net(body=body))
    script.optimizer.register_step_pre_hook(lambda sgd, *_: sgd.param_groups[0].update(lr=1 / script.model.seen))
    return script


@habit
def weights_between_steps():
    model = Net(tied=True)
    slow = [each.detach().clone() for each in model.parameters()]

    def between(step):
        with torch.no_grad():
            model.embed.weight[:2] = 0.1 * step
            torch._foreach_mul_(list(model.layers.parameters()), 0.9)
        for parameter, kept in zip(model.parameters(), slow, strict=True):
            parameter.data = parameter.data.lerp(kept, 0.1)

    return Script(model, between=between)


@habit
def average_that_is_swapped_in():
    model = Net(tied=True)
    mean = []

    @torch.no_grad()
    def between(step):
        mean.extend([] if mean else [each.clone() for each in model.parameters()])
        for parameter, kept in zip(model.parameters(), mean, strict=True):
            kept.lerp_(parameter, 0.3)
            if step == STEPS - 1:
                parameter.copy_(kept)

    return Script(model, between=between)


@habit
def hooks_and_pruning_begun_later():
    model = Net()

    def between(step):
        if step == 1:
            model.layers[0].register_forward_hook(lambda layer, inputs, output: output * 0.5)
            model.head.weight.register_post_accumulate_grad_hook(lambda weight: weight.grad[:2].zero_() is None or None)
            for layer in model.layers:
                prune.l1_unstructured(layer.a, "weight", 0.5)

    return Script(model, between=between)


@habit
def gradual_unfreezing():
    model = Net()
    model.layers.requires_grad_(False)

    def between(step):
        model.layers[3 - step].requires_grad_(True)
        model.head.requires_grad_(step != 1)

    return Script(model, between=between, optimizer=torch.optim.AdamW(model.parameters(), 0.01, eps=1e-3))


def plain_loop(name, microbatches):
    """Return the state dict after the habit has trained in plain PyTorch."""
    script = script_of(name)
    for step in range(STEPS):
        script.optimizer.zero_grad()
        for batch in zip(X.chunk(microbatches), Y.chunk(microbatches), strict=True):
            (script.loss(script.model, batch) / microbatches).backward()
        script.optimizer.step()
        if script.between:
            script.between(step)
    return script.model.state_dict()


def train(script, api, path, **options):
    """Train and export a script by "fit", on whole batches, or by a "loop" of two micro-batches a step."""
    options = {"loss": script.loss, "batch_size": len(X), "log_level": "warning", "argv": [], **options}
    if api == "fit":
        options = {"optimizer": script.optimizer, "epochs": STEPS, "microbatches": 1, **options}
        heturun.fit(script.model, (X, Y), **options).export(path)
        return
    with heturun.Pipeline(script.model, script.optimizer, microbatches=2, **options) as pipe:
        for step in range(STEPS):
            pipe.step((X, Y))
            if script.between:
                script.between(step)
        pipe.export(path)


def train_with_a_resume(name, path, **options):
    """Train half of the steps in a loop, and the rest in a new model from the checkpoint."""
    for first in (0, STEPS // 2):
        script = script_of(name)
        checkpoint = path.with_suffix("")
        with heturun.Pipeline(script.model, script.optimizer, loss=script.loss, microbatches=2, **options) as pipe:
            if first:
                pipe.load(checkpoint)
            for _ in range(STEPS // 2):
                pipe.step((X, Y))
            pipe.export(path) if first else pipe.save(checkpoint)


def outcome(directory, name):
    """Return the weights that a job has written for a habit, or its error."""
    error = Path(directory, f"{name}.json")
    return json.loads(error.read_text()) if error.exists() else load_file(Path(directory, f"{name}.safetensors"))


def main():
    arguments = sys.argv[1:]
    flags = arguments[arguments.index("--") + 1 :] if "--" in arguments else []
    directory, api, *names = arguments[: arguments.index("--")] if "--" in arguments else arguments
    for name in names:
        try:
            path = Path(directory, f"{name}.safetensors")
            train_with_a_resume(name, path, argv=flags) if api == "resume" else train(
                script_of(name), api, path, argv=flags
            )
        except UserError as error:
            Path(directory, f"{name}.json").write_text(json.dumps(str(error)))
            if dist.is_initialized():
                dist.destroy_process_group()


if __name__ == "__main__":
    main()
