"""Programs with one habit each. One that has a `refusal` must end with these words.

One that leaves something behind in its processes, such as a changed class, must run `alone`.
"""

import argparse
import collections
import contextlib
import copy
import enum
import functools
import os
import random
import signal
import threading
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint

from tests.split_programs.habit import HABITS, batch, habit, plain_loss, train
from tests.split_programs.loops import CLASSES, WIDTH, Layer, Loop, Net

SETTINGS = {"gain": 1.0}


HABITS |= {
    # A serving stage must not keep the recomputation's 16-bit casts of its weights past the update.
    "recomputes_under_autocast": Loop(partition="3,2", checkpointing="reentrant", autocast=True, accumulate=4),
    "surroundings": Loop(caches_a_buffer=True, tags_its_inputs=True, changes_a_global=True, validation="no_grad"),
}


def llama(**options):
    import transformers

    config = transformers.LlamaConfig(
        vocab_size=32, hidden_size=64, intermediate_size=64, num_hidden_layers=2, num_attention_heads=2, **options
    )
    return transformers.LlamaForCausalLM(config)


def language_loss(model):
    tokens = torch.randint(32, (2, 6))
    return model(input_ids=tokens, labels=tokens).loss


# --- equal


@habit("2,3")
def tied_llama_saves_and_generates(folder):
    import safetensors.torch

    model = llama(tie_word_embeddings=True)
    model.gradient_checkpointing_enable()
    result = train(model, language_loss)
    model.save_pretrained(folder)
    tokens = model.eval().generate(torch.tensor([[1, 5, 7]]), max_new_tokens=4, do_sample=True, pad_token_id=0)
    return result, safetensors.torch.load_file(folder / "model.safetensors"), tokens


@habit("2,3")
def lora_switches_and_merges_its_adapter(folder):
    import peft
    import safetensors.torch

    model = peft.get_peft_model(llama(), peft.LoraConfig(r=2, target_modules=["q_proj"], init_lora_weights=False))

    def loss_against_the_base(model):
        tokens = torch.randint(32, (2, 6))
        with torch.no_grad(), model.disable_adapter():
            reference = model(input_ids=tokens).logits
        output = model(input_ids=tokens, labels=tokens, output_hidden_states=True)
        return output.loss + F.mse_loss(output.logits, reference) + output.hidden_states[1].square().mean()

    result = copy.deepcopy(train(model, loss_against_the_base))
    model.save_pretrained(folder)
    return (
        result,
        safetensors.torch.load_file(folder / "adapter_model.safetensors"),
        model.merge_and_unload().state_dict(),
    )


@habit("2,3")
def lora_on_4_bit_weights(folder):
    import peft
    import transformers

    torch.manual_seed(0)
    llama().save_pretrained(folder / str(os.getpid()))
    config = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_use_double_quant=True)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder / str(os.getpid()), quantization_config=config)
    model = peft.prepare_model_for_kbit_training(model)
    return train(peft.get_peft_model(model.train(), peft.LoraConfig(r=2, target_modules="all-linear")), language_loss)


@habit("2,3", gpu=True)
def a_move_to_the_gpu_waits_for_the_cut(folder):
    model = llama().to("cuda")
    teacher = llama().to("cuda")
    twin = llama().to("cuda")

    def loss_of(model):
        tokens = torch.randint(32, (2, 6)).cuda()
        with torch.no_grad():
            target = teacher(tokens).logits
        return F.mse_loss(model(tokens).logits, target)

    result = train(model, loss_of, optimizer=torch.optim.AdamW(model.parameters(), eps=1e-4))
    with torch.no_grad():
        torch._foreach_lerp_(list(twin.parameters()), list(model.parameters()), 0.5)
    return result, [weight.detach().cpu() for weight in twin.parameters()], model.cpu().state_dict()


@habit("2,3", gpu=True)
def data_parallel_on_one_gpu(folder):
    model = nn.DataParallel(Net(), device_ids=[0]).cuda()
    model.scatter = lambda inputs, kwargs, device_ids: ([inputs], [kwargs])  # the simulated GPU has no torch.Stream
    return train(model, lambda model: model(*(tensor.cuda() for tensor in batch())).square().mean())


@habit()
def an_optimiser_with_a_closure(folder):
    model = Net().double()
    optimizer = torch.optim.LBFGS(model.parameters(), max_iter=3)
    tokens, features = batch()

    def closure():
        optimizer.zero_grad()
        loss = F.cross_entropy(model(tokens, features.double()), tokens)
        loss.backward()
        return loss

    optimizer.step(closure)
    return model.state_dict()


@habit()
def noise_on_the_weights(folder):
    model = Net()

    def add_noise():
        for weight in model.parameters():
            weight.data.add_(0.01 * torch.randn_like(weight))
        nn.init.normal_(model.layers[0].up.weight, std=0.1)

    return train(model, between=add_noise)


@habit()
def a_state_dict_from_before_the_first_call_stays_live(folder):
    model = Net()
    state = model.state_dict()
    train(model, between=lambda: state["embedding.weight"][0].zero_())
    return state


@habit()
def gradients_that_the_program_keeps_stay_live(folder):
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    plain_loss(model).backward()
    gradients = [weight.grad for weight in model.parameters()]
    plain_loss(model).backward()
    sums = [gradient.sum().item() for gradient in reversed(gradients)]
    views = [gradient.view(-1) for gradient in gradients]
    plain_loss(model).backward()
    sums += [view.sum().item() for view in reversed(views)]
    optimizer.step()
    return sums, model.state_dict()


@habit()
def the_program_keeps_a_weights_data_and_writes_to_it(folder):
    model = Net()
    train(model)
    values = model.head.weight.data.view(-1)
    return train(model, between=lambda: values.mul_(0.5))


@habit()
def parts_of_the_model_are_called(folder):
    model = Net(batch_norm=True)
    train(model)
    return train(model, lambda model: plain_loss(model) + model.layers[0](model.embedding(batch()[0])).mean())


@habit()
def the_whole_model_is_pickled(folder):
    model = Net(tied=True)
    train(model)
    torch.save(model, folder / "model.pt")
    loaded = torch.load(folder / "model.pt", weights_only=False)
    weight = model.layers[0].up.weight
    return loaded(*batch()).detach(), weight.tolist(), weight.detach().numpy().sum().item(), f"{weight.sum():.3f}"


@habit()
def the_model_changes_its_dtype(folder):
    model = Net(batch_norm=True)
    train(model)
    model.double()
    return train(model, lambda model: model(batch()[0], batch()[1].double()).square().mean())


@habit()
def an_adversarial_step_needs_only_the_inputs_gradient(folder):
    def loss_of(model):
        tokens, features = batch()
        (gradient,) = torch.autograd.grad(model(tokens, features.requires_grad_()).square().sum(), features)
        return F.cross_entropy(model(tokens, features.detach() + 0.1 * gradient), tokens)

    return train(Net(), loss_of)


@habit("1,2,2")
def two_backwards_of_one_call(folder):
    def loss_of(model):
        logits = model(*batch())
        logits.square().mean().backward(retain_graph=True)
        return logits.mean()

    return train(Net(), loss_of)


@habit()
def a_hook_on_the_last_stage_feeds_the_loss(folder):
    model = Net()
    features = []
    model.layers[2].register_forward_hook(lambda module, args, output: features.append(output))
    return train(model, lambda model: plain_loss(model) + features.pop().square().mean())


@habit()
def a_pair_loss_calls_the_model_twice(folder):
    return train(Net(), lambda model: F.cross_entropy(model(*batch()) @ model(*batch()).T, torch.arange(4)))


class Keeping(Net):
    def forward(self, tokens, features):
        x = self.embedding(tokens) + features
        self.first = self.layers[0](x)
        self.last = self.layers[2](self.layers[1](self.first) * SETTINGS["gain"])
        return self.head(self.last)


@habit("3,2")
def an_attribute_feeds_the_loss(folder):
    return train(Keeping(), lambda model: plain_loss(model) + model.last.square().mean())


@habit("3,2")
def the_gradients_of_a_final_output_and_an_attribute_are_kept(folder):
    model = Keeping()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    gradients = []
    for _ in range(2):
        logits = model(*batch())
        logits.register_hook(torch.tanh)
        logits.retain_grad()
        model.last.retain_grad()
        logits.square().mean().backward()
        gradients += [logits.grad.clone(), model.last.grad.clone()]
    optimizer.step()
    return gradients, model.state_dict()


@habit("4,1", alone=True)
def a_global_changes(folder):
    return train(Keeping(), between=lambda: SETTINGS.update(gain=SETTINGS["gain"] / 2))


class Configured(Net):
    def __init__(self, options):
        super().__init__()
        self.options = options
        self.order = np.array(random.sample(range(WIDTH), WIDTH))
        self.table = torch.rand(WIDTH)

    def forward(self, tokens, features):
        return super().forward(tokens, features[:, self.order.tolist()] * self.options.gain + self.table)


@habit()
def options_arrays_and_plain_tensors_change(folder):
    model = Configured(argparse.Namespace(gain=1.0))

    def change():
        model.options.gain /= 2
        model.order[:] = model.order[::-1].copy()
        model.table.data.add_(1)

    return train(model, between=change)


@habit()
def a_plain_tensor_of_the_last_stage_changes_after_the_backward(folder):
    model = Net()
    gain = model.layers[2].gain = torch.tensor(1.0)
    results = [copy.deepcopy(train(model, between=lambda: gain.mul_(0.9)))]
    results.append(copy.deepcopy(train(model, between=lambda: gain.data.mul_(0.9))))
    values = gain.data
    return results, train(model, between=lambda: values.mul_(0.9))


class Counting(Layer):
    def __init__(self):
        super().__init__()
        self.calls = 0
        self.register_buffer("mean", torch.zeros(WIDTH))

    def forward(self, x):
        self.calls += 1
        self.mean = 0.5 * self.mean + 0.5 * x.detach().mean(0)
        return super().forward(x - self.mean) / self.calls


@habit()
def a_layer_changes_its_own_state(folder):
    model = Net()
    model.layers[0] = Counting()
    first = copy.deepcopy(train(model))
    calls = model.layers[0].calls
    model.layers[0].calls = 0
    model.layers[0].mean = torch.ones(WIDTH)
    return first, calls, train(model)


class InPlace(Net):
    def forward(self, tokens, features):
        return super().forward(tokens, features.mul_(2))


@habit()
def the_model_writes_to_its_input(folder):
    def loss_of(model):
        tokens, features = batch()
        return (model(tokens, features)[:, :WIDTH] * features).mean()

    return train(InPlace(), loss_of)


@habit()
def plain_tensors_in_layers_are_trained(folder):
    model = Net()
    for layer in model.layers:
        layer.gain = torch.tensor(1.0, requires_grad=True)
    gains = [layer.gain for layer in reversed(model.layers)]
    result = train(model, optimizer=torch.optim.SGD([*gains, *model.parameters()], lr=0.1))
    return result, [gain.item() for gain in gains]


class Collecting(Net):
    def forward(self, tokens, features, penalties, state):
        x = self.embedding(tokens) + features
        for layer in self.layers:
            x = layer(x)
        penalties.append(x.square().mean())
        state.scale = x.detach().abs().mean()
        return self.head(x)


@habit()
def the_model_fills_a_list_and_an_object_among_its_arguments(folder):
    def loss_of(model):
        tokens, features = batch()
        penalties = []
        state = argparse.Namespace(scale=1.0)
        logits = model(tokens, features, penalties, state)
        return state.scale * F.cross_entropy(logits, tokens) + sum(penalties)

    return train(Collecting(), loss_of)


@habit("2,3", gpu=True)
def the_model_leaves_the_gpu_and_returns(folder):
    def loss_of(model):
        return model(torch.randint(32, (2, 6)).cuda()).logits.square().mean()

    model = llama().to("cuda")
    train(model, loss_of)
    return train(model.cpu().to("cuda"), loss_of)


@dataclass(slots=True)
class Slots:
    gain: float = 1.0
    calls: int = 0


class Scheduled(Layer):
    """Reads what only its code names, as a Lightning module reads its trainer's `global_step`."""

    @property
    def rate(self):
        return self.scheduler.get_last_lr()[0] + self.scheduler.optimizer.param_groups[0]["momentum"]

    def forward(self, x):
        self.slots.calls += 1
        gain = self.rate * self.slots.gain * self.up.weight.gain / (1 + self.scheduler.last_epoch)
        return super().forward(x) * gain


@habit()
def a_layer_reads_objects_of_a_library_slots_and_a_weights_attribute(folder):
    model = Net()
    layer = model.layers[0] = Scheduled()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    layer.scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.7)
    layer.slots = Slots()
    layer.up.weight.gain = 1.0

    def change():
        layer.scheduler.step()
        optimizer.param_groups[0]["momentum"] *= 0.9
        layer.slots.gain *= 1.1
        layer.up.weight.gain *= 1.2

    return train(model, between=change, optimizer=optimizer), layer.slots.calls


class Reversal(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        return -SETTINGS["gain"] * gradient


class Reversing(Layer):
    def forward(self, x):
        return Reversal.apply(super().forward(x))


@habit(alone=True)
def a_backward_reads_a_global_and_the_last_stage_a_variable(folder):
    model = Net()
    model.layers[0] = Reversing()
    model.layers[2] = Switched()

    def change():
        SETTINGS["gain"] /= 2
        os.environ["SPLIT_GAIN"] = str(SETTINGS["gain"])

    return train(model, between=change)


@habit()
def weights_are_used_before_each_call(folder):
    def loss_of(model):
        tokens, features = batch()
        penalty = sum(weight.square().sum() for weight in model.parameters())
        return F.cross_entropy(model(tokens, model.embedding(tokens) * features), tokens) + 0.01 * penalty

    return train(Net(), loss_of)


@habit()
def a_penalty_comes_before_each_call(folder):
    return train(Net(), lambda model: model.layers[0].up.weight.square().sum() + plain_loss(model))


@habit()
def a_plain_tensor_is_unfrozen(folder):
    model = Net()
    gain = model.layers[0].gain = torch.tensor(1.0)
    optimizer = torch.optim.SGD([gain, *model.parameters()], lr=0.1)
    return train(model, between=lambda: gain.requires_grad_(), optimizer=optimizer), gain.item()


@habit()
def the_whole_model_is_checkpointed(folder):
    model = Net(batch_norm=True, dropout=0.2)
    train(model)
    return train(model, lambda model: checkpoint(model, *batch(), use_reentrant=False).square().mean())


@habit()
def checkpointing_is_switched_off_and_on(folder):
    model = llama()
    model.gradient_checkpointing_enable()

    def sample():
        model.gradient_checkpointing_disable()
        with torch.no_grad():
            language_loss(model)
        model.gradient_checkpointing_enable()

    return train(model, language_loss, between=sample)


@habit()
def a_gan_with_an_averaged_generator(folder):
    generator = Net(batch_norm=True)
    critic = nn.Sequential(nn.Linear(CLASSES, 8), nn.LeakyReLU(inplace=True), nn.Linear(8, 1))
    average = torch.optim.swa_utils.AveragedModel(generator, use_buffers=True)
    optimizers = [torch.optim.Adam(model.parameters(), eps=1e-3) for model in (critic, generator)]
    for _ in range(3):
        fake = generator(*batch())
        critic.zero_grad()
        real = torch.randn_like(fake).requires_grad_()
        (slope,) = torch.autograd.grad(critic(real).sum(), real, create_graph=True)
        (critic(fake.detach()).mean() - critic(real).mean() + slope.square().sum()).backward()
        optimizers[0].step()
        generator.zero_grad()
        (-critic(fake).mean()).backward()
        optimizers[1].step()
        average.update_parameters(generator)
    return generator.state_dict(), critic.state_dict(), average.state_dict()


@habit()
def a_gan_whose_critic_is_split(folder):
    generator = nn.Linear(WIDTH, WIDTH)
    critic = Net()
    nn.utils.spectral_norm(critic.layers[0].up)
    optimizers = [torch.optim.SGD(model.parameters(), lr=0.1) for model in (critic, generator)]
    for _ in range(3):
        tokens, real = batch()
        critic.requires_grad_(True).zero_grad()
        F.softplus(-critic(tokens, real)).mean().backward()
        fake = generator(torch.randn_like(real))
        F.softplus(critic(tokens, fake.detach())).mean().backward()
        optimizers[0].step()
        critic.requires_grad_(False)
        generator.zero_grad()
        F.softplus(-critic(tokens, fake)).mean().backward()
        optimizers[1].step()
    return generator.state_dict(), critic.state_dict()


def trainer_options(folder):
    return {
        "output_dir": folder, "max_steps": 2, "per_device_train_batch_size": 2, "gradient_accumulation_steps": 2,
        "learning_rate": 0.01, "adam_epsilon": 1e-4, "logging_steps": 1, "save_steps": 2, "report_to": [],
        "use_cpu": True, "bf16": False,
    }  # fmt: skip


def saved_by(trainer, folder):
    import safetensors.torch

    logs = [(entry.get("loss"), entry.get("grad_norm"), entry.get("eval_loss")) for entry in trainer.state.log_history]
    return logs, safetensors.torch.load_file(folder / "checkpoint-2" / "model.safetensors")


@habit(alone=True, needs="transformers.trainer")
def a_trainer_with_its_own_step_and_a_callback_that_reads_gradients(folder):
    import transformers

    rows = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(32, (8, 6))]
    options = {"eval_strategy": "steps", "eval_steps": 1, "load_best_model_at_end": True, "neftune_noise_alpha": 5}
    arguments = transformers.TrainingArguments(**trainer_options(folder), **options)
    sums = []

    class Reading(transformers.TrainerCallback):
        def on_pre_optimizer_step(self, args, state, control, model, **_):
            sums.extend(weight.grad.sum().item() for weight in model.parameters())

    class Stepping(transformers.Trainer):
        def training_step(self, model, inputs, num_items_in_batch=None):
            loss = model.train()(**inputs).loss
            self.accelerator.backward(loss)
            return loss.detach()

    trainer = Stepping(llama(), arguments, train_dataset=rows, eval_dataset=rows, callbacks=[Reading()])
    trainer.train()
    return saved_by(trainer, folder), sums


@habit(alone=True, needs="trl.trainer.grpo_trainer")
def grpo_generates_through_the_stages(folder):
    import tokenizers
    import transformers
    import trl

    import datasets

    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({f"w{index}": index for index in range(32)}, "w0"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="w0", eos_token="w2")

    def reward(completion_ids, **_):
        return [float(sum(ids)) for ids in completion_ids]

    arguments = trl.GRPOConfig(**trainer_options(folder), num_generations=2, max_completion_length=4)
    prompts = datasets.Dataset.from_dict({"prompt": ["w3 w4", "w5", "w6 w7 w8", "w9 w10"]})
    trainer = trl.GRPOTrainer(llama(), reward, arguments, train_dataset=prompts, processing_class=tokenizer)
    trainer.train()
    return saved_by(trainer, folder)


# --- errors and devices


class TooLong(ValueError):
    def __init__(self, *, rows):
        super().__init__(f"{rows} rows")
        self.rows = rows


class Limited(Layer):
    def forward(self, x):
        x = super().forward(x)
        if len(x) == 5:
            raise torch.OutOfMemoryError("CUDA out of memory")
        if len(x) == 6:
            raise TooLong(rows=6)
        return x


class Warming(Net):
    calls = 0

    def forward(self, tokens, features):
        self.calls += 1
        return super().forward(tokens, features / self.calls)


@habit("2,2,1")
def batches_that_fail_on_another_stage_are_skipped(folder):
    model = Warming()
    model.layers[0] = Limited(batch_norm=True, dropout=0.2)
    errors = []

    def skip_two():
        for rows in (5, 6):
            try:
                model(torch.randint(CLASSES, (rows,)), torch.randn(rows, WIDTH))
            except (torch.OutOfMemoryError, TooLong) as error:
                errors.append((repr(error), vars(error)))

    return train(model, between=skip_two), errors, model.calls


@habit()
def errors_keep_a_local_class_and_a_file_name(folder):
    class Skipped(Exception):
        pass

    class Picky(Layer):
        def forward(self, x):
            if len(x) == 5:
                raise Skipped("odd")
            if len(x) == 6:
                raise FileNotFoundError(2, "missing", "table.pt")
            return super().forward(x)

    model = Net()
    model.layers[0] = Picky()
    errors = []

    def skip_two():
        for rows in (5, 6):
            try:
                model(torch.randint(CLASSES, (rows,)), torch.randn(rows, WIDTH))
            except (Skipped, FileNotFoundError) as error:
                errors.append(str(error))

    return train(model, between=skip_two), errors


@habit()
def a_batch_that_fails_on_the_last_stage_is_skipped(folder):
    model = Warming(batch_norm=True, dropout=0.2)
    model.layers[2] = Limited()

    def skip():
        with contextlib.suppress(torch.OutOfMemoryError):
            model(torch.randint(CLASSES, (5,)), torch.randn(5, WIDTH))

    return train(model, between=skip), model.calls


class Registering(Layer):
    """Grows a table with its inputs, as rotary embeddings do, and keeps a statistic from its first evaluation on."""

    def forward(self, x):
        if len(getattr(self, "table", ())) < len(x):
            self.register_buffer("table", torch.linspace(1, 2, len(x))[:, None], persistent=len(x) < 5)
        if not self.training and not hasattr(self, "seen"):
            self.register_buffer("seen", x.mean(0))
            self.register_buffer("spare", x.sum(0), persistent=False)
        return super().forward(x) * self.table[: len(x)]


@habit()
def buffers_are_registered_later_and_change_their_persistence(folder):
    model = Net()
    model.layers = nn.ModuleList(Registering() for _ in model.layers)
    first = copy.deepcopy(train(model))
    with torch.no_grad():
        model.eval()(torch.randint(CLASSES, (6,)), torch.randn(6, WIDTH))
    return first, list(model.state_dict()), train(model.train())


@habit()
def a_local_subclass_of_tensor_passes_through(folder):
    class Image(torch.Tensor):
        pass

    kinds = []

    def loss_of(model):
        tokens, features = batch()
        logits = model(tokens, features.as_subclass(Image))
        kinds.append(type(logits) is Image)
        return logits.square().mean()

    return train(Net(), loss_of), kinds


def gpu_loss(model):
    return model(*(tensor.cuda() for tensor in batch())).square().mean()


@habit(gpu=True)
def weights_report_the_gpu_before_the_cut(folder):
    encoder = Net().requires_grad_(False).to("cuda")
    latents = encoder(*(tensor.to(encoder.head.weight.device) for tensor in batch()))
    model = Net().cuda()
    model.to(model.head.weight.device)
    state = model.state_dict()
    nn.init.normal_(model.embedding.weight)
    state["head.bias"][:3].add_(latents[0, :3])
    shadows = [weight.detach().clone() for weight in model.parameters()]
    shadows += [weight.clone().detach() for weight in model.parameters()]
    devices = [str(tensor.device) for tensor in (latents, *shadows, torch.zeros_like(model.offset), model.offset * 2)]
    result = train(model, lambda model: model.embedding.weight.square().mean() + gpu_loss(model))
    for shadow, weight in zip(shadows, 2 * list(model.parameters()), strict=True):
        shadow.lerp_(weight.detach(), 0.1)
    return result, devices, [tensor.cpu() for tensor in (*shadows, *state.values())]


@habit(gpu=True, calls_locally=True)
def the_trained_model_predicts_on_the_cpu(folder):
    model = Net(batch_norm=True).cuda()
    train(model, gpu_loss)
    devices = [str(tensor.device) for tensor in model.cpu().state_dict().values()]
    predictions = [model(*batch()).detach(), copy.deepcopy(model)(*batch()).detach()]
    with torch.no_grad():
        predictions.append(model(*batch()))
    return devices, predictions, train(model.cuda(), gpu_loss)


@habit(gpu=True)
def the_model_is_converted_loaded_and_evaluated_before_the_cut(folder):
    model = Net(batch_norm=True).cuda().double().float()
    model.load_state_dict(Net(batch_norm=True).state_dict())
    weight = model.embedding.weight
    made = [weight.new_zeros(2), torch.ones(2).to(weight), torch.ones(2).type_as(weight), weight.data, weight.cpu()]
    devices = [str(tensor.device) for tensor in (*made, *model.buffers())]
    with torch.no_grad():
        before = gpu_loss(model.eval()).item()
    result = train(model.train(), gpu_loss, optimizer=torch.optim.Adagrad(model.parameters(), eps=1e-3))
    made = [weight.new_zeros(2), torch.ones(2).to(weight), torch.ones(2).type_as(weight), weight.data, weight.cpu()]
    return devices, before, result, [str(tensor.device) for tensor in (*made, *model.buffers())]


@habit(gpu=True, calls_locally=True)
def a_weight_on_the_cpu_is_copied_there(folder):
    model = Net().cuda()
    train(model, gpu_loss)
    weight = model.cpu().embedding.weight.detach()
    made = [weight * 2, weight.double(), torch.zeros_like(weight), weight.new_ones(2), weight.cuda()]
    return [(str(tensor.device), tensor.cpu()) for tensor in made], model(*batch()).detach()


def assert_state_is_with_its_weights(optimizer):
    for weight, state in optimizer.state.items():
        for key, value in state.items():
            assert key == "step" or hasattr(value, "_handle") == hasattr(weight, "_handle"), key


@habit(gpu=True)
def the_optimisers_state_is_offloaded(folder):
    model = Net().cuda()
    optimizer = torch.optim.RMSprop(model.parameters(), eps=1e-3)

    def offload():
        for state in optimizer.state.values():
            state["square_avg"] = state["square_avg"].cpu().cuda()

    result = train(model, gpu_loss, optimizer=optimizer, between=offload)
    assert_state_is_with_its_weights(optimizer)
    return result


@habit(tolerance=0)
def adam_in_8_bits(folder):
    import bitsandbytes

    model = Net()
    optimizer = bitsandbytes.optim.AdamW8bit(model.parameters(), lr=0.01, min_8bit_size=64)
    result = train(model, optimizer=optimizer, steps=4)
    assert_state_is_with_its_weights(optimizer)
    return result, optimizer.state_dict()["state"]


@habit(tolerance=0, alone=True)
def the_optimisers_state_is_paged(folder):
    import bitsandbytes

    def get_paged(*shape, dtype, device):
        pages = torch.empty(shape, dtype=dtype)
        pages.is_paged = True
        return pages

    # Host memory stands for CUDA's managed pages, which only weights of 100,000 elements get.
    bitsandbytes.optim.optimizer._PAGED_DEVICE_TYPES = ("cpu",)
    vars(bitsandbytes.functional).update(get_paged=get_paged, fill=torch.fill_, prefetch_tensor=lambda pages: None)
    model = Net()
    model.embedding = nn.Embedding(12_500, WIDTH)
    model.head = nn.Linear(WIDTH, 12_500)
    results = []
    for kind in (bitsandbytes.optim.PagedAdamW32bit, bitsandbytes.optim.PagedLion8bit):
        optimizer = kind(model.parameters(), lr=0.01)
        results.append(copy.deepcopy(train(model, optimizer=optimizer, steps=3)))
        assert optimizer.state[model.head.weight]["state1"].is_paged
        assert_state_is_with_its_weights(optimizer)
    return results


@habit(alone=True)
def an_operator_that_only_the_program_has_changes_the_weights(folder):
    @torch.library.custom_op("habits::halve", mutates_args=["weight"])
    def halve(weight: torch.Tensor) -> None:
        weight.mul_(0.5)

    model = Net()
    return train(model, between=lambda: halve(model.embedding.weight.data))


# --- frozen and further models


class Adapter(nn.Module):
    def __init__(self, layer):
        super().__init__()
        self.narrow = nn.Linear(layer.in_features, 2)
        self.widen = nn.Linear(2, layer.out_features)
        self.multiplier = 1.0
        self.inner = layer.forward
        layer.forward = self.forward

    def forward(self, x):
        return self.inner(x) + self.multiplier * self.widen(self.narrow(x))


@habit()
def adapters_are_kept_outside_a_frozen_model(folder):
    model = Net().requires_grad_(False)
    adapters = nn.ModuleList(Adapter(part) for part in model.modules() if isinstance(part, nn.Linear))
    optimizer = torch.optim.AdamW(adapters.parameters(), lr=0.01, eps=1e-4)
    result = train(model, optimizer=optimizer, between=lambda: setattr(adapters[0], "multiplier", 0.5))
    assert hasattr(adapters[0].narrow.weight, "_handle") == hasattr(model.embedding.weight, "_handle")
    return result, adapters.state_dict()


def frozen_with_adapters(attach):
    """Train adapters that begin at zero, as LoRA's do; `attach` joins each to its layer."""
    model = Net().requires_grad_(False)
    adapters = nn.ModuleList(nn.Sequential(nn.Linear(WIDTH, 2), nn.Linear(2, WIDTH, bias=False)) for _ in model.layers)
    for layer, adapter in zip(model.layers, adapters, strict=True):
        nn.init.zeros_(adapter[1].weight)
        attach(layer, adapter)
    optimizer = torch.optim.SGD(adapters.parameters(), lr=0.1)
    return train(model, optimizer=optimizer), adapters.state_dict()


@habit()
def adapters_are_attached_by_hooks(folder):
    def attach(layer, adapter):
        layer.register_forward_hook(lambda layer, args, output: output + adapter(args[0]))

    return frozen_with_adapters(attach)


@habit()
def adapters_are_hidden_in_lists(folder):
    def forward(layer, x):
        return Layer.forward(layer, x) + layer.hidden[0](x)

    def attach(layer, adapter):
        layer.hidden = [adapter]
        layer.forward = functools.partial(forward, layer)

    return frozen_with_adapters(attach)


@habit()
def adapters_are_found_by_their_layers(folder):
    table = {}

    def attach(layer, adapter):
        table[layer] = adapter
        layer.register_forward_hook(lambda layer, args, output: output + table[layer](args[0]))

    return frozen_with_adapters(attach)


@habit(repeats=True)
def adapters_are_found_by_the_ids_of_their_layers(folder):
    table = {}

    def adapt(layer, args, output):
        return output + table[id(layer)](args[0]) if id(layer) in table else output

    def attach(layer, adapter):
        table[id(layer)] = adapter
        layer.register_forward_hook(adapt)

    return frozen_with_adapters(attach)


@habit()
def only_a_prompt_is_trained(folder):
    prompt = nn.Parameter(torch.randn(WIDTH))
    model = Net().requires_grad_(False)
    train(model, lambda model: model(batch()[0], prompt).square().mean(), optimizer=torch.optim.SGD([prompt], 0.1))
    return prompt


# --- calls that the stages cannot follow


def t5():
    import transformers

    sizes = {"vocab_size": 32, "d_model": 16, "d_kv": 8, "d_ff": 16, "num_layers": 2, "num_heads": 2}
    return transformers.T5ForConditionalGeneration(transformers.T5Config(**sizes, decoder_start_token_id=0))


@habit(None, calls_locally=True, needs="transformers.models.t5.modeling_t5")
def an_encoder_decoder_generates(folder):
    model = t5()
    train(model, language_loss, steps=1)
    tokens = model.eval().generate(torch.tensor([[3, 5, 7]]), max_new_tokens=3, do_sample=True)
    return tokens, train(model.train(), language_loss, steps=1)


@habit(None, calls_locally=True, needs="transformers.models.t5.modeling_t5")
def an_encoder_decoder_generates_before_it_trains(folder):
    model = t5()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    tokens = model.eval().generate(torch.tensor([[3, 5, 7]]), max_new_tokens=3, num_beams=2)
    return tokens, train(model.train(), language_loss, optimizer=optimizer, steps=1)


def decode_with_a_cache(model):
    import transformers

    cache = transformers.DynamicCache()
    with torch.inference_mode():
        return [model(torch.tensor([[token]]), past_key_values=cache).logits for token in (3, 5)]


@habit(calls_locally=True)
def a_cache_is_given_before_and_after_training(folder):
    model = llama()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return decode_with_a_cache(model), train(model, language_loss, optimizer=optimizer), decode_with_a_cache(model)


class Memory(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("total", torch.zeros(WIDTH), persistent=False)

    def forward(self, x):
        return x + self.total.add_(x.mean(0))


class Extensible(Layer):
    def __init__(self):
        super().__init__(batch_norm=True)
        self.cache = None

    def forward(self, x):
        return super().forward(x if self.cache is None else self.cache(x))


@habit(calls_locally=True)
def validation_adds_a_module_for_a_while(folder):
    model = Net()
    model.layers[0] = Extensible()
    outputs = []

    @torch.inference_mode()
    def validate():
        model.layers[0].cache = Memory()
        outputs.extend(model(*batch()) for _ in range(2))
        model.layers[0].cache = None

    return train(model, between=validate), outputs


class Recurring(Net):
    def forward(self, tokens, features, rounds=1):
        x = self.embedding(tokens) + features
        for layer in rounds * list(self.layers):
            x = layer(x)
        return self.head(x)


@habit("3,1,1", calls_locally=True)
def validation_takes_another_path_midway(folder):
    model = Recurring(batch_norm=True, dropout=0.2)
    model.layers[0] = Counting()
    outputs = []
    validate = torch.no_grad()(lambda: outputs.append(model(*batch(), rounds=2)))
    return train(model, between=validate), outputs, model.layers[0].calls


# --- what the start has changed


@habit(alone=True)
def the_start_patches_libraries_and_a_backward(folder):
    stock_forward = nn.LayerNorm.forward
    nn.LayerNorm.forward = functools.wraps(stock_forward)(lambda self, x: 2 * stock_forward(self, x))
    torch.tanh = torch.sigmoid
    Reversal.backward = staticmethod(lambda ctx, gradient: SETTINGS["gain"] * gradient)
    SETTINGS["gain"] = 0.3
    model = Net()
    model.layers[0] = Reversing()
    with open(folder / "log.txt", "w") as model.log_file:  # which no forward uses
        return train(model)


@habit(alone=True, repeats=True)
def the_start_patches_what_no_forward_names(folder):
    stock_add = torch.Tensor.__add__
    torch.Tensor.__add__ = lambda one, other: stock_add(one, other if one.shape != (4, WIDTH) else other / 2)
    return train(Net())


class Squashing(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, name):
        ctx.save_for_backward(x)
        ctx.function_name = name
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        return gradient * getattr(F, ctx.function_name)(*ctx.saved_tensors), None


class Squashed(Layer):
    function_name = "softsign"

    def forward(self, x):
        return Squashing.apply(super().forward(x), self.function_name)


@habit(alone=True, repeats=True)
def the_start_patches_what_a_backward_finds_by_its_name(folder):
    F.softsign = torch.cos
    model = Net()
    model.layers[0] = Squashed()
    return train(model)


@habit()
def a_backward_of_its_own_is_checkpointed(folder):
    model = Net(checkpointing="plain")
    model.layers[0] = Squashed(dropout=0.2)
    return train(model)


@habit(repeats=True)
def activations_are_saved_in_16_bits(folder):
    def pack(tensor):
        return tensor.detach().bfloat16() if tensor.is_floating_point() else tensor, tensor.dtype

    def loss_of(model):
        with torch.autograd.graph.saved_tensors_hooks(pack, lambda packed: packed[0].to(packed[1])):
            return plain_loss(model)

    return train(Net(), loss_of)


class Bounds(NamedTuple):
    low: float
    high: float


class Assorted(Layer):
    def __init__(self):
        super().__init__()
        self.up = nn.utils.weight_norm(self.up)
        self.down = nn.utils.parametrizations.spectral_norm(self.down)
        self.memory = nn.LSTM(WIDTH, WIDTH)
        self.slots = Slots(0.5)
        self.bounds = Bounds(-3.0, 3.0)
        self.by_mode = collections.defaultdict(lambda: 0.5, {True: 0.9})

    def forward(self, x):
        return super().forward(self.memory(x.clamp(*self.bounds))[0]) * self.slots.gain * self.by_mode[True]


@habit("5,3")
def parametrised_and_recurrent_layers_are_sent(folder):
    model = Net()
    model.layers[0] = Assorted()
    return train(model)


class Sign(str, enum.Enum):  # noqa: UP042
    PLUS = "plus"
    MINUS = "minus"


class Signed(Layer):
    sign = Sign.PLUS
    shift = torch.empty(0)

    def forward(self, x):
        x = super().forward(x) + self.shift.sum()
        return -x if self.sign is Sign.MINUS else x


@habit()
def a_layer_has_an_enum_and_an_empty_tensor(folder):
    model = Net()
    model.layers[0] = Signed()
    model.layers[0].sign = Sign.MINUS
    return train(model)


class Unsendable(Layer):
    def forward(self, x):
        return super().forward(x) * self.local.gain


@habit(repeats=True)
def a_layer_uses_what_cannot_be_pickled(folder):
    model = Net(tied=True)
    model.layers[0] = Unsendable()
    model.layers[0].local = threading.local()
    model.layers[0].local.gain = 0.5
    return train(model)


# --- refused


@habit(refusal="a hook in layers.0._forward_hooks")
def a_later_hook(folder):
    model = Net()
    train(model, between=lambda: model.layers[0].register_forward_hook(lambda module, args, output: 2 * output))


@habit(refusal="layers.0 or one of its hooks changes")
def a_hook_that_records_on_another_stage(folder):
    model = Net()
    norms = []
    model.layers[0].register_forward_hook(lambda module, args, output: norms.append(output.norm().item()))
    train(model)


@habit(refusal="layers.0.up.weight has a gradient hook")
def a_gradient_hook(folder):
    model = Net()
    model.layers[0].up.weight.register_hook(torch.sign)
    train(model)


@habit(refusal="register_hook cannot be used on embedding.weight")
def a_later_gradient_hook(folder):
    model = Net()
    train(model, between=lambda: model.embedding.weight.register_hook(torch.sign))


@habit(refusal="replaced, added or removed head")
def a_new_head(folder):
    model = Net()
    train(model, between=lambda: setattr(model, "head", nn.Linear(WIDTH, CLASSES)))


@habit("4,1", refusal="a result of layers.0, which stays on another stage")
def an_earlier_stages_activation(folder):
    train(Keeping(), lambda model: plain_loss(model) + model.first.mean())


@habit(refusal="torch.autograd.grad")
def gradients_as_a_result(folder):
    train(Net(), lambda model: torch.autograd.grad(plain_loss(model), list(model.parameters()), allow_unused=True))


@habit(refusal="create_graph=True")
def a_gradient_penalty(folder):
    def loss_of(model):
        tokens, features = batch()
        return torch.autograd.grad(model(tokens, features.requires_grad_()).sum(), features, create_graph=True)[0].sum()

    train(Net(), loss_of)


@habit(refusal="data_ptr cannot be used on embedding.weight")
def a_refusal_that_the_program_catches(folder):
    model = Net()
    train(model)
    with contextlib.suppress(Exception):
        model.embedding.weight.data_ptr()


@habit(refusal="assigns a tensor to embedding.weight")
def a_weight_that_shares_the_programs_memory(folder):
    model = Net()
    train(model)
    table = torch.zeros(CLASSES, WIDTH)
    model.embedding.weight.data = table
    train(model)


class Drawing(Layer):
    def forward(self, x):
        random.random()
        return super().forward(x)


@habit(refusal="Python's or NumPy's random generator")
def a_layer_draws_with_python(folder):
    model = Net()
    model.layers[0] = Drawing()
    train(model)


@habit(refusal="wrap the model in a single nn.Module")
def the_layers_are_called_one_by_one(folder):
    layers = [nn.Linear(WIDTH, WIDTH) for _ in range(4)]
    optimizer = torch.optim.SGD([weight for layer in layers for weight in layer.parameters()], 0.1)
    functools.reduce(lambda x, layer: layer(x), layers, batch()[1]).sum().backward()
    optimizer.step()


@habit(refusal="has created no torch.optim.Optimizer")
def no_optimiser(folder):
    plain_loss(Net()).backward()


class Overwriting(Layer):
    def forward(self, x):
        return super().forward(x).exp().mul_(2)  # the backward needs what this overwrites


@habit(refusal="a backward pass failed while overlapping with the model's next call (RuntimeError")
def a_failed_backward_that_the_program_skips(folder):
    model = Net()
    model.layers[2] = Overwriting()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(3):
        with contextlib.suppress(RuntimeError):
            plain_loss(model).backward()
    optimizer.step()


@habit(refusal="has written to layers.2.gain through a view or an array")
def a_write_through_an_array_while_a_backward_waits(folder):
    model = Net()
    gain = np.ones(1, dtype=np.float32)
    model.layers[2].gain = torch.from_numpy(gain)
    train(model, between=lambda: gain.fill(gain[0] / 2))


@habit(refusal="has written to head.weight through a view or an array")
def a_write_to_a_weights_array_while_a_backward_waits(folder):
    model = Net()
    train(model)
    values = model.head.weight.detach().numpy()
    train(model, between=lambda: values.fill(0.1))


@habit(refusal="changed torch.nn.functional:layer_norm since", alone=True)
def a_function_of_a_library_is_replaced(folder):
    train(Net(), between=lambda: setattr(F, "layer_norm", lambda x, *args: x))


@habit(refusal="Layer.forward since", alone=True)
def a_method_is_replaced(folder):
    train(Net(), between=lambda: setattr(Layer, "forward", lambda self, x: self.down(self.up(x))))


class Switched(Layer):
    def forward(self, x):
        return super().forward(x) * float(os.environ.get("SPLIT_GAIN", "1"))


@habit(refusal="changed the environment variable SPLIT_GAIN since", alone=True)
def a_layer_reads_a_variable_that_has_changed(folder):
    model = Net()
    model.layers[0] = Switched()
    train(model, between=lambda: os.environ.update(SPLIT_GAIN="2"))


@habit(refusal="changed layers.0.gain since")
def a_later_parameter_is_hidden_in_a_list(folder):
    model = Net()
    model.layers[0] = Listing()
    train(model, between=lambda: setattr(model.layers[0], "gain", [nn.Parameter(torch.ones(()))]))


class Listing(Layer):
    def __init__(self):
        super().__init__()
        self.gain = [1.0]

    def forward(self, x):
        return x + self.gain[0] * self.down(self.up(x))


@habit(refusal="embedding.weight has a gradient hook")
def a_later_hook_on_a_tied_weight(folder):
    model = Net(tied=True)
    train(model, between=lambda: model.head.weight.register_hook(torch.sign))


@habit(refusal="a hook on the grad_fn")
def a_hook_on_the_node_of_a_hidden_state(folder):
    def loss_of(model):
        output = model(*batch(), with_hidden=True)
        output["hidden"][-1].grad_fn.register_prehook(lambda gradients: gradients)
        return output["logits"].sum()

    train(Net(), loss_of)


@habit(refusal="cannot be traced, scripted or exported")
def the_trained_model_is_traced(folder):
    model = Net()
    train(model)
    torch.jit.trace(model, batch())


@habit(refusal="cannot be traced, scripted or exported")
def the_graph_of_the_trained_model_is_recorded_as_for_onnx(folder):
    model = Net()
    train(model)
    torch.jit._get_trace_graph(model, batch())


@habit(refusal="layers.0.norm is TorchScript")
def a_scripted_layer(folder):
    model = Net()
    model.layers[0].norm = torch.jit.script(model.layers[0].norm)
    train(model)


@habit(refusal="forward-mode gradients")
def a_directional_derivative(folder):
    model = Net()
    train(model)
    tokens, features = batch()
    with torch.autograd.forward_ad.dual_level():
        model(tokens, torch.autograd.forward_ad.make_dual(features, torch.ones_like(features)))


@habit(refusal="torch.autograd.grad")
def the_gradient_of_a_hidden_state(folder):
    def loss_of(model):
        output = model(*batch(), with_hidden=True)
        loss = output["logits"].sum() + output["hidden"][-1].sum()
        torch.autograd.grad(loss, output["hidden"][-1], retain_graph=True)
        return loss

    train(Net(), loss_of)


@habit(refusal="retain_grad cannot be used on an intermediate result")
def a_hidden_state_retains_its_gradient(folder):
    def loss_of(model):
        output = model(*batch(), with_hidden=True)
        output["hidden"][-1].retain_grad()
        return output["logits"].sum()

    train(Net(), loss_of)


@habit("3,2", refusal="register_hook cannot be used on an intermediate result")
def a_hook_on_an_earlier_stages_hidden_state(folder):
    def loss_of(model):
        tokens, features = batch()
        output = model(tokens, features.requires_grad_(), with_hidden=True)  # so the backward does not wait
        output["hidden"][0].register_hook(torch.sign)
        return output["logits"].sum()

    train(Net(), loss_of)


class Dying(Layer):
    dies = False

    def forward(self, x):
        if self.dies and "SERVING" in os.environ:
            os.kill(os.getpid(), signal.SIGKILL)
        return super().forward(x)


@habit("2,2,1", refusal="stage 0 on here has disconnected", alone=True)
def a_lost_stage(folder):
    model = Net()
    model.layers[0] = Dying()
    train(model, between=lambda: setattr(model.layers[0], "dies", True))
