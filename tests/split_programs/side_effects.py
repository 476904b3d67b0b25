"""Programs with threads and forks, and models whose forward or backward does more than compute its result."""

import copy
import csv
import gc
import logging
import multiprocessing
import sys
from concurrent.futures import ThreadPoolExecutor

import torch
import torch.nn.functional as F
from torch import nn

from tests.split_programs.habit import batch, habit, plain_loss, train
from tests.split_programs.loops import CLASSES, WIDTH, Layer, Net

# --- threads and forks


@habit(alone=True)
def threads_save_while_training_goes_on(folder):
    import safetensors.torch

    sys.setswitchinterval(1e-5)
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), 0.02, 0.9)
    steps = range(16)
    with ThreadPoolExecutor(2) as writers:
        jobs = []
        for step in steps:
            for _ in range(2):
                plain_loss(model).backward()
            optimizer.step()
            optimizer.zero_grad()
            state = {name: value.clone() for name, value in model.state_dict().items()}
            jobs.append(writers.submit(torch.save, state, folder / f"{step}.pt"))
            jobs.append(writers.submit(safetensors.torch.save_file, state, folder / f"{step}.safetensors"))
            jobs.append(writers.submit(lambda: [float(value.sum()) for value in model.state_dict().values()]))
    for job in jobs:
        assert not torch.tensor(job.result() or 0.0).isnan().any()
    saved = [torch.load(folder / f"{step}.pt") for step in steps]
    return saved, list(map(safetensors.torch.load_file, sorted(folder.glob("*.safetensors"))))


@habit()
def a_thread_reads_the_gradients_and_steps(folder):
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    sums = []
    with ThreadPoolExecutor(1) as helper:
        plain_loss(model).backward()
        gradients = [weight.grad for weight in model.parameters()]
        for gradient in (gradients[0], gradients[-1]):
            plain_loss(model).backward()
            sums.append(helper.submit(torch.sum, gradient).result().item())
        plain_loss(model).backward()
        helper.submit(optimizer.step).result()
    return sums, model.state_dict()


def run_in_fork(function, *args):
    process = multiprocessing.get_context("fork").Process(target=function, args=args)
    process.start()
    process.join()
    return process.exitcode


@habit(refusal="a forked process or an exit handler uses a tensor", alone=True)
def a_fork_saves(folder):
    model = Net()
    train(model)
    (folder / "last.pt").write_text("earlier")
    run_in_fork(torch.save, model.state_dict(), folder / "last.pt")
    if (folder / "last.pt").read_text() != "earlier":
        sys.exit("the earlier file is lost")
    train(model)


@habit(refusal="a forked process or an exit handler uses a tensor", alone=True)
def a_fork_evaluates(folder):
    model = Net()
    train(model)
    assert run_in_fork(plain_loss, model) == 0


# --- output


class Logging(Layer):
    def forward(self, x):
        with open(self.path, "a") as rows:
            print("layer", file=rows)
        return super().forward(x)


class LoggingNet(Net):
    def forward(self, tokens, features):
        with self.path.open("a") as rows:
            print("model", file=rows)
        return super().forward(tokens, features)


@habit("2,2,1")
def the_model_and_its_layers_append_rows(folder):
    model = LoggingNet()
    model.layers = nn.ModuleList(Logging() for _ in model.layers)
    for part in (model, *model.layers):
        part.path = folder / "rows"
    train(model, steps=3)
    return sorted((folder / "rows").read_text().split())


class WritingNet(Net):
    def forward(self, tokens, features):
        self.table.writerow([len(tokens)])
        logging.getLogger("side effects").warning("a batch")
        return super().forward(tokens, features)


@habit(repeats=True, alone=True)
def the_model_writes_to_open_files(folder):
    model = WritingNet()
    logging.getLogger("side effects").addHandler(logging.FileHandler(folder / "log", delay=True))
    with open(folder / "rows.csv", "w") as file:
        model.table = csv.writer(file)
        model.table.writerow(["rows"])
        train(model, steps=3)
    return (folder / "rows.csv").read_text(), (folder / "log").read_text()


# --- what a backward changes


class Watching(Layer):
    def __init__(self):
        super().__init__()
        self.norm_of_gradient = 0.0
        self.gradient = None
        self.register_buffer("total", torch.zeros(()), persistent=False)

    def keep(self, gradient):
        self.norm_of_gradient = gradient.norm().item()
        self.gradient = gradient
        self.total.data.add_(gradient.abs().sum())

    def forward(self, x):
        result = super().forward(x) * (1 + self.total)
        if result.requires_grad:
            result.register_hook(self.keep)
        return result


@habit("2,1,2")
def layers_keep_their_gradients(folder):
    model = Net()
    model.layers = nn.ModuleList(Watching() for _ in model.layers)
    seen = []

    def read():
        seen.extend((layer.norm_of_gradient, layer.gradient.tolist(), layer.total.item()) for layer in model.layers)

    return train(model, between=read, steps=3), seen


class Recording(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, layer):
        ctx.layer = layer
        ctx.is_recorded = layer.records
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        if ctx.is_recorded:
            ctx.layer.norms.append(gradient.norm().item())
        return gradient, None


class Recorded(Layer):
    def __init__(self, norms, records=True):
        super().__init__()
        self.norms = norms
        self.records = records

    def forward(self, x):
        return Recording.apply(super().forward(x), self)


@habit()
def every_backward_records_a_norm(folder):
    model = Net()
    model.layers[0] = Recorded([])
    seen = []
    return train(model, between=lambda: seen.append(list(model.layers[0].norms))), seen


@habit(refusal="a backward pass changes layers.0.norms on stage 0, but the first backward pass did not")
def only_later_backwards_record_a_norm(folder):
    model = Net()
    model.layers[0] = Recorded([], records=False)
    train(model, between=lambda: setattr(model.layers[0], "records", True))


@habit(refusal="layers.0.norms is modified by backward passes on several stages")
def the_backwards_of_two_stages_record_in_one_list(folder):
    model = Net()
    norms = []
    model.layers = nn.ModuleList(Recorded(norms) for _ in model.layers)
    train(model)


@habit()
def the_backwards_of_two_stages_record_in_lists_of_their_own(folder):
    model = Net()
    model.layers = nn.ModuleList(Recorded([]) for _ in model.layers)
    return train(model), [layer.norms for layer in model.layers]


class GradientNoise(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, draws_early):
        ctx.noise = torch.rand_like(x) if draws_early else None
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        return gradient * (torch.rand_like(gradient) if ctx.noise is None else ctx.noise), None


class Noisy(Layer):
    draws_early = False

    def forward(self, x):
        return GradientNoise.apply(super().forward(x), self.draws_early)


@habit(refusal="a backward pass draws random numbers on stage 0")
def a_backward_draws_on_another_stage(folder):
    model = Net()
    model.layers[0] = Noisy()
    train(model)


@habit()
def a_backward_uses_what_its_forward_has_drawn(folder):
    model = Net()
    model.layers[0] = Noisy()
    model.layers[0].draws_early = True
    return train(model)


@habit()
def a_backward_draws_on_the_last_stage(folder):
    model = Net()
    model.layers[2] = Noisy()
    return train(model)


# --- what a forward keeps


class Experts(Layer):
    def forward(self, x):
        shares = self.up(x).softmax(1)
        self.balance = shares.mean(0).square().sum() if self.training else 0
        return super().forward(x) * shares[:, :WIDTH]


class Mixture(Net):
    def forward(self, tokens, features):
        return super().forward(tokens, features), sum(layer.balance for layer in self.layers)


@habit("2,1,2")
def the_forward_sums_the_balance_losses_of_its_layers(folder):
    model = Mixture()
    model.layers = nn.ModuleList(Experts() for _ in model.layers)

    def loss_of(model):
        logits, balance = model(*batch())
        return logits.square().mean() + balance

    @torch.no_grad()
    def validate():
        losses.append(loss_of(model.eval()).item())
        model.train()

    losses = []
    return train(model, loss_of), train(model, loss_of, between=validate), losses


class Caching(Layer):
    version = None

    def forward(self, x):
        if self.version != self.up.weight._version:
            self.version = self.up.weight._version
            self.scale = self.up.weight.detach().abs().mean()
        return super().forward(x) * self.scale


@habit()
def a_layer_knows_a_stale_cache_by_a_weights_version(folder):
    model = Net()
    model.layers[0] = Caching()
    optimizers = [
        torch.optim.SGD(model.parameters(), 0.5, 0.9),
        torch.optim.RMSprop(model.parameters(), eps=1e-3, foreach=True),
    ]
    return [copy.deepcopy(train(model, optimizer=optimizer, steps=3)) for optimizer in optimizers]


# --- torch's own ways


class Classifier(nn.Module):
    def __init__(self, norm):
        super().__init__()
        self.words = nn.Embedding(CLASSES, WIDTH)
        self.encoder = nn.TransformerEncoder(nn.TransformerEncoderLayer(WIDTH, 2, 16, batch_first=True), 3, norm)
        self.head = nn.Linear(WIDTH, CLASSES)

    def forward(self, tokens):
        return self.head(self.encoder(self.words(tokens), src_key_padding_mask=tokens == 0).mean(1))


def padded_loss(model, padding=slice(3, None)):
    tokens = torch.randint(1, CLASSES, (4, 6))
    tokens[::2, padding] = 0
    return F.cross_entropy(model(tokens), tokens[:, 2])


@habit()
def an_encoder_is_validated_with_padding(folder):
    model = Classifier(None)
    train(model, padded_loss)
    with_gradients = padded_loss(model.eval()).item()
    with torch.no_grad():
        losses = [padded_loss(model, padding).item() for padding in (slice(3, None), slice(2), slice(0))]
        return with_gradients, losses, padded_loss(copy.deepcopy(model)).item()


@habit("2,4")
def a_head_is_trained_on_a_frozen_encoder_with_padding(folder):
    model = Classifier(nn.LayerNorm(WIDTH)).eval()
    model.words.requires_grad_(False)
    model.encoder.layers.requires_grad_(False)
    return train(model, padded_loss)


@habit()
def a_weight_is_listed_twice(folder):
    model = Net()
    optimizer = torch.optim.Adam([*model.parameters(), model.embedding.weight], lr=0.01, eps=1e-4)
    return train(model, optimizer=optimizer, steps=4)


@habit(alone=True)
def the_collector_is_frozen_before_the_optimiser_is_made(folder):
    model = Net()
    gc.freeze()
    return train(model)


@habit()
def the_trained_model_is_quantised(folder):
    model = Net()
    train(model)
    return torch.ao.quantization.quantize_dynamic(model, {nn.Linear})(*batch()).detach()


@habit(refusal="save it with torch.save", alone=True)
def a_distributed_checkpoint_is_saved(folder):
    from torch.distributed import checkpoint

    model = Net()
    train(model)
    checkpoint.save(model.state_dict(), checkpoint_id=folder / "checkpoint")


@habit(refusal="the program writes to the NumPy array of")
def the_array_of_a_clone_is_written_to(folder):
    model = Net()
    train(model)
    model.embedding.weight.detach().cpu().clone().numpy()[0] = 0
