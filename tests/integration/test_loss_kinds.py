"""With no option, `fit` and `Pipeline` make a plain loop's updates for any loss, and split only what may be split."""

import copy
import queue
from unittest import mock

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import heturun
from pipeline.errors import UserError
from pipeline.models.replay.run import Run
from tests.helpers.log_capture import logged_lines
from tests.helpers.plugins.scenarios import is_first_rank, scenario

GENERATOR = torch.Generator().manual_seed(1)
SAMPLES = 28  # the second batch is short
BATCH = 16
DATA = {
    "x": torch.randn(SAMPLES, 4, 6, generator=GENERATOR),
    "mask": (torch.arange(4) <= torch.arange(SAMPLES)[:, None] % 4).long(),
    "tags": torch.randint(3, (SAMPLES, 4), generator=GENERATOR),
    "y": (torch.rand(SAMPLES, generator=GENERATOR) < 0.3).long(),
}
DATA["tags"][::3, 2:] = -100
DATA["rare"] = (torch.arange(SAMPLES) % 16 == 13)[:, None].expand(-1, 4).clone()
DATA["lone"] = (torch.arange(SAMPLES) % 8 == 1)[:, None].expand(-1, 4).clone()  # some micro-batches have none
DATA["class"] = DATA["y"].index_fill(0, torch.tensor(5), -100)
DATA["weight"] = 1 + 9.0 * DATA["rare"][:, 0]
CLASS_WEIGHTS = torch.tensor([1.0, 10.0, 3.0])


class Centred(nn.Identity):
    def forward(self, x):
        return x - x.mean(0) if self.training else x


LAYERS = {
    "plain": nn.Identity,
    "BatchNorm": lambda: nn.BatchNorm1d(4),
    "frozen BatchNorm": lambda: nn.BatchNorm1d(4).eval(),
    "hand-written": Centred,
}


def network(layer="plain"):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 8), LAYERS[layer](), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 3))


def masked(logits, batch):
    return (logits.square().sum(-1) * batch["mask"]).sum() / batch["mask"].sum()


def dice(logits, batch):
    chances = logits[:, 0, 0].sigmoid()
    return 1 - 2 * (chances * batch["y"]).sum() / (chances.sum() + batch["y"].sum())


def per_positive(logits, batch):
    total = F.binary_cross_entropy_with_logits(logits[..., 0], batch["mask"].float(), reduction="sum")
    return total / batch["mask"].sum().clamp(min=1)


def distillation(logits, batch):
    """The first batch has an ignored label, and the second has none."""
    divergence = F.kl_div(logits[:, 0].log_softmax(1), batch["x"][:, 0, :3].softmax(1), reduction="batchmean")
    return F.cross_entropy(logits[:, 0], batch["class"]) + divergence


def active_tokens(logits, batch):
    active = batch["mask"].view(-1) == 1
    return F.cross_entropy(logits.view(-1, 3)[active], batch["tags"].view(-1)[active])


def contrastive(logits, batch):
    return F.cross_entropy(logits[:, 0] @ logits[:, 1].T, torch.arange(len(logits)))


LOSSES = {  # of the logits, (samples, 4, 3)
    "samples": lambda logits, batch: logits.square().mean(),
    "classes": lambda logits, batch: F.cross_entropy(logits[:, 0], batch["y"]),
    "class weights": lambda logits, batch: F.cross_entropy(logits[:, 0], batch["y"], weight=CLASS_WEIGHTS),
    "tokens": lambda logits, batch: F.cross_entropy(logits.flatten(0, 1), batch["tags"].flatten()),
    "next tokens": lambda logits, batch: F.cross_entropy(logits[:, :-1].flatten(0, 1), batch["tags"][:, 1:].flatten()),
    "mask": masked,
    "sum": lambda logits, batch: F.cross_entropy(logits[:, 0], batch["y"], reduction="sum") / 10,
    "two means": lambda logits, batch: masked(logits, batch) + logits.mean(),
    "per positive": per_positive,
    "rare mask": lambda logits, batch: (logits[..., 0] * batch["rare"]).sum() / batch["rare"].sum().clamp(min=1),
    "rare mask, unclamped": lambda logits, batch: (logits[..., 0] * batch["lone"]).sum() / batch["lone"].sum(),
    "rare weights": lambda logits, batch: (logits[:, 0, 0] * batch["weight"]).sum() / batch["weight"].sum(),
    "per rare positive": lambda logits, batch: logits.square().sum() / batch["rare"].float().sum().clamp(min=1),
    "read count": lambda logits, batch: logits.square().sum() / max(1, batch["rare"].sum().item()),
    "selected": lambda logits, batch: F.mse_loss(logits[batch["lone"]], batch["x"][..., :3][batch["lone"]]),
    "distillation": distillation,
    "active tokens": active_tokens,
    "Dice": dice,
    "contrastive": contrastive,
}
WHOLE = (
    "two means",
    "per positive",
    "per rare positive",
    "read count",
    "Dice",
    "contrastive",
    "BatchNorm",
    "hand-written",
)
CASES = [*((name, "plain") for name in LOSSES), *(("tokens", layer) for layer in list(LAYERS)[1:])]


def loss_of(name):
    return lambda model, batch: LOSSES[name](model(batch["x"]), batch)


def batches(size=BATCH, data=DATA):
    return [{key: column[start : start + size] for key, column in data.items()} for start in range(0, SAMPLES, size)]


def plain_loop(loss, updates, layer="plain"):
    """Return the weights and the losses; an update is a list of batches, whose losses are averaged."""
    model = network(layer)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    losses = []
    for update in updates:
        optimizer.zero_grad()
        value = sum(loss(model, batch) for batch in update) / len(update)
        value.backward()
        optimizer.step()
        losses.append(value.item())
    return dict(model.state_dict()), losses


def fit(loss, layer="plain", data=DATA, **options):
    model = network(layer)
    options = {"batch_size": BATCH, "sampler": range(SAMPLES), "argv": ["--no-plots"], **options}
    with logged_lines() as lines:
        result = heturun.fit(model, data, loss=loss, optimizer=torch.optim.SGD(model.parameters(), 0.1), **options)
    return result, "\n".join(lines)


def assert_trained(result, expected):
    if result.is_main:
        torch.testing.assert_close(dict(result.weights), expected[0])


@scenario("2x1")
@pytest.mark.parametrize(("name", "layer"), CASES)
def test_fit_equals_a_plain_loop(name, layer):
    result, output = fit(loss_of(name), layer)
    assert_trained(result, plain_loop(loss_of(name), zip(batches()), layer))
    is_whole = name in WHOLE or layer in WHOLE
    assert (result.settings.microbatches == 1) == is_whole
    assert ("would trade the result for speed" in output) == (is_whole and is_first_rank())


@scenario("2x1")
@pytest.mark.parametrize("name", ["class weights", "sum", "contrastive", "total"])
def test_a_loop_with_its_own_batches_equals_a_plain_loop(name):
    def per_total(model, batch):
        return (model(batch["x"]).square().sum(-1) * batch["mask"]).sum() / batch["total"]

    loss = per_total if name == "total" else loss_of(name)
    own = [batch | {"total": batch["mask"].sum()} if name == "total" else batch for batch in batches()]
    model = network()
    with heturun.Pipeline(model, torch.optim.SGD(model.parameters(), 0.1), loss=loss, argv=[]) as pipe:
        losses = [pipe.step(batch) for batch in own * 2]
    assert losses == pytest.approx(plain_loop(loss, zip(own * 2))[1], rel=1e-5)


@scenario("2x1")
@pytest.mark.parametrize(("name", "layer"), [("sum", "plain"), ("samples", "BatchNorm")])
def test_the_batches_of_an_update_are_averaged_and_still_overlap(name, layer):
    result, output = fit(loss_of(name), layer, batch_size=7, accumulate=4)
    assert_trained(result, plain_loop(loss_of(name), [batches(7)], layer))
    assert "drains" not in output


@scenario("1x2")
@pytest.mark.parametrize("name", ["sum", "contrastive"])
def test_replicas_average_their_own_losses_as_under_ddp(name):
    result, output = fit(loss_of(name), batch_size=14)
    assert_trained(result, plain_loop(loss_of(name), [batches(14)]))
    assert output.count("as under DDP") == is_first_rank()


def noting_sizes(loss, sizes):
    def noted(model, batch):
        sizes.put(len(batch["x"]))
        return loss(model, batch)

    return noted


def last_of(sizes, count):
    return [sizes.get() for _ in range(sizes.qsize())][-count:]


@scenario("2x1")
@pytest.mark.parametrize("options", [{}, {"pipeline": "zb-h1"}, {"accumulate": 2}, {"workers": 1}], ids=str)
def test_fit_splits_a_sum_of_means_unless_a_batch_has_an_ignored_label(options):
    sizes = queue.SimpleQueue()
    result, _ = fit(noting_sizes(loss_of("distillation"), sizes), batch_size=14, **options)
    updates = [batches(14)] if "accumulate" in options else zip(batches(14))
    assert_trained(result, plain_loop(loss_of("distillation"), updates))
    if "pipeline" not in options:
        assert last_of(sizes, 5) == [14, 4, 4, 3, 3]


@scenario("2x1")
def test_a_batch_that_runs_whole_counts_once_although_it_repeats_a_sample():
    order = [0, 5, 0, 1, 2, 3, 4, 6]
    loss = loss_of("distillation")
    result, _ = fit(loss, batch_size=4, accumulate=2, sampler=order)
    update = [{key: column[rows] for key, column in DATA.items()} for rows in (order[:4], order[4:])]
    assert_trained(result, plain_loop(loss, [update]))
    assert result.settings.microbatches == 4


@scenario("2x1")
def test_a_sum_of_means_is_validated_on_whole_batches():
    result, _ = fit(loss_of("distillation"), batch_size=14, val=DATA)
    model = network()
    model.load_state_dict(plain_loop(loss_of("distillation"), zip(batches(14)))[0])
    assert result.val_loss == pytest.approx(
        sum(loss_of("distillation")(model, each).item() for each in batches(14)) / 2
    )


@scenario("2x1")
def test_a_loop_splits_a_sum_of_means_unless_a_batch_has_an_ignored_label():
    sizes = queue.SimpleQueue()
    model = network()
    loss = loss_of("distillation")
    with heturun.Pipeline(
        model, torch.optim.SGD(model.parameters(), 0.1), loss=noting_sizes(loss, sizes), argv=[]
    ) as pipe:
        losses = [pipe.step(batch) for batch in batches(14) * 2]
    assert losses == pytest.approx(plain_loop(loss, zip(batches(14) * 2))[1], rel=1e-5)
    assert last_of(sizes, 5) == [14, 4, 4, 3, 3]


@scenario("2x1")
@pytest.mark.parametrize("name", ["distillation", "squeeze", "state"])
def test_a_trainer_equals_a_plain_loop(name):
    transformers = pytest.importorskip("transformers")
    pytest.importorskip("accelerate")
    sizes = queue.SimpleQueue()

    def make_loss():
        return {"distillation": loss_of("distillation"), "squeeze": dice_per_image, "state": WarmUp()}[name]

    size = 4 if name == "squeeze" else 14
    loss = noting_sizes(make_loss(), sizes)

    class Own(heturun.Trainer):
        def compute_loss(self, model, inputs, **_):
            return loss(model, inputs)

    arguments = transformers.TrainingArguments(
        "out", per_device_train_batch_size=size, num_train_epochs=1, optim="sgd", learning_rate=0.1,
        lr_scheduler_type="constant", max_grad_norm=0, train_sampling_strategy="sequential", save_strategy="no",
        remove_unused_columns=False, use_cpu=True, disable_tqdm=True,
    )  # fmt: skip
    rows = [{key: column[index] for key, column in DATA.items()} for index in range(SAMPLES)]
    trainer = Own(network(), arguments, train_dataset=rows)
    trainer.train()
    trainer.end()
    torch.testing.assert_close(dict(trainer.model.state_dict()), plain_loop(make_loss(), zip(batches(size)))[0])
    expected = {"distillation": [14, 4, 3, 4, 3], "squeeze": [2, 2], "state": [14, 14]}[name]
    assert last_of(sizes, len(expected)) == expected


def dice_per_image(model, batch):
    found = model(batch["x"])[:, None].sigmoid().squeeze().flatten(1)
    return (found[:, :2].sum(1) / found.sum(1)).mean()


@scenario("2x1")
@pytest.mark.parametrize("size", [4, 9, 13])  # the last batch has four, one and two samples
def test_squeeze_gets_two_samples_in_each_micro_batch_and_no_sample_is_dropped(size):
    result, _ = fit(dice_per_image, batch_size=size)
    assert_trained(result, plain_loop(dice_per_image, zip(batches(size))))
    assert result.settings.microbatches > 1


class WarmUp:
    step = 0

    def __call__(self, model, batch):
        self.step += 1
        logits = model(batch["x"])
        return logits.square().mean() + min(1, self.step / 20) * logits.abs().mean()


@scenario("2x1")
def test_a_loss_with_state_stays_whole_and_a_resumed_run_that_split_it_warns():
    result, output = fit(WarmUp(), batch_size=7)
    assert_trained(result, plain_loop(WarmUp(), zip(batches(7))))
    assert ("stored (loss.step); the stages overlap with --accumulate" in output) == is_first_rank()

    fit(WarmUp(), microbatches=2, checkpoint="checkpoints")
    result, output = fit(WarmUp(), checkpoint="checkpoints", resume=True, epochs=2)
    assert result.settings.microbatches == 2
    assert ("as in the checkpoint; the result differs" in output) == is_first_rank()


@scenario("2x1")
def test_start_up_names_count_as_the_cure_of_an_unproven_mean():
    def of_finite_targets(model, batch):
        is_finite = batch["x"][..., :3].isfinite()
        return F.mse_loss(model(batch["x"])[is_finite], batch["x"][..., :3][is_finite])

    assert ("give the number of its items as count=" in fit(of_finite_targets)[1]) == is_first_rank()


@scenario("2x1")
def test_a_validation_with_metrics_is_weighted_by_the_count_that_was_found():
    options = {"val": DATA, "label_names": ["tags"], "compute_metrics": lambda prediction: {"score": 0.0}}
    result, _ = fit(loss_of("tokens"), **options)
    model = network()
    model.load_state_dict(plain_loop(loss_of("tokens"), zip(batches()))[0])
    assert result.val_loss == pytest.approx(loss_of("tokens")(model, DATA).item(), rel=1e-5)


@scenario("2x1")
def test_labels_that_are_ignored_only_in_a_few_samples_are_counted():
    data = DATA | {"tags": DATA["tags"].clamp(min=0)}
    data = {key: column.repeat_interleave(8, dim=0) for key, column in data.items()}
    data["tags"][1:6, 1:] = -100  # the test reads none of these
    result, _ = fit(loss_of("tokens"), data=data)
    first = {key: column[:SAMPLES] for key, column in data.items()}
    assert_trained(result, plain_loop(loss_of("tokens"), zip(batches(data=first))))


@scenario("2x1")
def test_a_schedule_that_needs_micro_batches_is_refused_and_what_is_typed_is_obeyed():
    with pytest.raises(UserError, match=r"one micro-batch per stage.*not a mean.*--microbatches 2$"):
        fit(loss_of("contrastive"), pipeline="2bw")
    result, _ = fit(loss_of("contrastive"), microbatches=2, batch_size=SAMPLES)
    assert_trained(result, plain_loop(loss_of("contrastive"), [batches(14)]))
    assert fit(loss_of("contrastive"), count=lambda batch: len(batch["x"]))[0].settings.microbatches > 1


@scenario("2x1")
@pytest.mark.parametrize(("layer", "is_split"), [("plain", True), ("BatchNorm", False)])
def test_a_diffusion_loss_is_split_like_any_mean(layer, is_split):
    def denoising(model, batch):
        noise = torch.randn_like(batch["x"])
        return F.mse_loss(model(batch["x"] + noise), noise[..., :3])

    assert (fit(denoising, layer)[0].settings.microbatches > 1) == is_split


@scenario("2x1")
@pytest.mark.parametrize("name", ["sum", "contrastive"])
def test_noise_does_not_make_a_mean_of_another_loss(name):
    def noisy(model, batch):
        return LOSSES[name](model(batch["x"] + 1e-7 * torch.randn_like(batch["x"])), batch)

    assert_trained(fit(noisy)[0], plain_loop(loss_of(name), zip(batches())))


class Detector(nn.Module):
    """Its boxes come from a layer before its last one."""

    def __init__(self):
        super().__init__()
        self.body = nn.Linear(6, 8)
        self.boxes = nn.Linear(8, 6)
        self.neck = nn.Linear(8, 8)
        self.classes = nn.Linear(8, 3)

    def forward(self, x):
        hidden = self.body(x[:, 0]).tanh()
        return self.boxes(hidden), self.classes(self.neck(hidden))


def detection(reads):
    def loss(model, batch):
        found = batch["rare"][:, 0]
        is_known_early = reads == "before the model" and bool(found.any())
        boxes, classes = model(batch["x"])
        total = F.cross_entropy(classes, batch["y"])
        if is_known_early or (reads == "any" and found.any()) or (reads == "len" and len(found.nonzero())):
            total = total + F.smooth_l1_loss(boxes[found], batch["box"][found])
        return total

    return loss


@scenario("2x1")
@pytest.mark.parametrize("reads", ["any", "before the model", "len", "nothing"])
def test_a_loss_may_branch_after_the_last_layer_and_then_read_any_entry_or_output(reads):
    data = DATA | {"box": DATA["x"][:, 1] + 1}
    torch.manual_seed(0)
    model = Detector()
    plain = copy.deepcopy(model)
    optimizer = torch.optim.SGD(plain.parameters(), 0.1)
    for batch in batches(7, data):
        optimizer.zero_grad()
        detection(reads)(plain, batch).backward()
        optimizer.step()
    options = {"batch_size": 7, "sampler": range(SAMPLES), "argv": ["--no-plots", "--partition", "2,2"]}
    sent = []
    with mock.patch.object(Run, "__call__", noting_outputs(sent)):
        result = heturun.fit(
            model, data, loss=detection(reads), optimizer=torch.optim.SGD(model.parameters(), 0.1), **options
        )
    assert_trained(result, [dict(plain.state_dict())])
    if is_first_rank():
        assert any(output.shape[1:] == (4, 6) for output in sent[-1]) == (reads != "nothing")


def noting_outputs(sent):
    run = Run.__call__
    return lambda *arguments: sent.append(run(*arguments)) or sent[-1]


@scenario("2x1")
def test_a_collator_that_masks_at_random_does_not_keep_batches_whole():
    def collate(rows):
        batch = torch.utils.data.default_collate(rows)
        batch["tags"][:, 1:].masked_fill_(torch.rand(len(rows), 3) < 0.5, -100)
        return batch

    result, output = fit(loss_of("tokens"), collate=collate)
    assert result.settings.microbatches > 1
    assert ("the loss is a mean over the labels" in output) == is_first_rank()


@scenario("2x1")
@pytest.mark.parametrize("side", ["left", "right"])
def test_left_padding_that_moves_the_positions_keeps_batches_whole(side):
    transformers = pytest.importorskip("transformers")
    rows = [torch.arange(1, 3 + index % 5) for index in range(8)]

    def collate(samples):
        ids = nn.utils.rnn.pad_sequence(samples, batch_first=True, padding_side=side)
        return {"input_ids": ids, "attention_mask": (ids > 0).long(), "labels": ids.masked_fill(ids == 0, -100)}

    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=8, n_embd=8, n_layer=2, n_head=2))
    result = heturun.fit(model, rows, collate=collate, argv=["--no-plots"])
    assert (result.settings.microbatches == 1) == (side == "left")
