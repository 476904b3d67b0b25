"""`heturun.Pipeline` in one process."""

import copy
from itertools import islice

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn
from torch.testing import assert_close

import heturun
from pipeline.errors import UserError
from tests.helpers.model_families import TOKENS, built
from tests.helpers.scripts.own_loop import (
    HELD_OUT,
    IGNORED,
    ROWS,
    Tagger,
    make_model,
    make_optimizer,
    make_pipeline,
    pad,
    plain_loop,
    token_loss,
)

TOLERANCE = {"atol": 1e-6, "rtol": 1e-6}


@pytest.fixture(autouse=True)
def in_an_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Loop:
    def __init__(self, model=None, **options):
        self.model = make_model() if model is None else model
        self.optimizer, self.scheduler = make_optimizer(self.model)
        self.pipe = make_pipeline(self.model, self.optimizer, **{"device": "cpu", **options})
        self.batches = []
        self.losses = []

    def train(self, batches=None):
        for batch in self.pipe.batches(ROWS) if batches is None else batches:
            self.batches.append(batch)
            self.losses.append(self.pipe.step(batch))
            self.scheduler.step()
        return self

    def assert_equals_plain_loop(self, clip=None):
        expected, losses = plain_loop([[batch] for batch in self.batches], clip=clip)
        assert_close(self.losses, [loss for (loss,) in losses], **TOLERANCE)
        assert_close(self.model.state_dict(), expected.state_dict(), **TOLERANCE)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"pipeline": "gpipe", "clip_grad_norm": 0.5},
        {"pipeline": "interleaved"},
        {"pipeline": "zb-interleaved"},
        {"pipeline": "dp", "microbatches": None, "clip_grad_norm": 0.5},
    ],
)
def test_two_epochs_with_groups_and_one_cycle_equal_a_plain_loop(options):
    loop = Loop(batch_size=10, **options).train().train()
    assert [len(batch["tokens"]) for batch in loop.batches] == 2 * ([10] * 7 + [4])
    assert not torch.equal(loop.batches[0]["tokens"], loop.batches[8]["tokens"])
    assert (loop.pipe.epoch, loop.pipe.steps) == (2, 16)
    loop.assert_equals_plain_loop(options.get("clip_grad_norm"))
    assert loop.pipe.evaluate(HELD_OUT) == pytest.approx(token_loss(loop.model, pad(HELD_OUT)).item(), abs=1e-6)


def test_own_batches_of_any_size_train_and_the_model_follows_every_step():
    batches = [pad(ROWS[:size]) for size in (8, 1, 3, 13)]
    batches[3]["labels"][:4] = IGNORED  # a whole micro-batch
    Loop().train(batches).assert_equals_plain_loop()


def test_a_transformers_model_needs_no_loss_or_count():
    model = built("GPT2LMHeadModel", **TOKENS, n_embd=16, n_layer=2, n_head=2, n_positions=8)
    for module in model.modules():
        if isinstance(module, nn.Dropout):
            module.p = 0.0
    plain = copy.deepcopy(model)
    tokens = torch.randint(97, (24, 8))
    rows = [{"input_ids": row, "labels": row.masked_fill(row < 40, IGNORED)} for row in tokens]
    (optimizer, scheduler) = make_optimizer(model)
    (plain_optimizer, plain_scheduler) = make_optimizer(plain)
    pipe = heturun.Pipeline(model, optimizer, device="cpu")
    for batch in pipe.batches(rows):
        loss = plain(**batch).loss
        assert pipe.step(batch) == pytest.approx(loss.item(), abs=2e-6)
        loss.backward()
        for each in (plain_optimizer.step, plain_optimizer.zero_grad, plain_scheduler.step, scheduler.step):
            each()
    pipe.export("tuned")
    assert_close(type(model).from_pretrained("tuned").state_dict(), plain.state_dict(), **TOLERANCE)


def test_batchnorm_gets_two_samples_a_microbatch_and_metrics_are_means():
    model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
    plain = copy.deepcopy(model)
    x = torch.randn(5, 3)

    def loss(net, batch):
        return net(batch[0]).square().mean(), {"x": batch[0].mean()}

    pipe = heturun.Pipeline(model, torch.optim.SGD(model.parameters(), lr=0.1), loss=loss, microbatches=4)
    expected = torch.cat([plain(x[:3]), plain(x[3:])]).square().mean().item()
    pipe.step((x,))
    assert pipe.metrics == pytest.approx({"loss": expected, "x": x.mean().item()}, abs=1e-6)
    assert_close(model[1].running_mean, plain[1].running_mean)


@pytest.mark.integration
def test_loader_processes_read_the_same_batches():
    assert_close(list(Loop(workers=1).pipe.batches(ROWS)), list(Loop().pipe.batches(ROWS)))


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, [0, 1 / 3, 2 / 3] * 2),
        ({"epochs": 2}, [step / 6 for step in range(6)]),
        ({"max_steps": 4}, [step / 4 for step in range(4)]),
    ],
)
def test_progress_runs_over_the_epochs_or_the_steps_or_else_the_pass(options, expected):
    pipe = Loop(**options).pipe
    seen = []
    batches = pipe.batches(ROWS[:24])
    assert (len(batches), pipe.progress) == (3, 0)
    for _ in range(2):
        for batch in batches:
            seen.append(pipe.progress)
            pipe.step(batch)
            assert pipe.progress == pytest.approx(seen[-1] + expected[1])
    assert seen == pytest.approx(expected)
    assert pipe.progress == 1


def test_a_load_inside_a_pass_is_refused_and_an_evaluation_changes_nothing():
    loop = Loop()
    for batch in loop.pipe.batches(ROWS[:16]):
        with pytest.raises(UserError, match=r"pipe\.load was called while iterating over"):
            loop.pipe.load("out")
        loop.pipe.evaluate(HELD_OUT)
        loop.train([batch])
    loop.assert_equals_plain_loop()


def test_next_begins_a_pass_that_a_loop_continues():
    loop = Loop()
    batches = loop.pipe.batches(ROWS)
    loop.train([next(batches), next(batches)])
    with pytest.raises(UserError, match="while iterating over"):
        loop.pipe.load("out")
    assert_close(loop.train(batches).batches, list(Loop().pipe.batches(ROWS)))


def test_a_break_ends_the_pass():
    loop = Loop()
    loop.train(islice(loop.pipe.batches(ROWS), 2))
    assert (loop.pipe.epoch, loop.pipe.steps) == (1, 2)
    loop.pipe.evaluate(HELD_OUT)
    loop.train().assert_equals_plain_loop()
    assert (loop.pipe.epoch, loop.pipe.steps) == (2, 12)


@pytest.mark.parametrize("stop", [10, 4])
def test_a_loaded_loop_continues_bit_for_bit_with_dropout(stop):
    whole = Loop(make_model(dropout=0.2)).train().train()
    first = Loop(make_model(dropout=0.2), max_steps=stop).train()
    first.pipe.save("saved", scheduler=first.scheduler)
    second = Loop(make_model(seed=5, dropout=0.2))
    second.pipe.load("saved", scheduler=second.scheduler)
    assert (second.pipe.epoch, second.pipe.steps) == (stop // 10, stop)
    assert [group["lr"] for group in second.optimizer.param_groups] == first.scheduler.get_last_lr()
    second.pipe.export("loaded.safetensors")
    assert_close(load_file("loaded.safetensors"), first.model.state_dict(), atol=0, rtol=0)
    while second.pipe.epoch < 2:
        second.train()
    assert first.losses + second.losses == whole.losses
    assert_close(second.model.state_dict(), whole.model.state_dict(), atol=0, rtol=0)
    second.pipe.save("saved")


def tokens_of(*loops):
    return [batch["tokens"].tolist() for loop in loops for batch in loop.batches]


def test_an_epoch_keeps_its_order_through_loads_with_other_seeds(capsys):
    loops = [Loop(max_steps=4, seed=1), Loop(max_steps=7, seed=2), Loop(seed=3)]
    for loop in loops:
        if loop is not loops[0]:
            loop.pipe.load("saved")
        loop.train().pipe.save("saved")
    loops[-1].train()
    assert tokens_of(*loops)[:10] == tokens_of(Loop(seed=1).train())
    assert tokens_of(*loops)[10:] == tokens_of(Loop(seed=3).train().train())[10:]
    assert "use seed=" not in "".join(capsys.readouterr())


@pytest.mark.parametrize(("seed", "warns"), [(2, True), (1, False)])
def test_another_seed_inside_an_epoch_of_a_stream_gets_a_warning(seed, warns, capsys):
    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter(ROWS)

        def __len__(self):
            return len(ROWS)

    first = Loop(max_steps=4, seed=1)
    first.train(first.pipe.batches(Stream())).pipe.save("saved")
    second = Loop(seed=seed)
    second.pipe.load("saved")
    second.train(second.pipe.batches(Stream()))
    assert ("use seed=1" in "".join(capsys.readouterr())) == warns


def test_a_rate_that_is_set_after_a_load_holds():
    Loop().train().pipe.save("saved")
    loop = Loop()
    loop.pipe.load("saved")
    loop.optimizer.param_groups[0]["lr"] = 0.5
    loop.pipe.evaluate(HELD_OUT)
    assert loop.optimizer.param_groups[0]["lr"] == 0.5


@pytest.mark.parametrize("device", ["cpu", "meta"])
def test_init_gives_the_first_weights(device):
    save_file({name: each.clone() for name, each in make_model().state_dict().items()}, "first.safetensors")
    with torch.device(device):
        model = Tagger()
    Loop(model, init="first.safetensors").train().assert_equals_plain_loop()


def test_checkpoints_that_do_not_fit_are_refused():
    Loop().train().pipe.save("saved")
    other = Loop().train()
    with pytest.raises(UserError, match="saved has checkpoints of an earlier run"):
        other.pipe.save("saved")
    with pytest.raises(UserError, match="no checkpoint in nowhere"):
        other.pipe.load("nowhere")
    with pytest.raises(UserError, match="saved with no scheduler, not with OneCycleLR"):
        other.pipe.load("saved", scheduler=other.scheduler)
    with pytest.raises(UserError, match="written with AdamW"):
        make_pipeline(other.model, torch.optim.SGD(other.model.parameters())).load("saved")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"pipeline": "pipedream"}, "does not flush"),
        ({"sync": "powersgd"}, "--sync powersgd does not work in a custom training loop"),
        ({"checkpoint": "saved"}, r"call pipe.save\(directory\)"),
        ({"argv": ["--accumulate", "2"]}, "multiply --batch-size"),
        ({"learning_rate": 0.1}, "used with an optimiser object"),
    ],
)
def test_options_of_fits_loop_are_refused(options, message):
    with pytest.raises(UserError, match=message):
        Loop(**options)


def test_mistakes_in_the_loop_are_named():
    loop = Loop(microbatches=4).train([pad(ROWS[:8])])
    with pytest.raises(UserError, match="pass max_steps="):
        _ = loop.pipe.progress
    with pytest.raises(UserError, match="have 4 and 8 rows"):
        loop.pipe.step(pad(ROWS[:8]) | {"labels": pad(ROWS[:4])["labels"]})
    with pytest.raises(UserError, match="stream without a length"):
        loop.pipe.batches(Endless())
    loop.pipe.close()
    with pytest.raises(UserError, match="was closed"):
        loop.pipe.evaluate(HELD_OUT)


class Endless(torch.utils.data.IterableDataset):
    def __iter__(self):
        while True:
            yield from ROWS


def test_a_stream_is_read_in_order_up_to_max_steps():
    loop = Loop(max_steps=3)
    loop.train(loop.pipe.batches(Endless()))
    assert_close(loop.batches, [pad(ROWS[start : start + 8]) for start in (0, 8, 16)])
    assert list(loop.pipe.batches(Endless())) == []
