"""Several pipelines under a Trainer: what each reads and draws, against plain loops. The global batch is 8."""

import json
import os
import random
from collections import Counter
from pathlib import Path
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

pytest.importorskip("accelerate")
pytest.importorskip("transformers", minversion="5.15")

SAMPLES = 41  # the last batch has one, and so leaves pipelines idle
SHARES = {"2x2": (4, 4), "1x4": (3, 1, 2, 2), "1+3": (2, 6)}
PIPELINE_OF_RANK = {"2x2": (0, 0, 1, 1), "1x4": (0, 1, 2, 3), "1+3": (0, 1, 1, 1)}


def rank():
    return int(os.environ["RANK"])


def row(index):
    tokens = [3 + (index * 7 + place * place) % 29 for place in range(2 + index * 5 % 7)]
    return {"input_ids": tokens, "labels": tokens[::-1], "index": index}


def note(name, value):
    """Append to a file of this rank, also from a loader's process."""
    with open(f"{name}-{rank()}", "a") as file:
        print(json.dumps(value), file=file)


def noted(name, of_rank=None):
    path = Path(f"{name}-{rank() if of_rank is None else of_rank}")
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


class Rows(torch.utils.data.Dataset):
    def __init__(self, name="reads", size=SAMPLES):
        self.name = name
        self.size = size

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        if index >= self.size:
            raise IndexError(index)
        note(self.name, index)
        return row(index)


def collate(rows):
    def padded(key, fill):
        return nn.utils.rnn.pad_sequence([torch.tensor(each[key]) for each in rows], True, fill)

    return {"input_ids": padded("input_ids", 0), "labels": padded("labels", -100)}


def collate_and_draw(rows):
    note(
        "draws", [[each["index"] for each in rows], torch.rand(len(rows))[0].item(), np.random.rand(), random.random()]
    )
    return collate(rows)


def collate_with_noise(rows):
    batch = collate(rows)
    return batch | {"input_ids": torch.where(torch.rand(batch["input_ids"].shape) < 0.3, 2, batch["input_ids"])}


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.table = nn.Embedding(32, 6)
        self.layers = nn.Sequential(*(nn.Sequential(nn.Linear(6, 6), nn.Tanh()) for _ in range(4)))
        self.head = nn.Linear(6, 32)

    def forward(self, input_ids, labels):
        logits = self.head(self.layers(self.table(input_ids)))
        return {"loss": F.cross_entropy(logits.transpose(1, 2), labels), "logits": logits}

    def num_parameters(self, exclude_embeddings):
        return 10


def in_layout(layout):
    sizes = ",".join(map(str, SHARES[layout]))
    return mock.patch.dict(os.environ, HETURUN_ARGS=f"--placement {layout} --batch-size {sizes}")


def build(data, *, kind=None, model=None, collator=collate, callbacks=(), **arguments):
    values = {"optim": "sgd", "learning_rate": 0.5, "lr_scheduler_type": "constant", "max_grad_norm": 0}
    values |= {"num_train_epochs": 1, "train_sampling_strategy": "sequential", "per_device_eval_batch_size": 2}
    values |= {"save_strategy": "no", "use_cpu": True, "disable_tqdm": True, "remove_unused_columns": False}
    args = transformers.TrainingArguments("out", **values | arguments)
    return (kind or heturun.Trainer)(model or Net(), args, collator, train_dataset=data, callbacks=list(callbacks))


def plain_loop(*, epochs=1, sampler=None, before_epoch=lambda epoch: None, change=lambda batch: batch):
    """Return the weights, and the loss and the padded tokens of each update."""
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    loader = DataLoader([row(index) for index in range(SAMPLES)], 8, sampler=sampler, collate_fn=collate)
    transformers.set_seed(42)
    losses = []
    tokens = []
    for epoch in range(epochs):
        before_epoch(epoch)
        for batch in loader:
            loss = model(**change(batch))["loss"]
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            losses.append(loss.item())
            tokens.append(batch["input_ids"].numel())
    return model.state_dict(), losses, tokens


def by_length():
    return LengthGroupedSampler(8, lengths=[len(row(index)["input_ids"]) for index in range(SAMPLES)])


def logged(trainer, name):
    return [entry[name] for entry in trainer.state.log_history if name in entry and "train_loss" not in entry]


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
    for text in ("only those of rank 0 are trained on", "each of the 4 pipelines reads the whole global batch"):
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
@thorough
def test_a_stream_is_read_whole_and_the_start_says_so():
    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return map(row, range(SAMPLES))

    with in_layout("2x2"), logged_lines() as lines:
        trainer = build(Stream(), max_steps=6, accelerator_config={"dispatch_batches": False})
        trainer.train()
        trainer.end()
    assert_close(trainer.model.state_dict(), plain_loop()[0])
    text = "each of the 2 pipelines reads the whole global batch, and not only its rows, since the data are a stream"
    assert sum(text in line for line in lines) == (rank() == 0)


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
@thorough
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
    assert sum(f"all batches of an evaluation, since its code {reason}" in line for line in lines) == (rank() == 0)
