"""One training loop with many habits. It knows nothing of heturun, and sets no seed unless that is one of them."""

import copy
import random
from dataclasses import dataclass, replace
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint

WIDTH = 8
CLASSES = 11
DEPTH = 3
SLOPE = 1.0
OPTIMIZERS = {
    "sgd": lambda groups: torch.optim.SGD(groups, lr=0.05, momentum=0.9),
    "adamw": lambda groups: torch.optim.AdamW(groups, lr=0.01, eps=1e-4),
    "foreach": lambda groups: torch.optim.AdamW(groups, lr=0.01, eps=1e-4, foreach=True),
    "fused": lambda groups: torch.optim.AdamW(groups, lr=0.01, eps=1e-4, fused=True),
    "rmsprop": lambda groups: torch.optim.RMSprop(groups, lr=0.003, eps=1e-4, momentum=0.5),
}


class Layer(nn.Module):
    def __init__(self, batch_norm=False, dropout=0.0):
        super().__init__()
        self.up = nn.Linear(WIDTH, 2 * WIDTH)
        self.norm = nn.BatchNorm1d(2 * WIDTH) if batch_norm else nn.LayerNorm(2 * WIDTH)
        self.dropout = nn.Dropout(dropout)
        self.down = nn.Linear(2 * WIDTH, WIDTH)
        self.gain = 1.0

    def forward(self, x):
        return x + self.gain * self.down(self.dropout(torch.tanh(self.norm(self.up(x)))))


class Ramp(nn.Linear):
    """Makes its table in its first forward, as litgpt's LoRA does."""

    def forward(self, x):
        if not hasattr(self, "ramp"):
            self.register_buffer("ramp", torch.linspace(0.5, 1, self.out_features).to(x.device), persistent=False)
        return super().forward(x) * self.ramp


class Sloped(nn.Dropout):
    def forward(self, x):
        return super().forward(x) * SLOPE


class Tagged(torch.Tensor):
    """Results keep the `tag` of their operands, as those of MONAI's MetaTensor keep their affine."""

    @classmethod
    def __torch_function__(cls, function, types, args=(), kwargs=None):
        result = super().__torch_function__(function, types, args, kwargs)
        for operand in args:
            if isinstance(result, Tagged) and isinstance(operand, Tagged):
                vars(result).update(vars(operand))
        return result


class Net(nn.Module):
    """Classifies a token and a vector of features, in five blocks."""

    def __init__(self, *, batch_norm=False, dropout=0.0, tied=False, checkpointing=None):
        super().__init__()
        self.embedding = nn.Embedding(CLASSES, WIDTH)
        self.layers = nn.ModuleList(Layer(batch_norm, dropout) for _ in range(DEPTH))
        self.head = nn.Linear(WIDTH, CLASSES)
        self.register_buffer("offset", torch.randn(WIDTH), persistent=False)
        self.checkpointing = checkpointing
        if tied:
            self.head.weight = self.embedding.weight

    def forward(self, tokens, features, temperature=1.0, with_hidden=False):
        x = self.embedding(tokens) + features + self.offset
        hidden = []
        for layer in self.layers:
            if self.checkpointing and self.training:
                x = checkpoint(layer, x, use_reentrant=self.checkpointing == "reentrant")
            else:
                x = layer(x)
            hidden.append(x)
        logits = self.head(x) / temperature
        return {"logits": logits, "hidden": hidden} if with_hidden else logits


@dataclass(frozen=True)
class Loop:
    """The habits of a program, and `partition` and `gpu`, which say how it is run."""

    partition: str | None = "2,3"
    gpu: bool = False
    seeded: bool = False
    batch_norm: bool = False
    dropout: float = 0.0
    tied: bool = False
    checkpointing: str | None = None
    lora: bool = False
    optimizer: str = "sgd"
    accumulate: int = 1
    zeroing: str = "none"
    clip: str | None = None
    logs_norms: bool = False
    schedule: str | None = None
    autocast: bool = False
    scaler: bool = False
    validation: str | None = None
    calls: int = 1
    input_gradients: bool = False
    penalty: bool = False
    change: str | None = None
    average: str | None = None
    resume: str | None = None
    caches_a_buffer: bool = False
    reads_the_device: bool = False
    tags_its_inputs: bool = False
    changes_a_global: bool = False
    steps: int = 3
    refusal = None
    alone = False
    needs = None
    models = 1
    repeats = False
    calls_locally = False
    says = ""

    @property
    def tolerance(self) -> float:
        """Sums may be taken in another order, which only 16 bits make visible."""
        if self.autocast:
            return 3e-2 if self.tied or self.calls > 1 or self.penalty else 1e-5
        return 1e-4 if self.scaler else 1e-9

    def before_resuming(self) -> Loop:
        return replace(self, resume=None, steps=1)

    def __call__(self, folder: Path):
        return train(self, folder)


def draw(seed: int) -> Loop:
    rng = random.Random(seed)

    def chance(share):
        return rng.random() < share

    def maybe(share, *values):
        return rng.choice(values) if chance(share) else None

    cuts = sorted(rng.sample(range(1, DEPTH + 2), rng.choice((1, 1, 2))))
    counts = [stop - start for start, stop in zip([0, *cuts], [*cuts, DEPTH + 2], strict=True)]
    gpu = chance(0.2)
    autocast = chance(0.6 if gpu else 0.1)
    optimizers = [name for name in OPTIMIZERS if not (gpu and name == "fused")]  # the simulated GPU lacks its kernel
    return Loop(
        partition=None if len(counts) == 2 and chance(0.15) else ",".join(map(str, counts)),
        gpu=gpu,
        seeded=chance(0.3),
        batch_norm=chance(0.3),
        dropout=0.2 if chance(0.3) else 0.0,
        tied=chance(0.3),
        checkpointing=maybe(0.3, "reentrant", "plain"),
        lora=chance(0.15),
        optimizer="sgd" if autocast else rng.choice(optimizers),
        accumulate=rng.choice((1, 2, 4)),
        zeroing=rng.choice(("none", "zeros", "model")),
        clip=maybe(0.6, "norm", "value", "by hand"),
        logs_norms=chance(0.3),
        schedule=maybe(0.5, "scheduler", "by hand"),
        autocast=autocast,
        scaler=chance(0.7 if gpu else 0.1),
        validation=maybe(0.6, "no_grad", "inference", "first", "between"),
        calls=rng.choice((1, 1, 2)),
        input_gradients=chance(0.2),
        penalty=chance(0.15),
        change=maybe(0.4, "freeze", "attribute", "clamp", "buffer"),
        average=maybe(0.4, "shadow", *(() if gpu else ("copy", "late copy", "state dict"))),  # it copies no storage
        resume=maybe(0.4, "at the start", "roll back"),
        caches_a_buffer=chance(0.3),
        reads_the_device=chance(0.5),
        tags_its_inputs=not gpu and chance(0.2),
        changes_a_global=chance(0.3),
    )


class Average:
    """A moving average of the weights, in one of the usual ways."""

    def __init__(self, way, model):
        self.way = way
        self.model = model
        self.twin = copy.deepcopy(model).eval() if way in ("copy", "state dict") else None
        self.shadow = {}

    @torch.no_grad()
    def update(self):
        if self.way == "shadow":
            for name, weight in self.model.named_parameters():
                before = self.shadow.setdefault(name, weight.data.clone())
                self.shadow[name] = 0.8 * before + 0.2 * weight.data
        elif self.way == "state dict":
            for average, value in zip(self.twin.state_dict().values(), self.model.state_dict().values(), strict=True):
                average.copy_(0.8 * average + 0.2 * value)
        else:
            self.twin = self.twin or copy.deepcopy(self.model).eval()
            torch._foreach_lerp_(list(self.twin.parameters()), list(self.model.parameters()), 0.2)

    @torch.no_grad()
    def evaluate(self, inputs):
        if self.twin is not None:
            return self.twin(*inputs)
        backup = {name: weight.data for name, weight in self.model.named_parameters()}
        for name, weight in self.model.named_parameters():
            weight.data = self.shadow[name]
        logits = self.model.eval()(*inputs)
        for name, weight in self.model.named_parameters():
            weight.data = backup[name]
        return logits


def train(loop: Loop, folder: Path):
    global SLOPE
    SLOPE = 1.0
    if loop.seeded:
        torch.manual_seed(1)
    torch.set_default_dtype(torch.float32 if loop.autocast or loop.scaler else torch.float64)
    device = torch.device("cuda" if loop.gpu else "cpu")
    net = Net(batch_norm=loop.batch_norm, dropout=loop.dropout, tied=loop.tied, checkpointing=loop.checkpointing)
    for layer in net.layers:
        if loop.caches_a_buffer:
            layer.down = Ramp(2 * WIDTH, WIDTH)
        if loop.changes_a_global:
            layer.dropout = Sloped(loop.dropout)
    model = net
    if loop.lora:
        import peft

        config = peft.LoraConfig(r=2, target_modules=["up", "down"], init_lora_weights=False)
        model = peft.get_peft_model(net, config)
        net.embedding.requires_grad_(True)  # as a reentrant checkpoint needs
    model.to(device)
    if loop.reads_the_device:
        device = next(model.parameters()).device
        model.to(device)
    prompt = nn.Parameter(torch.randn(WIDTH, device=device))
    trained = [weight for weight in model.parameters() if weight.requires_grad]
    groups = [
        {"params": [weight for weight in trained if weight.dim() > 1], "weight_decay": 0.01},
        {"params": [prompt, *(weight for weight in trained if weight.dim() == 1)], "weight_decay": 0.0},
    ]
    optimizer = OPTIMIZERS[loop.optimizer](groups)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.7) if loop.schedule == "scheduler" else None
    scaler = torch.amp.GradScaler(device.type, init_scale=2.0**20 if loop.gpu else 8.0, backoff_factor=2**-10,
                                  enabled=loop.scaler)  # fmt: skip
    average = Average(loop.average, model) if loop.average else None
    log = []

    def batch():
        tokens = torch.randint(CLASSES, (random.choice((4, 6)),))
        features = torch.randn(len(tokens), WIDTH).to(device)
        if loop.tags_its_inputs:
            features = features.as_subclass(Tagged)
            features.tag = {"rows": len(tokens)}
        return tokens.to(device), features

    def validate():
        model.eval()
        with torch.inference_mode() if loop.validation == "inference" else torch.no_grad():
            tokens, features = batch()
            output = model(tokens, features=features, temperature=2.0, with_hidden=True)
            log.extend([output["logits"].sum().item(), output["hidden"][0].mean().item()])
        model.train()

    def load(name):
        stored = torch.load(folder / name, map_location="cpu")
        model.load_state_dict(stored["model"])
        optimizer.load_state_dict(stored["optimizer"])

    def on_host(value):
        return torch.utils._pytree.tree_map_only(torch.Tensor, lambda tensor: tensor.detach().cpu(), value)

    def save(name):
        torch.save(on_host({"model": model.state_dict(), "optimizer": optimizer.state_dict()}), folder / name)

    if loop.resume == "at the start":
        load("../before/last.pt")
    if loop.validation == "first":
        validate()
    for step in range(loop.steps):
        if loop.schedule == "by hand":
            for group in optimizer.param_groups:
                group["lr"] = 0.02 / (1 + step)
        for microbatch in range(loop.accumulate):
            with torch.autocast(device.type, enabled=loop.autocast):
                loss = 0
                for _ in range(loop.calls):
                    tokens, features = batch()
                    logits = model(tokens, features + prompt if loop.input_gradients else features)
                    log.append((type(logits).__name__, getattr(logits, "tag", None), logits.device.type))
                    loss = loss + F.cross_entropy(logits, (tokens + 1) % CLASSES)
            if loop.penalty:
                loss = loss + 0.01 * sum(weight.pow(2).sum() for weight in trained)
            scaler.scale(loss / loop.accumulate).backward()
            log.append(loss.item())
            if microbatch == 0:
                _change(loop.change, net, step)
                if loop.validation == "between":
                    validate()
        if loop.clip or loop.logs_norms:
            scaler.unscale_(optimizer)
        if loop.logs_norms:
            log.extend(weight.grad.norm().item() for weight in trained if weight.grad is not None)
        log.extend(_clip(loop.clip, trained))
        scaler.step(optimizer)
        scaler.update()
        if loop.zeroing == "model":
            model.zero_grad()
            prompt.grad = None
        else:
            optimizer.zero_grad(set_to_none=loop.zeroing == "none")
        SLOPE *= 0.9
        if scheduler is not None:
            scheduler.step()
        if average is not None:
            average.update()
        if loop.validation:
            validate()
        if loop.resume == "roll back" and step < 2:
            (load if step else save)("first.pt")
    save("last.pt")
    if average is not None:
        log.append(average.evaluate(batch()).sum().item())
    return {"log": log, "prompt": on_host(prompt), "scale": scaler.get_scale(), **torch.load(folder / "last.pt")}


def _change(change: str | None, net: Net, step: int) -> None:
    """Change the model after a backward, which may not have run yet."""
    if change == "freeze":
        net.layers[0].requires_grad_(step != 1)
    elif change == "attribute":
        for layer in net.layers:
            layer.gain = 1 / (2 + step)
    elif change == "clamp":
        for weight in net.parameters():
            weight.data.clamp_(-0.3, 0.3)
    elif change == "buffer":
        net.offset.mul_(0.5)


def _clip(way: str | None, weights: list[nn.Parameter]) -> list[float]:
    if way == "norm":
        return [float(nn.utils.clip_grad_norm_(weights, 0.3))]
    if way == "value":
        nn.utils.clip_grad_value_(weights, 0.02)
    if way == "by hand":
        gradients = [weight.grad.data for weight in weights if weight.grad is not None]
        norm = sum((gradient**2).sum() for gradient in gradients) ** 0.5
        for gradient in gradients:
            gradient /= max(1.0, norm / 0.3)
        return [float(norm)]
    return []
