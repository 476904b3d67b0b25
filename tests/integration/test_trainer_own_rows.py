"""Several pipelines under a Trainer: what each reads and draws, against plain loops. The global batch is 8."""

import random
from collections import Counter
from functools import partial
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
import transformers
from torch import nn
from torch.testing import assert_close
from torch.utils.data import DataLoader
from transformers.trainer_pt_utils import LengthGroupedSampler

import heturun
from pipeline.hf_trainer.row_reading import COMPARED_SAMPLES
from pipeline.replicas.collectives import StaticCollectives
from tests.conftest import thorough
from tests.helpers.log_capture import logged_lines
from tests.helpers.plugins.scenarios import scenario
from tests.helpers.scripts.trainer_scripts import llama, tokenizer
from tests.helpers.trainer_rows import (
    PIPELINE_OF_RANK,
    SAMPLES,
    SHARES,
    Net,
    Rows,
    build,
    collate,
    collate_and_draw,
    collate_with_noise,
    in_layout,
    logged,
    note,
    noted,
    plain_loop,
    rank,
    row,
)

pytest.importorskip("accelerate")


def by_length():
    return LengthGroupedSampler(8, lengths=[len(row(index)["input_ids"]) for index in range(SAMPLES)])


@scenario("2x2")
@thorough(except_cases=["1x4-0"])
@pytest.mark.parametrize(("layout", "workers"), [("1x4", 0), ("2x2", 2), ("1+3", 0)])
def test_a_pipeline_reads_its_own_rows_and_logs_those_of_all(layout, workers):
    with in_layout(layout):
        trainer = build(Rows(), logging_steps=1, include_num_input_tokens_seen="all", dataloader_num_workers=workers)
        trainer.train()
        trainer.end()
    weights, losses, tokens = plain_loop()
    assert_close(trainer.model.state_dict(), weights)
    assert logged(trainer, "loss") == pytest.approx(losses, abs=1e-5)
    assert logged(trainer, "num_input_tokens_seen") == list(np.cumsum(tokens))
    assert trainer.state.total_flos == 6 * 10 * sum(tokens)

    pipeline = PIPELINE_OF_RANK[layout][rank()]
    first = sum(SHARES[layout][:pipeline])
    own = [index for index in range(SAMPLES - 1) if first <= index % 8 < first + SHARES[layout][pipeline]]
    further = Counter(noted("reads"))
    further.subtract([*own, SAMPLES - 1, *range(8)])  # the first batch is also read whole
    assert min(further.values()) == 0 and further.total() == COMPARED_SAMPLES


@thorough(except_cases=["1"])
@scenario("2x2")
@pytest.mark.parametrize("logging_steps", [1, 100])
def test_an_update_needs_two_agreements(logging_steps):
    counts = []

    class Counting(transformers.TrainerCallback):
        def on_step_begin(self, *_, **__):
            counts.append(agree.call_count)

    with mock.patch.object(StaticCollectives, "agree", autospec=True, side_effect=StaticCollectives.agree) as agree:
        trainer = build(Rows(), callbacks=[Counting()], per_device_train_batch_size=4, logging_steps=logging_steps)
        result = trainer.train()
        trainer.end()
    assert list(np.diff(counts[1:])) == [2] * 4
    assert result.training_loss == pytest.approx(np.mean(plain_loop()[1]))


@scenario("2x2")
def test_one_ranks_callback_stops_all_from_its_log():
    class Stopping(transformers.TrainerCallback):
        def on_log(self, args, state, control, **_):
            control.should_training_stop = True

    callbacks = [Stopping()] if rank() == 3 else []
    trainer = build(Rows(), callbacks=callbacks, per_device_train_batch_size=4, logging_steps=2)
    assert trainer.train().global_step == 2
    trainer.end()


@scenario("2x2")
@thorough(except_cases=["0"])
@pytest.mark.parametrize("workers", [0, 1])
def test_pipelines_draw_their_own_numbers_and_leave_the_samplers_alone(workers):
    arguments = {"num_train_epochs": 3, "train_sampling_strategy": "group_by_length", "dataloader_num_workers": workers}
    with in_layout("2x2"), logged_lines() as lines:
        trainer = build(Rows(), collator=collate_and_draw, **arguments)
        trainer.train()
        trainer.end()
    assert_close(trainer.model.state_dict(), plain_loop(epochs=3, sampler=by_length())[0])
    assert not [line for line in lines if "warning" in line or "whole global batch" in line]

    draws = [[draw for draw in noted("draws", each) if len(draw[0]) == 4] for each in range(4)]
    assert draws[0] == draws[1] and draws[2] == draws[3]
    numbers = [number for _, *drawn in draws[0] + draws[2] for number in drawn]
    assert len(set(numbers)) == len(numbers) == 3 * 5 * 2 * 3


@scenario("2x2")
@thorough
def test_a_subclass_that_augments_its_rows_draws_its_own_numbers_too():
    def shifted(batch):
        return batch | {"input_ids": (batch["input_ids"] + 1) % 32}

    class Augmenting(heturun.Trainer):
        def training_step(self, model, inputs, num_items_in_batch=None):
            note("draws", torch.rand(inputs["input_ids"].shape).flatten()[0].item())
            loss = super().training_step(model, shifted(inputs), num_items_in_batch)
            note("losses", loss.item())
            return loss

    with in_layout("2x2"), logged_lines() as lines:
        trainer = build(Rows(), kind=Augmenting, num_train_epochs=3, train_sampling_strategy="group_by_length")
        trainer.train()
        trainer.end()
    weights, losses, _ = plain_loop(epochs=3, sampler=by_length(), change=shifted)
    assert_close(trainer.model.state_dict(), weights)
    assert noted("losses") == pytest.approx(losses, abs=1e-5)
    assert len({*noted("draws", 0), *noted("draws", 2)}) == 2 * len(losses)
    assert not [line for line in lines if "whole global batch" in line]


@scenario("2x2")
@thorough
def test_a_collator_with_a_seed_masks_each_pipelines_rows_differently():
    class Noting(transformers.DataCollatorForLanguageModeling):
        def __call__(self, rows):
            batch = super().__call__(rows)
            if len(rows) == 4:
                note("masks", batch["labels"].tolist())
            return batch

    words = tokenizer()
    words.mask_token = "[UNK]"
    with in_layout("2x2"):
        rows = [{"input_ids": list(range(3, 23))}] * 16
        trainer = build(rows, model=llama(), collator=Noting(words, mlm_probability=0.5, seed=1))
        trainer.train()
        trainer.end()
    assert len({str(mask) for each in (0, 2) for mask in noted("masks", each)}) == 4


@scenario("2x2")
@thorough
def test_a_resume_draws_what_the_uninterrupted_run_has():
    def train(checkpoint):
        trainer = build(Rows(), collator=collate_with_noise, **arguments)
        trainer.train(resume_from_checkpoint=checkpoint)
        trainer.end()
        return trainer.model.state_dict()

    arguments = {"num_train_epochs": 2, "train_sampling_strategy": "random", "gradient_accumulation_steps": 2}
    with in_layout("2x2"):
        arguments |= {"save_strategy": "steps", "save_steps": 4}
        assert_close(train(None), train("out/checkpoint-4"), rtol=0, atol=0)


@scenario("2x2")
@thorough
def test_data_that_differ_only_in_their_last_sample_are_found():
    rows = [row(index) for index in range(SAMPLES - 1)] + [row(SAMPLES - 1 + rank())]
    with in_layout("1x4"), logged_lines() as lines:
        trainer = build(rows)
        trainer.train()
        trainer.end()
    assert_close(trainer.model.state_dict(), plain_loop()[0])
    for text in ("only rank 0's batches are used for training", "each of the 4 pipelines reads the whole global batch"):
        assert sum(text in line for line in lines) == (rank() == 0)


@scenario("2x2")
@thorough
def test_data_that_differ_from_the_second_epoch_on_are_found():
    class Shuffling(transformers.TrainerCallback):
        def on_epoch_end(self, *_, **__):
            if rank():
                random.Random(rank()).shuffle(rows)

    rows = [row(index) for index in range(SAMPLES)]
    with in_layout("1x4"):
        trainer = build(rows, callbacks=[Shuffling()], num_train_epochs=2)
        trainer.train()
        trainer.end()
    assert_close(trainer.model.state_dict(), plain_loop(epochs=2)[0])


@scenario("2x2")
@thorough
def test_an_unseeded_collator_does_not_make_the_pipelines_read_everything():
    def collate_unseeded(rows):
        batch = collate(rows)
        noise = np.random.default_rng().integers(32, size=batch["labels"].shape)
        return batch | {"input_ids": torch.where(batch["labels"] < 0, torch.from_numpy(noise), batch["input_ids"])}

    with in_layout("2x2"), logged_lines() as lines:
        trainer = build(Rows(), collator=collate_unseeded)
        trainer.train()
        trainer.end()
    assert_close(trainer.model.state_dict(), plain_loop()[0])
    assert not [line for line in lines if "warning" in line or "whole global batch" in line]


@scenario("2x2")
@thorough
def test_samplers_that_part_in_the_second_epoch_follow_the_main_rank():
    def draw(epoch):
        torch.rand(epoch)

    class Drawing(transformers.TrainerCallback):
        def on_epoch_begin(self, args, state, control, **_):
            if state.is_world_process_zero:
                draw(round(state.epoch))

    arguments = {"num_train_epochs": 3, "train_sampling_strategy": "group_by_length", "dataloader_num_workers": 1}
    with in_layout("2x2"):
        trainer = build(Rows(), callbacks=[Drawing()], include_num_input_tokens_seen="all", **arguments)
        trainer.train()
        trainer.end()
    weights, _, tokens = plain_loop(epochs=3, sampler=by_length(), before_epoch=draw)
    assert_close(trainer.model.state_dict(), weights)
    assert trainer.state.num_input_tokens_seen == sum(tokens)


@scenario("2x2")
@thorough
def test_what_a_loss_first_logs_in_a_later_update_has_that_updates_step():
    class Logging(heturun.Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            loss = model(**inputs)["loss"]
            if self.state.global_step in (2, 3):
                self.log({"inner": loss.item()})
            return loss

    with in_layout("1x4"):
        trainer = build(Rows(), kind=Logging, logging_steps=1)
        trainer.train()
        trainer.end()
    losses = plain_loop()[1]
    inner = {entry["step"]: entry["inner"] for entry in trainer.state.log_history if "inner" in entry}
    assert inner == pytest.approx({2: losses[2], 3: losses[3]}, abs=1e-5)
    assert logged(trainer, "loss") == pytest.approx(losses, abs=1e-5)


@scenario("2x2")
def test_the_row_that_keeps_an_idle_pipeline_in_step_does_not_count_among_the_labels():
    class Summing(Net):
        def forward(self, input_ids, labels, num_items_in_batch=None, **_):
            logits = super().forward(input_ids, labels)["logits"]
            return {"loss": F.cross_entropy(logits.transpose(1, 2), labels, reduction="sum") / num_items_in_batch}

    with in_layout("1x4"):
        trainer = build(Rows(), model=Summing(), logging_steps=1)
        trainer.train()
        trainer.end()
    weights, losses, _ = plain_loop()
    assert logged(trainer, "loss") == pytest.approx(losses, abs=1e-5)
    assert_close(trainer.model.state_dict(), weights)


class ScaledLoss(nn.Module):
    def __init__(self):
        super().__init__()
        self.scale = nn.Parameter(torch.ones(32))

    def forward(self, outputs, labels, num_items_in_batch=None):
        return F.cross_entropy((outputs["logits"] * self.scale).transpose(1, 2), labels)


class WithoutLoss(Net):
    def forward(self, input_ids, labels=None):
        return {"logits": self.head(self.layers(self.table(input_ids)))}


@scenario("2x2")
@thorough(except_cases=["2x2"])
@pytest.mark.parametrize("layout", ["2x2", "1x4"])
def test_the_weights_of_a_loss_are_trained_unclipped_and_leave_the_model_between_calls(layout):
    def own_parts(model):
        return [name for name, _ in model.named_parameters()], len(model._state_dict_hooks)

    model, loss = WithoutLoss(), ScaledLoss()
    optimizer = torch.optim.SGD([*model.parameters(), loss.scale], 0.5)
    for batch in 2 * list(DataLoader([row(index) for index in range(SAMPLES)], 8, collate_fn=collate)):
        optimizer.zero_grad()
        loss(model(batch["input_ids"]), batch["labels"]).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()

    ours, our_loss = WithoutLoss(), ScaledLoss()
    optimizers = (torch.optim.SGD([*ours.parameters(), our_loss.scale], 0.5), None)
    kind = partial(heturun.Trainer, compute_loss_func=our_loss, optimizers=optimizers)
    inputs = torch.tensor([[3, 4, 5]])
    with in_layout(layout):
        trainer = build(Rows(), kind=kind, model=ours, max_grad_norm=0.1)
        for call in (trainer.train, partial(trainer.evaluate, Rows(size=8)), trainer.train):
            call()
            assert own_parts(ours) == own_parts(model)
        with torch.no_grad():
            assert_close(ours.eval()(inputs), model(inputs))
        trainer.end()
    assert own_parts(ours) == own_parts(model)
    assert_close([ours.state_dict(), our_loss.scale], [model.state_dict(), loss.scale])


def own_loss(model, inputs):
    outputs = model(**inputs)
    return 2 * outputs["loss"], outputs


class OwnLoss(heturun.Trainer):
    habit = None

    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        loss, outputs = own_loss(model, inputs)
        if self.habit == "records late" and len(inputs["labels"]) == 1:
            self.records.append(loss.item())
        elif self.habit == "logs":
            self.log({"inner": loss.item()})
        elif self.habit == "reduces":
            dist.all_reduce(torch.ones(1))
        return (loss, outputs) if return_outputs else loss


def plain_evaluation():
    """Return the loss of each batch, their mean over the samples, and the logits at the first position."""
    batches = DataLoader([row(index) for index in range(SAMPLES)], 2, collate_fn=collate)
    with torch.no_grad():
        results = [own_loss(Net(), batch) for batch in batches]
    losses = [loss.item() for loss, _ in results]
    logits = torch.cat([outputs["logits"][:, 0] for _, outputs in results])
    return losses, np.repeat(losses, 2)[:SAMPLES].mean(), logits


@scenario("2x2")
@thorough(except_cases=["1x4-0"])
@pytest.mark.parametrize(("layout", "workers"), [("1x4", 0), ("2x2", 0), ("1+3", 1)])
def test_pipelines_divide_an_evaluation_with_an_own_loss_by_their_shares(layout, workers):
    _, loss, logits = plain_evaluation()
    persistent = {"dataloader_num_workers": workers, "dataloader_persistent_workers": bool(workers)}
    with in_layout(layout):
        trainer = build(Rows(), kind=OwnLoss, **persistent)
        data = Rows("evaluated")
        metrics = [trainer.evaluate(data) for _ in range(2)]
        predicted = trainer.predict(Rows())
        trainer.end()
    assert [each["eval_loss"] for each in metrics] == pytest.approx([loss] * 2, abs=1e-5)
    assert_close(torch.from_numpy(predicted.predictions[:, 0]), logits)
    share = SHARES[layout][PIPELINE_OF_RANK[layout][rank()]] / 8
    assert len(noted("evaluated")) / 2 - COMPARED_SAMPLES == pytest.approx(share * SAMPLES, abs=2)


@scenario("2x2")
@thorough(except_cases=["*records late*"])
@pytest.mark.parametrize(
    ("layout", "habit", "reason"),
    [("2x2", "records late", "changes self.records"), ("2x2", "logs", "calls self.log"), ("1x4", "reduces", "waits")],
)
def test_an_evaluation_whose_code_does_more_is_made_by_every_pipeline(layout, habit, reason):
    losses, loss, _ = plain_evaluation()
    with in_layout(layout), logged_lines() as lines:
        trainer = build(Rows(), kind=OwnLoss)
        trainer.records = []
        trainer.evaluate(Rows(size=2))
        trainer.habit = habit
        metrics = trainer.evaluate(Rows())
        trainer.end()
    assert metrics["eval_loss"] == pytest.approx(loss, abs=1e-5)
    assert trainer.records == pytest.approx(losses[-1:] if habit == "records late" else [], abs=1e-5)
    assert logged(trainer, "inner") == pytest.approx(losses if habit == "logs" else [], abs=1e-5)
    assert sum(f"evaluation set, since the evaluation code {reason}" in line for line in lines) == (rank() == 0)
