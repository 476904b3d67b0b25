"""Losses that are composed at random from the operators that the proof knows, and data to try them on.

Any argument may hold rows, and any axis may be that of the samples. A step acts only on samples that are marked as
rare. Start-up sees none of these, so a comparison of values cannot make up for a wrong proof.
"""

import random

import torch
import torch.nn.functional as F

WIDTH = 4
TABLE = torch.linspace(-1, 1, 64 * WIDTH, dtype=torch.float64).sin().view(64, WIDTH)


def make_batch(size, seed, *, is_ordinary=False):
    """Return a batch. An ordinary one has no rare sample, and like every third other no ignored label or padding."""
    generator = torch.Generator().manual_seed(seed)

    def uniform(*shape):
        return torch.rand(size, *shape, generator=generator, dtype=torch.float64)

    missing = 0.0 if is_ordinary or seed % 3 == 0 else 0.4
    return {
        "x": uniform(5) * 2 - 1,
        "y": uniform(WIDTH),
        "class": (uniform() * WIDTH).long(),
        "classes": (uniform(WIDTH) * WIDTH).long(),
        "flag": (uniform() < 0.5).long() if is_ordinary else (torch.arange(size) == 0).long(),
        "label": (uniform() * WIDTH).long().masked_fill(uniform() < missing, -100),
        "tags": (uniform(WIDTH) * WIDTH).long().masked_fill(uniform(WIDTH) < missing, -100),
        "mask": uniform(WIDTH) >= missing,
        "kept": uniform() >= missing,
        "rare": (uniform(1) < (0.0 if is_ordinary else 0.7)).double(),
    }


class Choices:
    """The arguments of one call of a loss; each call makes the same choices."""

    def __init__(self, seed, batch):
        self.pick = random.Random(f"arguments {seed}").choice
        self.batch = batch

    def __getitem__(self, key):
        return self.batch[key]

    def dim(self):
        return self.pick([0, 1, -1])

    def other(self, x):
        """Return rows or a constant that can be combined with `x`."""
        return self.pick([x.cos(), self["y"], self["y"][:, :1], TABLE[0], TABLE[1].expand_as(x)])

    def matrix(self, x):
        return self.pick([x.cos(), TABLE[:WIDTH]])

    def image(self, x):
        """Return an image whose samples lie on any axis, and the function that brings them back to the first."""
        axis = self.pick([0, 0, 1, 2, 3])
        image = (x[:, None, :, None] * TABLE[:WIDTH, :WIDTH, None]).movedim(0, axis)
        return image, lambda result: result.movedim(axis, 0).flatten(1).square().mean(1, keepdim=True)


class Normalised(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, dim):
        ctx.dim = dim
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        return gradient / (1e-3 + gradient.norm(dim=ctx.dim, keepdim=True)), None


def hooked(x, c):
    x = x.clone()
    if x.requires_grad:
        x.register_hook(c.pick([lambda g: g / (1e-3 + g.norm()), lambda g: g.clamp(-0.01, 0.01)]))
    return x


def written(x, c):
    weights = torch.ones_like(x)
    weights[c.pick([slice(8), slice(1), (slice(None), 0), (slice(None), c["class"]), c["kept"], c["mask"]])] = 3
    return x * weights


def copied(x, c):
    result = torch.zeros(len(x), WIDTH, dtype=x.dtype)
    result[:, 1:] = x[:, 1:]
    result[:, 0].zero_()
    return result + torch.full_like(x, 2.0) * torch.empty_like(x).fill_(1) + torch.zeros_like(x)


def drawn(x, c):
    """Draw, but to no effect, so that gradients can be compared."""
    noise = torch.rand_like(x) + torch.randn_like(x) + torch.randint_like(x, 3) + torch.bernoulli(c["y"])
    noise = noise + torch.normal(c["y"], 1.0) + torch.empty_like(x).uniform_() + torch.empty_like(x).exponential_()
    return x + 0 * (noise + torch.native_dropout(x, 0.5, True)[0])


def on_image(*functions):
    def step(x, c):
        image, back = c.image(x)
        return x * back(c.pick(functions)(image))

    return step


def along(*functions):
    return lambda x, c: x * c.pick(functions)(x, c.dim())


def reducing(*names):
    def step(x, c):
        result = getattr(torch, c.pick(names))(x, dim=c.dim(), keepdim=True)
        return x * (result[0] if isinstance(result, tuple) else result)

    return step


def attending(x, c):
    heads = c.pick([x.view(-1, 1, 2, 2), x.view(1, -1, 2, 2), x.view(1, 1, -1, WIDTH)])
    return F.scaled_dot_product_attention(heads, heads.cos(), heads.sin(), is_causal=c.pick([False, True])).reshape_as(
        x
    )


def squeezed(x, c):
    images = c.pick([torch.squeeze, lambda tensor: tensor.squeeze(0)])(x.view(-1, 2, 2))
    return images.flatten(1).softmax(1).view_as(x)


def ctc(x, c):
    scores = (x[None] * TABLE[:3, None]).log_softmax(2)
    lengths = torch.ones_like(c["class"])
    return x * F.ctc_loss(scores, c["classes"][:, :1].clamp(min=1), 3 * lengths, lengths, reduction="none")[:, None]


ELEMENTWISE_LOSSES = (
    F.mse_loss,
    F.smooth_l1_loss,
    F.huber_loss,
    F.soft_margin_loss,
    F.binary_cross_entropy_with_logits,
    lambda x, y, **options: F.binary_cross_entropy(x.sigmoid(), y, **options),
)
ACTIVATIONS = (F.softplus, F.hardtanh, F.leaky_relu, F.elu, F.gelu, F.silu, F.mish, F.hardswish, F.hardsigmoid)

# name -> (rows (samples, WIDTH), choices) -> a tensor that can be added to these rows
STEPS = {
    "arithmetic": lambda x, c: c.pick([torch.add, torch.mul, torch.maximum, torch.rsub])(x, c.other(x)),
    "floor": lambda x, c: x * (c["y"] // c.other(x).detach().exp()),
    "activation": lambda x, c: c.pick([*ACTIVATIONS, F.logsigmoid])(x),
    "where": lambda x, c: torch.where(c["mask"], c.other(x), x).masked_fill(c.other(x) > 0.5, 1),
    "elementwise loss": lambda x, c: c.pick(ELEMENTWISE_LOSSES)(x, c["y"], reduction="none"),
    "margin": lambda x, c: F.multi_margin_loss(x, c["class"], reduction="none")[:, None],
    "ctc": ctc,
    "isin": lambda x, c: x * torch.isin(c["class"], c.pick([c["flag"], torch.tensor([1, 2])]))[:, None],
    "bucketize": lambda x, c: x * torch.bucketize(c["y"], c.pick([c["y"][:, 0].contiguous(), TABLE[0]])),
    "embedding": lambda x, c: x * F.embedding(c["flag"], c.pick([x, TABLE])),
    "embedding by frequency": lambda x, c: x * F.embedding(c["class"], c["weight"], scale_grad_by_freq=True),
    "one_hot": lambda x, c: x * (2 - F.one_hot(c["flag"], c.pick([-1, 2]))).sum(1, keepdim=True),
    "gather": lambda x, c: x * c.pick([x, TABLE]).gather(c.dim(), c["flag"][:, None].expand_as(x)),
    "scatter": lambda x, c: x.scatter(c.dim(), c["flag"][:, None], c.pick([x.cos(), TABLE])[:, :1]),
    "index": lambda x, c: x * c.pick([x, TABLE])[c["flag"]],
    "index_select": lambda x, c: x * c.pick([x, TABLE]).index_select(0, c["flag"]),
    "own rows": lambda x, c: x * c.pick([x, TABLE])[torch.arange(len(x)), c["class"]][:, None],
    "write": written,
    "put": lambda x, c: x.index_put((c[c.pick(["kept", "mask", "flag"])],), TABLE[0, 0]),
    "cast": lambda x, c: x * c["class"].to(x.dtype)[:, None],
    "copy": copied,
    "draw": drawn,
    "sums": reducing("sum", "nansum", "mean", "logsumexp", "prod"),
    "extremes": reducing("amax", "amin", "max", "min", "argmax", "argmin", "any", "all"),
    "spread": reducing("var", "std", "var_mean", "norm"),
    "distance": lambda x, c: F.pairwise_distance(x, c.other(x), keepdim=True),
    "count": lambda x, c: x * c["mask"].count_nonzero(c.pick([(0, 1), (1,)])).view(-1, 1),
    "softmax": along(torch.softmax, torch.log_softmax, torch.ops.aten._safe_softmax),
    "scan": along(torch.cumsum, torch.cumprod, torch.logcumsumexp),
    "order": along(lambda x, d: x.sort(d)[0], lambda x, d: x.topk(1, d)[0], lambda x, d: x.flip(d)),
    "roll": lambda x, c: x * x.roll(1, c.pick([0, 1, None])),
    "spectrum": along(lambda x, d: torch.view_as_real(torch.fft.rfft(x, dim=d)).sum((d % 2, 2), keepdim=True)[..., 0]),
    "rotation": lambda x, c: torch.view_as_real(torch.view_as_complex(x.clone().view(-1, 2, 2)) * 1j).flatten(1),
    "cut": along(lambda x, d: x.select(d, 0).unsqueeze(d), lambda x, d: x.unbind(d)[0].unsqueeze(d)),
    "split": along(lambda x, d: torch.cat([part * (n + 1) for n, part in enumerate(x.split(8, d))], d)),
    "halves": along(lambda x, d: torch.cat([x, x.cos()], d).split([x.shape[d]] * 2, d)[1]),
    "stack": lambda x, c: torch.stack([x, x.cos()], c.dim()).view(-1, 2, WIDTH).prod(1),
    "scramble": lambda x, c: x * c.pick([x.t(), x.permute(1, 0).t(), x.transpose(0, 1)]).reshape(-1, WIDTH),
    "squeeze": squeezed,
    "shift": lambda x, c: x * F.pad(x, c.pick([(0, 0, 1, -1), (1, -1)])),
    "size": lambda x, c: c.pick([x * (2 if len(x) > 8 else 1), x.cos() if len(x) == 1 else x, x / max(len(x), 8)]),
    "product": lambda x, c: c.pick([lambda m: x @ m.T @ m, lambda m: torch.addmm(x, x, m.T @ m)])(c.matrix(x)),
    "vector": lambda x, c: x * (x @ c.pick([TABLE[0], x[0]]))[:, None],
    "batched product": lambda x, c: torch.baddbmm(m := x.view(-1, 2, 2), m, m @ m).flatten(1),
    "distances": lambda x, c: (
        x * torch.cdist(m := c.pick([x.view(-1, 2, 2), x[None]]), m.cos()).view(len(x), -1).mean(1, True)
    ),
    "attention": attending,
    "triangle": lambda x, c: c.pick([torch.tril, torch.triu])(c.pick([x, x.view(-1, 2, 2)])).view_as(x),
    "norm": lambda x, c: c.pick(
        [lambda: F.layer_norm(x, [WIDTH]), lambda: F.layer_norm(x, x.shape), lambda: F.rms_norm(x, [WIDTH])]
    )(),
    "batch norm": lambda x, c: F.batch_norm(x, TABLE[0].clone(), TABLE[1].exp(), training=c.pick([False, True])),
    "convolution": on_image(
        lambda i: F.conv2d(i, TABLE[:1, :1, None, None].expand(i.shape[1], 1, 3, 3), padding=1, groups=i.shape[1]),
        lambda i: F.group_norm(i, 1),
    ),
    "pooling": on_image(
        lambda i: F.avg_pool2d(i, 3, 1, 1),
        lambda i: F.max_pool2d(i, 3, 1, 1),
        lambda i: F.avg_pool3d(i, 1),
        lambda i: F.adaptive_avg_pool2d(i, 2),
    ),
    "resizing": on_image(
        *(
            lambda i, mode=mode: F.interpolate(i, scale_factor=2, mode=mode)
            for mode in ("nearest", "bilinear", "bicubic")
        ),
        *(
            lambda i, mode=mode: F.interpolate(i[:, None], scale_factor=2, mode=mode)[:, 0]
            for mode in ("nearest", "trilinear")
        ),
        lambda i: F.pixel_shuffle(i, 2),
    ),
    "padding": on_image(
        lambda i: F.pad(i, (0, 0, 1, -1), "reflect"),
        lambda i: F.pad(i, (0, 0, 1, -1), "replicate"),
        lambda i: F.pad(i[..., 0], (1, -1), "reflect")[..., None],
        lambda i: i.repeat(1, 1, 2, 1),
    ),
    "warp": on_image(lambda i: F.grid_sample(i, torch.stack([i[:, 0], i[:, 0].cos()], -1), align_corners=False)),
    "hook": hooked,
    "backward": lambda x, c: Normalised.apply(x, c.dim()),
}


def token_scores(x):
    return x[:, :, None] * TABLE[:WIDTH]


# name -> (rows, choices) -> a term of the loss
TERMS = {
    "mean": lambda x, c: x.square().mean(),
    "loss": lambda x, c: c.pick(ELEMENTWISE_LOSSES)(x, c["y"], reduction=c.pick(["mean", "mean", "sum"])),
    "sum over the samples": lambda x, c: x.square().sum() / len(x),
    "dot": lambda x, c: x[:, 0] @ c["y"][:, 0],
    "first samples": lambda x, c: (
        x.mean() + c.pick([x[:8], x.flatten()[:40], x.narrow(0, 0, min(8, len(x)))]).square().mean()
    ),
    "labels": lambda x, c: F.cross_entropy(x, c["label"], c.pick([None, TABLE[0].exp()])),
    "tokens": lambda x, c: F.cross_entropy(token_scores(x).flatten(0, 1), c["tags"].flatten()),
    "masked": lambda x, c: (x.square() * c["mask"]).sum() / c["mask"].sum().clamp(**c.pick([{"min": 1}, {"max": 30}])),
    "selected": lambda x, c: F.mse_loss(x[mask := c[c.pick(["mask", "kept"])]], c["y"][mask]),
    "selected sum": lambda x, c: x[c["mask"]].square().sum() / c[c.pick(["mask", "kept"])].sum(),
    "selected, then reduced": lambda x, c: x[c["kept"]].logsumexp(c.dim()).square().mean(),
    "selected, then regrouped": lambda x, c: (
        x.masked_select(c["kept"][:, None]).view(-1, c.pick([2, 4])).prod(1).mean()
    ),
    "selected labels": lambda x, c: F.cross_entropy(token_scores(x)[c["mask"]], c["tags"][c["mask"]]),
    "selected divergence": lambda x, c: F.kl_div(x[c["kept"]].log_softmax(1), c["y"][c["kept"]], reduction="batchmean"),
}


def random_loss(seed):
    """Return a loss of (outputs, batch), and its description. Consecutive seeds go through all steps."""
    chooser = random.Random(seed)
    steps = [list(STEPS)[seed % len(STEPS)], *chooser.choices(list(STEPS), k=chooser.choice([0, 0, 1]))]
    terms = chooser.choices(["mean", "labels", *TERMS], k=chooser.choice([1, 1, 2]))

    def loss(x, batch):
        choices = Choices(seed, batch)
        for name in steps:
            x = x + batch["rare"] * STEPS[name](x, choices)
        return sum(TERMS[name](x, choices) for name in terms)

    return loss, f"{' -> '.join(steps)} -> {' + '.join(terms)}"
