"""The test of the loss judges its operators, so samples that happen to be ordinary cannot mislead it."""

import math

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from pipeline.frontend.loss.mean import Mean, MeanTest, Sampled
from pipeline.loading.counting import LabelCount
from pipeline.models.replay.batch import default_loss
from pipeline.models.replay.trial import ON_CPU

GENERATOR = torch.Generator().manual_seed(0)
SAMPLES = 6
BATCH = {  # no sample has a positive, an ignored label, a heavy weight or padding
    "x": torch.randn(SAMPLES, 5, generator=GENERATOR),
    "y": torch.rand(SAMPLES, 4, generator=GENERATOR),
    "c": torch.full((SAMPLES,), 1),
    "d": torch.full((SAMPLES,), 2),
    "tags": torch.ones(SAMPLES, 4, dtype=torch.int64),
    "mask": torch.ones(SAMPLES, 4, dtype=torch.int64),
    "rare": torch.zeros(SAMPLES, 4, dtype=torch.bool),
    "p": torch.zeros(SAMPLES, 4),
    "w": torch.ones(SAMPLES),
    "int32": torch.ones(SAMPLES, dtype=torch.int32),
    "float mask": torch.ones(SAMPLES, 4),
}
CLASS_WEIGHTS = torch.tensor([1.0, 10.0, 3.0, 2.0])
bce = F.binary_cross_entropy_with_logits


def tokens(z):
    return z[:, :, None] * torch.arange(4.0)


def masked_mean(losses, mask):
    return (losses * mask).sum() / mask.sum()


def with_written_column(z, b):
    doubled = torch.zeros(len(z), 2)
    doubled[:, 0] = z[:, 1]
    doubled[:, 1] += z[:, 2]
    return doubled.square().mean()


def with_centred_column(z, b):
    copy = z.clone()
    copy[:, 0] -= b["p"].mean()
    return copy.square().mean()


def logs_first(z, b):
    accuracy = (z.argmax(1) == b["c"]).sum().item() / len(z)
    loss = F.cross_entropy(z, b["c"])
    return loss, {"accuracy": accuracy, "perplexity": math.exp(loss.item()), "top": float(z.detach().max())}


def two_views(z, b):
    first, second = torch.cat([z, z * b["y"]]).tanh().chunk(2)
    return (first - second).square().mean()


def ignoring_zeros(z, b):
    labels = b["tags"].clone()
    labels[b["rare"]] = -100
    return F.cross_entropy(tokens(z).flatten(0, 1), labels.flatten())


def branches(z, b):
    loss = F.mse_loss(z, b["y"])
    return loss + z.abs().mean() if b["p"].sum().item() > 0 else loss


def counts_the_selected(z, b):
    return F.mse_loss(z, b["y"]) / (1 + len(b["p"].nonzero()))


# name -> (what it is, the loss of the model's outputs z and the batch b)
PROVEN = {
    "square": (None, lambda z, b: (z - b["y"]).square().mean()),
    "L1 and BCE": (None, lambda z, b: F.l1_loss(z, b["y"]) + 0.3 * bce(z, b["y"])),
    "KL": (None, lambda z, b: F.kl_div(z.log_softmax(1), b["y"].softmax(1), reduction="batchmean")),
    "soft labels": (None, lambda z, b: F.cross_entropy(z, b["y"].softmax(1), label_smoothing=0.1)),
    "pseudo-labels": (None, lambda z, b: F.cross_entropy(z, b["y"].argmax(1))),
    "thresholded labels": (None, lambda z, b: F.cross_entropy(z, (b["w"] > 2).long())),
    "a sum over len": (None, lambda z, b: (z - b["y"]).abs().sum() / len(z)),
    "Dice per sample": (None, lambda z, b: 1 - (2 * (z * b["y"]).sum(1) / (z.abs().sum(1) + b["y"].sum(1))).mean()),
    "ranking": (None, lambda z, b: -F.logsigmoid(z[:, 0] - z[:, 1]).mean()),
    "cosine": (None, lambda z, b: F.cosine_embedding_loss(z, b["y"], b["w"])),
    "triplets": (None, lambda z, b: F.triplet_margin_loss(z, b["y"], -b["y"], margin=9)),
    "own rows": (None, lambda z, b: -z.log_softmax(1)[torch.arange(len(z)), b["c"]].mean()),
    "gather": (None, lambda z, b: -z.log_softmax(1).gather(1, b["c"][:, None]).mean()),
    "one-hot": (None, lambda z, b: F.mse_loss(z, F.one_hot(b["c"], 4).float())),
    "einsum": (None, lambda z, b: torch.einsum("bi,bi->b", z, b["y"]).mean()),
    "means of columns": (None, lambda z, b: (z.square().mean(0) * CLASS_WEIGHTS).sum()),
    "stacked means": (None, lambda z, b: torch.stack([z.square().mean(), z.abs().mean()]).sum()),
    "Gaussian": (None, lambda z, b: F.gaussian_nll_loss(z, b["y"], z.exp())),
    "distribution": (None, lambda z, b: -torch.distributions.Normal(z, 1.0).log_prob(b["y"]).mean()),
    "written column": (None, with_written_column),
    "two views": (None, two_views),
    "diffusion": (None, lambda z, b: F.mse_loss(z * torch.randint(1, 9, (len(z), 1)), torch.randn_like(z))),
    "CTC": (
        None,
        lambda z, b: F.ctc_loss(tokens(z).log_softmax(2).transpose(0, 1), b["tags"][:, :1], 4 * b["c"], b["c"]),
    ),
    "smoothed": (LabelCount("c"), lambda z, b: F.cross_entropy(z, b["c"], label_smoothing=0.1)),
    "logged values": (LabelCount("c"), logs_first),
    "ignore_index": (LabelCount("c", ignored=3), lambda z, b: F.nll_loss(z, b["c"], ignore_index=3)),
    "ignore_index=-1": (LabelCount("c", ignored=-1), lambda z, b: F.cross_entropy(z, b["c"], ignore_index=-1)),
    "labels other than -1": (LabelCount("tags", ignored=-1), lambda z, b: masked_mean(z.square(), b["tags"] != -1)),
    "labels from 0": (LabelCount("tags", ignores_negative=True), lambda z, b: masked_mean(z.square(), b["tags"] >= 0)),
    "targets other than -9": (LabelCount("y", ignored=-9), lambda z, b: masked_mean(z.square(), b["y"] != -9.0)),
    "positive targets": (
        LabelCount("float mask", ignored=0, ignores_negative=True),
        lambda z, b: masked_mean(z.square(), b["float mask"] > 0),
    ),
    "a sum over the labels from 0": (
        LabelCount("c", ignores_negative=True),
        lambda z, b: F.cross_entropy(z, b["c"], ignore_index=-1, reduction="sum") / (b["c"] >= 0).sum(),
    ),
    "int32 labels": (LabelCount("int32"), lambda z, b: F.cross_entropy(z, b["int32"].long())),
    "float labels": (LabelCount("w"), lambda z, b: F.cross_entropy(z, b["w"].long())),
    "clamped float mask": (
        LabelCount("float mask", ignored=0, adds_values=True),
        lambda z, b: (z.square() * b["float mask"]).sum() / b["float mask"].sum().clamp(min=1),
    ),
    "float mask and epsilon": (
        LabelCount("float mask", ignored=0, adds_values=True),
        lambda z, b: (z.square() * b["float mask"]).sum() / (b["float mask"].sum() + 1e-5),
    ),
    "class weights": (
        LabelCount("c", class_weights=(1.0, 10.0, 3.0, 2.0)),
        lambda z, b: F.cross_entropy(z, b["c"], CLASS_WEIGHTS),
    ),
    "next tokens": (
        LabelCount("tags", shifted=True),
        lambda z, b: F.cross_entropy(tokens(z)[:, :-1].flatten(0, 1), b["tags"][:, 1:].flatten()),
    ),
    "own token mean": (
        LabelCount("tags"),
        lambda z, b: F.cross_entropy(tokens(z), b["tags"], reduction="sum") / (b["tags"] != -100).sum(),
    ),
    "mask": (
        LabelCount("mask", ignored=0, adds_values=True),
        lambda z, b: (z.square() * b["mask"]).sum() / b["mask"].sum(),
    ),
    "empty masks": (LabelCount("rare", ignored=0), lambda z, b: (z * b["rare"]).sum() / b["rare"].sum().clamp(min=1)),
    "sample weights": (
        LabelCount("w", ignored=0, adds_values=True),
        lambda z, b: (z.square().sum(1) * b["w"]).sum() / b["w"].sum(),
    ),
    "sum": (Mean.SUM, lambda z, b: F.cross_entropy(z, b["c"], reduction="sum") / 10),
    "autoencoder": (Mean.SUM, lambda z, b: (z + torch.randn_like(z)).square().sum() - 0.5 * (1 - z.exp()).sum()),
}
COUPLED = {
    "focal": lambda z, b: (z.sigmoid() - b["p"]).square().sum() / b["p"].sum().clamp(min=1),
    "focal over a mask": lambda z, b: z.square().sum() / b["rare"].sum().clamp(min=1),
    "another mask": lambda z, b: (z * b["p"]).sum() / b["mask"].sum(),
    "smoothed count": lambda z, b: (z * b["rare"]).sum() / (b["rare"].sum() + 1),
    "targets that are no NaN": lambda z, b: masked_mean((z - b["y"].nan_to_num()).square(), ~b["y"].isnan()),
    "targets of 1": lambda z, b: masked_mean(z.square(), b["float mask"] == 1),
    "targets below a tensor": lambda z, b: masked_mean((z - b["y"]).square(), b["y"] < torch.tensor(80.0)),
    "pos_weight": lambda z, b: bce(z, b["p"], pos_weight=1 + b["p"].sum()),
    "complete targets": lambda z, b: F.mse_loss(z[b["p"] == 0], b["y"][b["p"] == 0]),
    "Dice": lambda z, b: 1 - 2 * (z * b["p"]).sum() / (z.sum() + b["p"].sum()),
    "Cox": lambda z, b: -((z - z.logcumsumexp(0)) * b["p"]).mean(),
    "log_softmax(0)": lambda z, b: (z.log_softmax(0) * b["p"]).mean(),
    "sorted": lambda z, b: (z[b["w"].argsort()] * b["p"]).mean(),
    "rolled": lambda z, b: (z * z.roll(1, 0) * b["p"]).mean(),
    "neighbours": lambda z, b: ((z[1:] - z[:-1]) * b["p"][1:]).mean(),
    "scrambled": lambda z, b: (z.t().reshape(len(z), -1) * b["p"]).mean(),
    "InfoNCE": lambda z, b: F.cross_entropy(z @ b["y"].T, torch.arange(len(z))),
    "noisy InfoNCE": lambda z, b: F.cross_entropy(z @ (z + torch.randn_like(z)).T, torch.arange(len(z))),
    "a weight of 0": lambda z, b: F.mse_loss(z, b["y"]) + 0.0 * torch.cdist(z, z).mean(),
    "a / a.detach()": lambda z, b: (a := F.mse_loss(z, b["y"])) / a.detach(),
    "centred column": with_centred_column,
    "mixup": lambda z, b: F.cross_entropy(z, b["c"][torch.randperm(len(z))]),
    "root": lambda z, b: F.mse_loss(z, b["y"]).sqrt(),
}
UNPROVEN = {
    "item": lambda z, b: z.square().sum() / max(1, b["p"].sum().item()),
    "float": lambda z, b: z.square().mean() / (1 + float(b["p"].sum())),
    "tolist": lambda z, b: z.square().mean() / (1 + sum(b["p"][:, 0].tolist())),
    "numpy": lambda z, b: z.square().mean() * (1 + b["p"].numpy().max()),
    "if any": lambda z, b: z.square().mean() + (z[b["rare"]].mean() if b["rare"].any() else 0),
    "if item": branches,
    "len of a selection": counts_the_selected,
    "a mean and a rare sum": lambda z, b: F.mse_loss(z, b["y"]) + (z * b["p"]).sum(),
    "class weights and MSE": lambda z, b: F.cross_entropy(z, b["c"], CLASS_WEIGHTS) + F.mse_loss(z, b["y"]),
    "two ignored labels": lambda z, b: F.cross_entropy(z, b["c"]) + F.cross_entropy(z, b["c"], ignore_index=0),
    "two tasks": lambda z, b: F.cross_entropy(z, b["c"]) + F.cross_entropy(z, b["d"]),
    "labels masked by another entry": ignoring_zeros,
    "a loop over the samples": lambda z, b: sum(row.square().sum() for row in z) / len(z),
}


class Model(nn.Module):
    """Reads a value before its last layer, as models of transformers do, and may compute the loss itself."""

    def __init__(self, loss=None):
        super().__init__()
        self.first = nn.Linear(5, 4)
        self.last = nn.Linear(4, 4)
        self.loss = loss

    def forward(self, batch):
        assert batch["x"].isfinite().all()
        outputs = self.last(self.first(batch["x"]).tanh())
        return outputs if self.loss is None else self.loss(outputs, batch)


def finding(loss, *, inside=False):
    torch.manual_seed(0)
    model = Model(loss if inside else None)
    whole = (lambda model, batch: model(batch)) if inside else (lambda model, batch: loss(model(batch), batch))
    return MeanTest(model, whole, ON_CPU).find(lambda: Sampled.of_rows(BATCH))


@pytest.mark.parametrize("name", PROVEN)
def test_a_mean_or_a_sum_is_split_with_its_own_count(name):
    expected, loss = PROVEN[name]
    found = finding(loss)
    assert found.coupling.reason == ""
    assert (found.count, found.mean is Mean.SUM) == (None, True) if expected is Mean.SUM else found.count == expected
    assert found.mean.is_mean == (expected is not Mean.SUM)


@pytest.mark.parametrize("inside", [False, True])
@pytest.mark.parametrize("name", COUPLED)
def test_a_loss_that_combines_samples_stays_whole(name, inside):
    coupling = finding(COUPLED[name], inside=inside).coupling
    assert coupling.reason and coupling.is_strict


@pytest.mark.parametrize("inside", [False, True])
@pytest.mark.parametrize("name", UNPROVEN)
def test_a_loss_that_cannot_be_proven_stays_whole_while_that_fits(name, inside):
    found = finding(UNPROVEN[name], inside=inside)
    assert found.coupling.reason and not found.coupling.is_strict
    assert found.mean.is_mean or found.mean is Mean.SUM  # as the values show


def test_a_count_from_zero_leaves_out_every_negative_label():
    count = finding(PROVEN["labels from 0"][1]).count
    assert count({"tags": torch.tensor([[0, -1, 3, -100, -2]])}) == 2
    count = finding(PROVEN["positive targets"][1]).count
    assert count({"float mask": torch.tensor([[0, -1, 0.5, 3, math.nan]])}) == 2


class ReadsFirst(Model):
    def forward(self, batch):
        positives = max(1, int(batch["p"].sum()))
        return bce(super().forward(batch), batch["p"], reduction="sum") / positives


def test_a_total_that_is_read_before_the_layers_keeps_the_batch_whole():
    found = MeanTest(ReadsFirst(), lambda model, batch: model(batch), ON_CPU).find(lambda: Sampled.of_rows(BATCH))
    assert found.coupling.reason == "the loss reads a value of the batch in Python"


class Selects(Model):
    """Runs its first layer on some rows, and returns either those or all."""

    def __init__(self, choose, puts_back):
        super().__init__()
        self.router = nn.Linear(5, 1)
        self.choose = choose
        self.puts_back = puts_back

    def forward(self, batch):
        chosen = self.choose(self, batch)
        hidden = self.first(batch["x"][chosen])
        if self.puts_back == "write":
            hidden = torch.zeros(len(chosen), 4).index_put((chosen,), hidden)
        elif self.puts_back == "join":
            hidden = torch.cat([hidden, self.first(batch["x"][~chosen])])
        return self.last(hidden).square().mean()


@pytest.mark.parametrize(
    ("choose", "puts_back", "reason"),
    [
        (lambda model, batch: batch["w"] > 0, None, "the loss selects elements by their values"),
        (lambda model, batch: batch["w"] > 0, "write", ""),
        (lambda model, batch: model.router(batch["x"])[:, 0] > 0, "join", ""),
    ],
    ids=["labelled rows", "written back", "experts"],
)
def test_a_selection_before_the_last_layer_counts_unless_all_rows_return(choose, puts_back, reason):
    torch.manual_seed(0)
    test = MeanTest(Selects(choose, puts_back), lambda model, batch: model(batch), ON_CPU)
    assert test.find(lambda: Sampled.of_rows(BATCH)).coupling.reason == reason


class Pools(Model):
    def forward(self, batch):
        hidden = self.first(batch["x"][:, None] * batch["y"][:, : int(batch["c"].max()) + 3, None])
        is_last = batch["tags"] * torch.arange(4) == 3
        return self.last(hidden[is_last])[:, 0].square().mean()


def test_trimming_the_inputs_and_pooling_one_token_of_each_sample_do_not_keep_the_batch_whole():
    found = MeanTest(Pools(), lambda model, batch: model(batch), ON_CPU).find(lambda: Sampled.of_rows(BATCH))
    assert (found.mean, found.coupling.reason) == (Mean.SAMPLES, "")


def test_a_length_that_is_read_indexes_no_row_beyond_a_table():
    def loss(z, b):
        positions = torch.arange((3 + b["c"]).max().item())
        return (z * F.embedding(positions, torch.ones(4, 1)).flatten()).square().mean()

    assert finding(loss).coupling.reason == "the loss reads a value of the batch in Python"


def test_a_weight_penalty_may_be_added_to_a_mean_but_not_to_a_sum():
    def found(reduce):
        def loss(model, batch):
            return reduce(model(batch).square()) + 1e-9 * sum(weight.square().sum() for weight in model.parameters())

        return MeanTest(Model(), loss, ON_CPU).find(lambda: Sampled.of_rows(BATCH))

    assert found(torch.mean).coupling.reason == ""
    assert found(torch.sum).coupling.reason == "the loss adds a sum over the samples to other terms"


def test_the_default_loss_of_a_model_of_ones_own_is_split():
    pairs = Sampled.of_rows((BATCH["x"], BATCH["c"]))
    found = MeanTest(nn.Linear(5, 4), default_loss, ON_CPU, labels=LabelCount(1)).find(lambda: pairs)
    assert (found.count, found.coupling.reason) == (LabelCount(1), "")
