"""Refused programs, each with one that follows the refusal's advice and trains as in one process."""

import contextlib
import functools
import os
import random

import torch
from torch import nn

from tests.split_programs import habits, rechecked, side_effects  # noqa: F401  (they register the refused programs)
from tests.split_programs.habit import HABITS, batch, habit, plain_loss, train
from tests.split_programs.loops import CLASSES, WIDTH, Layer, Net, Tagged

# A refused program -> one that follows the advice. `remedy` and `refused_unless_advised` add further ones.
REMEDIES = {
    "a_functions_attribute_changes": "an_attribute_of_the_model_changes",
    "a_setting_changes_late": "an_attribute_of_the_model_changes",
    "a_layer_changes_its_class": "an_attribute_of_the_model_changes",
    "validation_runs_under_a_function_mode": "an_attribute_of_the_model_changes",
    "a_thread_local_changes_after_a_repeated_start": "an_attribute_of_the_model_changes",
    "a_setting_of_a_backward_changes": "a_backward_reads_a_global_and_the_last_stage_a_variable",
    "a_repeated_start_builds_another_model": "a_layer_uses_what_cannot_be_pickled",
    "a_repeated_start_builds_another_layer": "a_layer_uses_what_cannot_be_pickled",
    "a_layer_draws_from_the_system": "a_layer_draws_with_torch",
    "a_layer_carries_a_state_with_gradients": "a_layer_carries_a_detached_state",
    "the_forward_updates_a_momentum_encoder": "the_loop_updates_a_momentum_encoder",
    "a_fork_saves": "threads_save_while_training_goes_on",
    "a_fork_evaluates": "validation_takes_another_path_midway",
    "only_later_backwards_record_a_norm": "every_backward_records_a_norm",
    "the_backwards_of_two_stages_record_in_one_list": "the_backwards_of_two_stages_record_in_lists_of_their_own",
    "a_backward_draws_on_another_stage": "a_backward_uses_what_its_forward_has_drawn",
    "a_distributed_checkpoint_is_saved": "tied_llama_saves_and_generates",
    "a_refusal_that_the_program_catches": "noise_on_the_weights",
    "a_function_of_a_library_is_replaced": "the_start_patches_libraries_and_a_backward",
    "a_method_is_replaced": "the_start_patches_libraries_and_a_backward",
    "a_later_hook": "adapters_are_attached_by_hooks",
    "a_later_parameter_is_hidden_in_a_list": "adapters_are_hidden_in_lists",
    "the_layers_are_called_one_by_one": "surroundings",
    "no_optimiser": "surroundings",
    "a_scripted_layer": "surroundings",
    "a_write_through_an_array_while_a_backward_waits": "a_plain_tensor_of_the_last_stage_changes_after_the_backward",
    "a_write_to_a_weights_array_while_a_backward_waits": "noise_on_the_weights",
    "a_hook_on_the_node_of_a_hidden_state": "the_gradients_of_a_final_output_and_an_attribute_are_kept",
    "a_hidden_state_retains_its_gradient": "the_gradients_of_a_final_output_and_an_attribute_are_kept",
    "a_hook_on_an_earlier_stages_hidden_state": "the_gradients_of_a_final_output_and_an_attribute_are_kept",
}
WITHOUT_ADVICE = {"a_lost_stage", "a_failed_backward_that_the_program_skips", "a_gradient_penalty"}


def remedy(*refused, **options):
    """Register a program that follows the advice which these get."""

    def register(function):
        REMEDIES.update(dict.fromkeys(refused, function.__name__))
        return habit(**options)(function)

    return register


def refused_unless_advised(refusal, **options):
    """Register a program twice: its argument says whether it follows the advice."""

    def register(function):
        name = function.__name__
        for suffix, is_advised in (("", False), ("_as_advised", True)):

            @functools.wraps(function)
            def program(folder, is_advised=is_advised):
                return function(is_advised)

            program.__name__ = name + suffix
            habit(refusal=None if is_advised else refusal, **options)(program)
        REMEDIES[name] = f"{name}_as_advised"

    return register


def unadvised() -> set[str]:
    """Return the refused programs for which none follows the advice."""
    trains = {name for name, program in HABITS.items() if program.refusal is None}
    return {name for name in HABITS.keys() - trains - WITHOUT_ADVICE if REMEDIES.get(name) not in trains}


@remedy("a_hook_that_records_on_another_stage", "an_earlier_stages_activation", partition="4,1")
def the_forward_returns_an_activation(folder):
    def loss_of(model):
        output = model(*batch(), with_hidden=True)
        return output["logits"].square().mean() + output["hidden"][0].norm()

    return train(Net(), loss_of)


@remedy("a_gradient_hook", "a_later_gradient_hook", "a_later_hook_on_a_tied_weight")
def gradients_are_changed_after_the_backward(folder):
    model = Net(tied=True)
    weights = [model.layers[0].up.weight, model.embedding.weight]
    return train(model, between=lambda: [weight.grad.clamp_(-0.01, 0.01) for weight in weights])


@remedy("a_new_head", "a_layer_reads_a_variable_that_has_changed", alone=True, repeats=True)
def a_head_and_a_variable_are_set_before_the_first_call(folder):
    os.environ["SPLIT_GAIN"] = "2"  # only the launcher's stages are sent it; these get it by repeating the start
    model = Net()
    model.head = nn.Linear(WIDTH, CLASSES)
    model.layers[0] = habits.Switched()
    return train(model)


@remedy("gradients_as_a_result", "the_gradient_of_a_hidden_state", "a_directional_derivative")
def gradients_are_read_after_a_backward(folder):
    model = Net()
    gradients = []
    return train(
        model, between=lambda: gradients.extend(weight.grad.tolist() for weight in model.parameters())
    ), gradients


@remedy("a_weight_that_shares_the_programs_memory")
def a_table_is_copied_into_a_weight(folder):
    model = Net()
    train(model)
    table = torch.zeros(CLASSES, WIDTH)
    model.embedding.weight.data.copy_(table)
    model.layers[0].down.bias.data = table[0].clone()
    return train(model), table


@remedy("the_array_of_a_clone_is_written_to")
def a_copy_of_an_array_is_written_to(folder):
    model = Net()
    train(model)
    values = model.embedding.weight.detach().cpu().numpy().copy()
    values[0] = 0
    return values.tolist(), train(model)


@remedy(
    "the_trained_model_is_traced",
    "the_graph_of_the_trained_model_is_recorded_as_for_onnx",
)
def a_model_that_loads_the_checkpoint_is_exported(folder):
    model = Net()
    train(model)
    torch.save(model.state_dict(), folder / "model.pt")
    loaded = Net()
    loaded.load_state_dict(torch.load(folder / "model.pt"))
    return loaded.state_dict()


class Drawing(Layer):
    def forward(self, x):
        return super().forward(x) * torch.rand(()).item()


@remedy("a_layer_draws_with_python")
def a_layer_draws_with_torch(folder):
    model = Net()
    model.layers[0] = Drawing()
    return train(model)


@refused_unless_advised("set sparse=False")
def an_embedding_is_sparse(is_advised):
    model = Net()
    model.embedding.sparse = not is_advised
    return train(model)


class Sampling(Net):
    def forward(self, tokens, features, generator=None):
        return super().forward(tokens, features + torch.rand(WIDTH, generator=generator))


@refused_unless_advised("Generator, which the stages cannot share; remove it")
def the_model_is_given_a_generator(is_advised):
    generator = None if is_advised else torch.Generator()
    return train(Sampling(), lambda model: model(*batch(), generator).square().mean())


@refused_unless_advised("run the model once before")
def a_layer_is_lazy(is_advised):
    model = Net()
    model.head = nn.LazyLinear(CLASSES)
    if is_advised:
        model(*batch())
    return train(model)


@refused_unless_advised("tie it before the model's first call")
def weights_are_tied(is_advised):
    model = Net(tied=is_advised)
    train(model)
    if not is_advised:
        model.head.weight.data = model.embedding.weight.data
    return train(model)


class InPlace(Net):
    def forward(self, tokens, features):
        return super().forward(tokens, features.mul_(2))


@refused_unless_advised("pass a clone of it")
def the_model_changes_an_input_that_needs_a_gradient(is_advised):
    class Cloning(InPlace):
        def forward(self, tokens, features):
            return super().forward(tokens, features.clone() if is_advised else features)

    scale = nn.Parameter(torch.ones(()))
    return train(Cloning(), lambda model: model(batch()[0], scale * batch()[1]).square().mean()), scale.grad


@refused_unless_advised("assign a new tensor to its .data instead")
def a_weight_changes_its_layout(is_advised):
    model = Net()
    train(model)
    weight = model.embedding.weight
    if is_advised:
        weight.data = torch.zeros(CLASSES, WIDTH)
    else:
        weight.detach().t_()
    return train(model)


@refused_unless_advised("whose cache the stages cannot share; call the model outside that context")
def parametrisations_are_cached(is_advised):
    model = Net()
    nn.utils.parametrizations.spectral_norm(model.layers[0].up)

    def loss_of(model):
        with contextlib.nullcontext() if is_advised else nn.utils.parametrize.cached():
            return plain_loss(model)

    return train(model, loss_of)


class Skipping(Net):
    def forward(self, tokens, features, order):
        x = self.embedding(tokens) + features
        for index in order:
            x = self.layers[index](x)
        return self.head(x)


@refused_unless_advised("make it call the same layers for every batch")
def the_layers_change_their_order(is_advised):
    orders = iter([[0, 1, 2], *[[0, 1, 2] if is_advised else [2, 1, 0]] * 3])
    return train(Skipping(), lambda model: model(*batch(), next(orders)).square().mean())


class Tabled(Layer):
    def forward(self, x):
        return super().forward(x) * sum(self.table.values())


@refused_unless_advised("key cannot be sent; use string keys")
def a_table_has_objects_as_keys(is_advised):
    model = Net()
    model.layers[0] = Tabled()
    key = "gain" if is_advised else object()
    table = model.layers[0].table = {"first": 1.0}
    return train(model, between=lambda: table.update({key: 0.5}))


@refused_unless_advised("are views of a single float32 tensor; clone each of them")
def the_weights_are_parts_of_one_tensor(is_advised):
    model = Net()
    flat = nn.utils.parameters_to_vector(model.parameters()).detach()
    nn.utils.vector_to_parameters(flat, model.parameters())
    if is_advised:
        for weight in model.parameters():
            weight.data = weight.data.clone()
    return train(model), flat.shape


@refused_unless_advised("pass use_cache=False", partition="2,3")
def the_program_reads_a_cache(is_advised):
    def loss_of(model):
        output = model(input_ids=torch.randint(32, (2, 6)), **({"use_cache": False} if is_advised else {}))
        assert output.past_key_values is None or output.past_key_values.get_seq_length() == 6
        return output.logits.square().mean()

    return train(habits.llama(), loss_of)


class Counting(Layer):
    def forward(self, x):
        self.counts["calls"] += self.increment
        return super().forward(x)


@refused_unless_advised("is modified by layers on several stages")
def the_forwards_of_two_stages_count_in_one_table(is_advised):
    first = {"calls": 0}
    second = {"calls": 0} if is_advised else first
    model = Net()
    for index, counts in ((0, first), (2, second)):
        model.layers[index] = Counting()
        model.layers[index].counts = counts
        model.layers[index].increment = 0
    train(model)
    model.layers[0].increment = 1
    model.layers[2].increment = 2
    return train(model), first, second


class Probing(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, model):
        ctx.model = model
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        if ctx.model.probes_in_backward:
            probe(ctx.model)
        return gradient, None


def probe(model):
    with torch.no_grad():
        model(torch.arange(4), torch.ones(4, WIDTH))


class Probed(Net):
    probes_in_backward = False

    def forward(self, tokens, features):
        return Probing.apply(super().forward(tokens, features), self)


@refused_unless_advised("make that call before the backward")
def a_backward_calls_the_model(is_advised):
    def loss_of(model):
        loss = plain_loss(model)
        if is_advised:
            probe(model)
        return loss

    model = Probed()
    train(model)
    model.probes_in_backward = not is_advised
    return train(model, loss_of)


class Scaled(Net):
    def forward(self, tokens, features, scale):
        return super().forward(tokens, features * next(iter(scale)))


@refused_unless_advised("pass only tensors, numbers and strings")
def an_argument_cannot_be_sent(is_advised):
    model = Scaled()
    train(model, lambda model: model(*batch(), [1.0]).square().mean())
    return train(model, lambda model: model(*batch(), [0.5] if is_advised else iter([0.5])).square().mean())


@refused_unless_advised("would see only partial gradients")
def an_attribute_is_hooked_and_read_by_the_loss(is_advised):
    class Keeping(Net):
        def forward(self, tokens, features):
            self.logits = super().forward(tokens, features)
            return self.logits.tanh()

    def loss_of(model):
        loss = model(*batch()).square().mean() + model.logits.abs().mean()
        if not is_advised:
            model.logits.retain_grad()
        return loss

    return train(Keeping(), loss_of)


class Recording(Layer):
    def __init__(self):
        super().__init__()
        self.register_buffer("history", torch.zeros(20_000))

    def forward(self, x):
        self.history.add_(1)
        return super().forward(x)


@refused_unless_advised("make it a plain dense tensor")
def a_sparse_tensor_is_added_to_a_weight(is_advised):
    model = Net()
    train(model)
    change = torch.eye(CLASSES, WIDTH).to_sparse()
    model.embedding.weight.data.add_(change.to_dense() if is_advised else change)
    return train(model)


class Dispatching(torch.Tensor):
    __torch_function__ = torch._C._disabled_torch_function_impl

    @classmethod
    def __torch_dispatch__(cls, operator, types, args=(), kwargs=None):
        with torch._C._DisableTorchDispatch():
            return operator(*args, **(kwargs or {}))


@refused_unless_advised("a Dispatching cannot be sent between stages; pass plain tensors to the model")
def an_input_dispatches_its_own_operators(is_advised):
    def loss_of(model):
        tokens, features = batch()
        if not is_advised:
            features = torch.Tensor._make_subclass(Dispatching, features)
        return model(tokens, features).square().mean()

    model = Net()
    train(model)
    return train(model, loss_of)


@refused_unless_advised("pass an instance to the model in its first call", alone=True)
def an_input_is_of_a_local_class(is_advised):
    class Marked(torch.Tensor):
        pass

    def loss_of(model):
        tokens, features = batch()
        return model(tokens, features.as_subclass(Marked)).square().mean().as_subclass(torch.Tensor)

    model = Net()
    train(model, loss_of if is_advised else plain_loss)
    return train(model, loss_of)


@refused_unless_advised("a Tagged; make it a plain tensor")
def the_forward_changes_a_buffer_of_a_subclass(is_advised):
    model = Net()
    model.layers[0] = Recording()
    if not is_advised:
        model.layers[0].history = model.layers[0].history.as_subclass(Tagged)
    return train(model)


@habit(refusal="make it build the same model every time")
def a_repeated_start_builds_another_layer(folder):
    model = rechecked.with_local_gain(0.5)
    if "SERVING" in os.environ:
        model.layers[1] = nn.Linear(WIDTH, WIDTH)
    train(model)


@refused_unless_advised("copy each with .clone()")
def two_weights_begin_at_one_address(is_advised):
    model = Net()
    values = torch.randn(2 * WIDTH)
    for layer, part in zip(model.layers, (values[:WIDTH], values[::2]), strict=False):
        layer.down.bias = nn.Parameter(part.clone() if is_advised else part)
    return train(model)


class Restless(Layer):
    def forward(self, x):
        return super().forward(x) * random.SystemRandom().uniform(1, 100)


@habit(refusal="so its stages cannot be checked; use only torch's random number generators")
def a_layer_draws_from_the_system(folder):
    model = Net()
    model.layers[0] = Restless()
    train(model)
