"""The test of the loss judges its operators, so samples that happen to be ordinary cannot mislead it."""

import functools
import json
import math
import queue
import random

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

from pipeline.frontend.loss.mean import Finding, Mean, MeanTest, Sampled
from pipeline.loading.counting import Counts, LabelCount
from pipeline.models.min_batch_size import INDEPENDENT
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
    "text": torch.ones(SAMPLES, 64, dtype=torch.int64),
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


def weights_the_first(z, b):
    weights = torch.ones(len(z))
    weights[:8] = 1 + 1e-9
    return (z[:, 0] * weights).mean()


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


def active_tokens(z, b):
    active = b["mask"].view(-1) == 1
    return F.cross_entropy(tokens(z).view(-1, 4)[active], b["tags"].view(-1)[active])


def distils_selected(z, b):
    mask = b["mask"].unsqueeze(-1).expand(-1, -1, 4).bool()
    student, teacher = (tokens(each).masked_select(mask).view(-1, 4) for each in (z, b["y"]))
    return 4 * F.kl_div((student / 2).log_softmax(-1), (teacher / 2).softmax(-1), reduction="batchmean")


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
    "selected": (LabelCount("rare", ignored=1), lambda z, b: F.mse_loss(z[~b["rare"]], b["y"][~b["rare"]])),
    "selected tokens": (LabelCount("tags"), lambda z, b: tokens(z)[b["tags"] != -100].logsumexp(-1).square().mean()),
    "selected by a tensor": (
        LabelCount("tags", ignored=255),
        lambda z, b: z[b["tags"] != torch.tensor(255)].square().mean(),
    ),
    "active tokens": (LabelCount("tags", mask="mask"), active_tokens),
    "distillation of selected tokens": (LabelCount("mask", ignored=0), distils_selected),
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
    "samples with a label": lambda z, b: z[(b["text"] != -100).any(1)].square().mean(),
    "per sample with a label": lambda z, b: masked_mean(z.square().sum(1), (b["text"] != -100).any(1)),
    "labelled samples with a text": lambda z, b: z[(b["c"] != -100) & b["text"].any(1)].square().mean(),
    "labels outside a set": lambda z, b: z[~torch.isin(b["tags"], torch.tensor([254, 255]))].square().mean(),
    "two ignored labels": lambda z, b: z[(b["tags"] != -100) & (b["tags"] != torch.tensor(255))].square().mean(),
    "one class": lambda z, b: z[b["tags"] == 1].square().mean(),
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
    "the first samples": lambda z, b: z.square().mean() + z[:8].abs().mean(),
    "weights of the first samples": weights_the_first,
    "the first elements": lambda z, b: z.square().mean() + z.flatten()[:40].abs().mean(),
    "narrowed": lambda z, b: z.narrow(0, 0, min(8, len(z))).square().mean(),
    "groups": lambda z, b: sum(group.square().mean() for group in z.split(8)),
    "large batches": lambda z, b: z.square().mean() + (z.abs().mean() if len(z) > 8 else 0),
    "CTC of large batches": lambda z, b: PROVEN["CTC"][1](z, b) * (2 if len(z) > 8 else 1),
    "micro-batches": lambda z, b: z.square().mean() * (2 if len(z) == 8 else 1),
    "a floor on the size": lambda z, b: z.square().sum() / max(len(z), 16),
    "a ceiling on the count": lambda z, b: (z * b["mask"]).sum() / b["mask"].sum().clamp(max=64),
}
SUMS_OF_MEANS = {
    "class weights and MSE": lambda z, b: F.cross_entropy(z, b["c"], CLASS_WEIGHTS) + F.mse_loss(z, b["y"]),
    "two ignored labels": lambda z, b: F.cross_entropy(z, b["c"]) + F.cross_entropy(z, b["c"], ignore_index=0),
    "two tasks": lambda z, b: F.cross_entropy(z, b["c"]) + F.cross_entropy(z, b["d"]),
    "tokens and selected tokens": lambda z, b: F.cross_entropy(tokens(z), b["tags"]) + distils_selected(z, b),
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
    "one-hot without a width": lambda z, b: (z[:, :1] * F.one_hot(b["c"])).square().mean(),
    "isin": lambda z, b: (z[:, 0] * (1 + torch.isin(b["c"], b["d"]))).mean(),
    "rows as a table": lambda z, b: (z + F.embedding(b["c"], z) * b["p"]).mean(),
    "a shift by padding": lambda z, b: (z + F.pad(z, (0, 0, 1, -1)) * b["p"]).mean(),
    "a table's first rows": lambda z, b: (z * torch.ones(40, 4).gather(1, b["tags"])).mean(),
    "selected soft labels": lambda z, b: F.cross_entropy(z[b["c"] != -100], b["y"][b["c"] != -100]),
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
    return examined(model, whole)


def examined(model, loss, stated=None):
    test = MeanTest(model, loss, ON_CPU)
    test.real_sizes = (32, 8)
    return test.find(lambda: Sampled.of_rows(BATCH), stated)


@pytest.mark.parametrize("name", PROVEN)
def test_a_mean_or_a_sum_is_split_with_its_own_count(name):
    expected, loss = PROVEN[name]
    found = finding(loss)
    assert found.coupling == INDEPENDENT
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


@pytest.mark.parametrize("name", SUMS_OF_MEANS)
def test_a_sum_of_means_is_split_for_the_batches_whose_counts_are_proportional(name):
    found = Finding.from_values(json.loads(json.dumps(finding(SUMS_OF_MEANS[name]).to_values())))
    assert found.coupling.is_per_batch and not found.coupling.is_strict
    odd = {"c": torch.tensor([0, 0, -100, 1, 1, 1]), "tags": BATCH["tags"].index_fill(1, torch.tensor(0), -100)}
    assert found.counts.are_proportional([(BATCH, 6), (BATCH, 6)])
    assert not found.counts.are_proportional([(BATCH, 6), (BATCH | odd, 6)])


def test_a_few_ignored_pixels_of_a_large_image_show_beside_a_mean_over_samples():
    counts = Counts((LabelCount(0, ignored=255), None))
    full = torch.zeros(1, 512, 512, dtype=torch.int64)
    bordered = full.index_fill(1, torch.tensor(0), 255)
    assert not counts.are_proportional([((full,), 1), ((bordered,), 1)])
    assert counts.are_proportional([((bordered,), 1), ((bordered.expand(3, -1, -1),), 3)])


def test_a_mean_that_joins_a_librarys_loss_late_in_the_run_keeps_the_batch_whole():
    modelling = pytest.importorskip("transformers.loss.loss_utils")
    state = {}

    class Scheduled(MeanTest):
        has_schedule = True

        def context(self, setting):
            state["is_late"] = setting.is_late
            return super().context(setting)

    def loss(model, batch):
        z = model(batch)
        mean = modelling.fixed_cross_entropy(z, batch["c"])
        return mean + z.square().mean() if state["is_late"] else mean

    test = Scheduled(Model(), loss, ON_CPU, labels=LabelCount("c"))
    assert test.find(lambda: Sampled.of_rows(BATCH)).coupling.reason == "the loss changes its count during training"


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


# --- sizes


@pytest.mark.parametrize(
    ("loss", "fewest"),
    [
        (lambda z, b: z.view(-1, 1, 2, 2).squeeze().flatten(1).softmax(1).square().mean(), 2),
        (lambda z, b: z.view(-1, 2, 2).squeeze(0).flatten(1).softmax(1).square().mean(), 2),
        (lambda z, b: bce(z[:, :1].squeeze(), b["w"]), 2),
        (lambda z, b: z.square().mean() if len(z) > 1 else z.mean(), 2),
        (lambda z, b: bce(z[:, :1].squeeze(1), b["w"]).squeeze(), 1),
    ],
)
def test_a_loss_that_treats_a_single_sample_differently_asks_for_two(loss, fewest):
    assert finding(loss).coupling == INDEPENDENT._replace(fewest_samples=fewest)


def test_a_real_batch_is_traced_without_memory():
    seen = queue.SimpleQueue()  # a trial would undo what is added to a list

    def loss(model, batch):
        outputs = model(batch)
        seen.put((len(outputs), outputs.is_meta))
        return outputs.square().mean(), {"first": outputs[:8].mean().item()}

    assert examined(Model(), loss).coupling == INDEPENDENT
    sizes = [seen.get() for _ in range(seen.qsize())]
    assert (32, True) in sizes and all(is_meta for size, is_meta in sizes if size > SAMPLES)


def test_what_a_loss_moves_to_its_outputs_device_keeps_its_values():
    kept = queue.SimpleQueue()  # like a scheduler of diffusers, it is not restored after a trial
    kept.put((torch.ones(4), torch.ones(4, dtype=torch.int64), nn.Linear(4, 4)))

    def loss(z, batch):
        table, integers, layer = kept.get()
        table, floats, layer = table.to(z.device), integers.to(z), layer.to(z.device)
        kept.put((table, floats.long(), layer))
        return (layer(z) * table * floats).square().mean() * (2 if len(z) > 8 else 1)

    assert "for 32 samples" in finding(loss).coupling.reason
    table, integers, layer = kept.get()
    assert table.tolist() == integers.tolist() == [1] * 4 and not layer.weight.is_meta


def test_a_cache_by_the_batchs_size_keeps_no_meta_tensor():
    @functools.cache
    def mask(samples):
        return torch.ones(samples, 128, 128).tril()

    assert finding(lambda z, batch: (z * mask(len(z))[:, -1, :1]).square().mean()).coupling == INDEPENDENT
    assert mask(32).sum() == 32 * 128 * 129 / 2


def test_the_small_traces_decide_if_the_meta_device_fails_or_takes_another_path():
    assert finding(lambda z, b: z.no_such_method() if z.is_meta else z.square().mean()).coupling == INDEPENDENT
    assert finding(lambda z, b: (z * z if z.is_meta else z.square()).mean()).coupling == INDEPENDENT


# --- state


class Stateful(nn.Module):
    """A loss that runs `step(self, outputs, mean)`, and adds what that returns to the mean."""

    def __init__(self, step):
        super().__init__()
        self.step = step
        self.calls = 0
        self.total = 0.0
        self.kept = []
        self.table = None
        self.register_buffer("centre", torch.zeros(4))
        self.register_buffer("clock", torch.zeros(()))

    def forward(self, z, batch):
        mean = z.square().mean()
        return mean + (self.step(self, z, mean) if self.training else 0)


def centres(self, z, mean):
    term = (z * self.centre * 0).mean()
    self.centre.data.lerp_(z.detach().mean(0), 0.1)
    return term


def keeps_the_first_batch(self, z, mean):
    self.table = z.detach().mean(0) if self.table is None else self.table
    return (z * self.table * 0).mean()


def warms_up(self, z, mean):
    self.calls += 1
    return mean * (1 - math.exp(-self.calls / 1e9))


def starts_late(self, z, mean):
    self.calls += 1
    return z.abs().mean() if self.calls > 5000 else 0


def regularises_lazily(self, z, mean):
    self.calls += 1
    return z.abs().mean() if self.calls % 16 == 15 else 0


def reads_a_clock(self, z, mean):
    self.clock += 1
    return z.abs().mean() if self.clock > 5000 else 0


def waits_for_a_queue(self, z, mean):
    term = (z @ torch.cat(self.kept).T).mean() if len(self.kept) > 100 else 0
    self.kept.append(z.detach())
    return term


def balances(self, z, mean):
    term = mean / (1 + self.total)
    self.total = 0.9 * self.total + 0.1 * mean.item()
    return term


def logs(self, z, mean):
    self.calls += 1
    self.total += mean.item()
    self.kept.append(mean.detach())
    self.centre += z.detach().mean(0)
    self.average = self.centre / self.calls
    if self.calls % 100 == 0:
        print(f"{self.total / self.calls:.3f}")
    return 0


def caches(self, z, mean):
    if self.calls < z.shape[1]:
        self.calls = z.shape[1]
        self.table = torch.arange(4.0)
    return (z * self.table).mean()


@pytest.mark.parametrize("inside", [False, True])
@pytest.mark.parametrize("step", [centres, keeps_the_first_batch, warms_up, starts_late, waits_for_a_queue, balances])
def test_a_loss_that_reads_what_it_has_stored_is_coupled(step, inside):
    loss = Stateful(step)
    coupling = finding(loss, inside=inside).coupling
    assert "depends on what earlier calls have stored" in coupling.reason
    assert coupling.is_strict and not coupling.may_be_mean
    assert (loss.calls, loss.total, loss.kept, loss.table, loss.centre.any()) == (0, 0.0, [], None, False)


@pytest.mark.parametrize("step", [regularises_lazily, reads_a_clock])
def test_a_loss_that_branches_on_what_it_has_stored_is_not_proven(step):
    assert "may depend on what earlier calls have stored" in finding(Stateful(step)).coupling.reason


@pytest.mark.parametrize("inside", [False, True])
@pytest.mark.parametrize("step", [logs, caches])
def test_logs_and_caches_are_no_state(step, inside):
    assert finding(Stateful(step), inside=inside).coupling == INDEPENDENT


def test_a_teacher_that_the_loss_updates_is_state():
    model = Model()
    model.teacher = nn.Linear(5, 4).requires_grad_(False)

    def loss(model, batch):
        error = F.mse_loss(model(batch), model.teacher(batch["x"]))
        model.teacher.weight.data.lerp_(model.first.weight.data, 0.01)
        return error

    assert examined(model, loss).coupling[:2] == (
        "the loss depends on what earlier calls have stored (teacher.weight)",
        True,
    )


def test_a_stated_count_vouches_for_a_backward_but_not_for_state_or_squeeze():
    def stated(loss):
        return examined(Model(loss), lambda model, batch: model(batch), Mean.COUNTED).coupling

    assert stated(Stateful(warms_up)).is_strict and stated(Stateful(warms_up)).reason
    assert stated(lambda z, b: bce(z[:, :1].squeeze(), b["w"])).fewest_samples == 2
    assert stated(lambda z, b: Scaled.apply(z, False).square().mean()) == INDEPENDENT
    assert "mixes samples" in stated(lambda z, b: Scaled.apply(z, True).square().mean()).reason


# --- random numbers


@pytest.mark.parametrize("draw", [np.random.rand, random.random, np.random.default_rng(0)], ids=["np", "random", "own"])
def test_a_draw_outside_the_layers_keeps_the_batch_whole_even_if_nothing_is_mixed(draw):
    def mixup(model, batch):
        x = batch["x"]
        is_mixed = (draw() if callable(draw) else draw.random()) < 1e-9
        return model({"x": (x + x.flip(0)) / 2 if is_mixed else x}).square().mean()

    assert "NumPy or random" in examined(Model(), mixup).coupling.reason


def test_a_draw_inside_a_layer_does_not():
    class Skipped(nn.Linear):
        def forward(self, x):
            return super().forward(x) * (random.random() < 0.99)

    model = Model()
    model.first = Skipped(5, 4)
    assert examined(model, lambda model, batch: model(batch).square().mean()).coupling == INDEPENDENT


# --- hooks and backwards


class Scaled(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, mixes):
        ctx.save_for_backward(x)
        ctx.mixes = mixes
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        return gradient / (ctx.saved_tensors[0].norm() if ctx.mixes else 2), None


def with_backward(kind, mixes):
    def hook(gradient):
        return gradient / (gradient.norm() if mixes else 2)

    model = Model()
    if kind == "module":
        model.last.register_full_backward_pre_hook(lambda module, gradients: (hook(gradients[0]),))
    elif kind == "weight":
        model.first.weight.register_hook(hook)
    elif kind == "early function":
        model.first.register_forward_hook(lambda module, args, output: Scaled.apply(output, mixes))

    def loss(model, batch):
        outputs = model(batch)
        if kind == "tensor":
            outputs.register_hook(hook)
        return (Scaled.apply(outputs, mixes) if kind == "function" else outputs).square().mean()

    return examined(model, loss).coupling


@pytest.mark.parametrize("mixes", [False, True])
@pytest.mark.parametrize("kind", ["tensor", "module", "weight", "function", "early function"])
def test_a_backward_of_ones_own_leaves_no_proof_and_is_coupled_if_it_mixes_samples(kind, mixes):
    coupling = with_backward(kind, mixes)
    assert "gradient hook or a backward" in coupling.reason
    assert coupling.is_strict == (mixes and kind != "weight")


@pytest.mark.parametrize("is_reentrant", [False, True])
def test_torchs_own_backwards_are_exempt(is_reentrant):
    def loss(model, batch):
        hidden = torch.utils.checkpoint.checkpoint(torch.tanh, model.first(batch["x"]), use_reentrant=is_reentrant)
        return model.last(hidden).square().mean()

    assert examined(Model(), loss).coupling == INDEPENDENT


# --- modules of one's own


class OwnLayer(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.weight = nn.Parameter(torch.rand(4, 4))
        self.function = function

    def forward(self, z, batch):
        return self.function(z, self.weight, batch)


def attention(z, weight, batch):
    heads = F.linear(tokens(z), weight).view(len(z), 4, 2, 2).transpose(1, 2)
    scores = (heads @ heads.mT).masked_fill(torch.ones(4, 4).tril() == 0, -math.inf)
    return (scores.softmax(-1) @ heads).transpose(1, 2).reshape(len(z), -1)


OWN_LAYERS = {
    "RMS norm": lambda z, weight, b: weight[0] * z * z.pow(2).mean(-1, keepdim=True).add(1e-6).rsqrt(),
    "torch's RMS norm": lambda z, weight, b: F.rms_norm(z, [4], weight[0]),
    "layer norm": lambda z, weight, b: F.layer_norm(z, [4], weight[0], weight[1]),
    "attention": attention,
    "fused attention": lambda z, weight, b: F.scaled_dot_product_attention(*[(tokens(z) @ weight)[:, None]] * 3),
    "class token": lambda z, weight, b: torch.cat([weight[None].repeat(len(z), 1, 1), tokens(z)], 1).softmax(1),
}


@pytest.mark.parametrize("name", OWN_LAYERS)
def test_norm_and_attention_layers_of_ones_own_are_split(name):
    model = Model(OwnLayer(OWN_LAYERS[name]))
    assert examined(model, lambda model, batch: model(batch).square().mean()).coupling == INDEPENDENT


def test_a_module_of_ones_own_that_divides_by_a_rare_total_is_coupled():
    model = Model(OwnLayer(lambda z, weight, b: (z @ weight) / b["p"].sum().clamp(min=1)))
    coupling = examined(model, lambda model, batch: model(batch).square().sum()).coupling
    assert coupling.reason == "the loss uses a total of the batch for each sample" and coupling.is_strict
