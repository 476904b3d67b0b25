"""`sampler=` and DataLoaders in `fit` and `Pipeline`, unused columns, and the names and schedules of Trainer."""

import dataclasses
import inspect
import random

import pytest
import torch
import torch.nn.functional as F
import transformers as hf
from torch import nn
from torch.testing import assert_close
from torch.utils.data import DataLoader, DistributedSampler, SubsetRandomSampler, WeightedRandomSampler

import heturun
from pipeline.errors import UserError
from pipeline.frontend.options import resolve_options
from pipeline.loading import user_sampler
from pipeline.loading.collate import Collator
from pipeline.loading.user_sampler import SamplerOrder
from pipeline.train.lr.schedules import make_learning_rate
from tests.helpers.model_families import FAMILIES
from tests.helpers.tiny_tokenizer import tiny_tokenizer

ROWS = [(torch.tensor([n / 20, 1.0]), n % 2) for n in range(20)]


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def linear():
    torch.manual_seed(0)
    return nn.Linear(2, 2)


def weighted():
    return WeightedRandomSampler(range(1, 21), 30, generator=torch.Generator().manual_seed(5))


def plain_loop(batches):
    model = linear()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for indices in batches:
        x, y = torch.utils.data.default_collate([ROWS[index] for index in indices])
        F.cross_entropy(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
    return model.state_dict()


def fitted(data, **options):
    model = linear()
    return heturun.fit(model, data, optimizer=torch.optim.SGD(model.parameters(), lr=0.5), device="cpu", **options)


class Unseeded:
    def __init__(self):
        self.drawn = []

    def __len__(self):
        return len(ROWS)

    def __iter__(self):
        self.drawn.append(random.SystemRandom().sample(range(len(ROWS)), len(ROWS)))
        return iter(self.drawn[-1])


@pytest.mark.parametrize("drop_last", [False, True])
def test_a_data_loader_trains_as_in_a_plain_loop(drop_last):
    held_out = DataLoader(ROWS, sampler=SubsetRandomSampler([1, 4, 5]))
    result = fitted(DataLoader(ROWS, batch_size=4, sampler=weighted(), drop_last=drop_last), val=held_out, epochs=2)
    batches = DataLoader(ROWS, batch_size=4, sampler=weighted(), drop_last=drop_last).batch_sampler
    assert_close(result.weights, plain_loop([*batches, *batches]))
    x, y = torch.utils.data.default_collate([ROWS[index] for index in (1, 4, 5)])
    assert result.val_loss == pytest.approx(F.cross_entropy(result.model(x), y).item(), abs=1e-5)


def test_a_resume_keeps_the_order_of_a_sampler_that_cannot_be_repeated():
    first = Unseeded()
    second = Unseeded()
    fitted(ROWS, sampler=first, batch_size=4, epochs=2, max_steps=2, checkpoint="run")
    result = fitted(ROWS, sampler=second, batch_size=4, epochs=2, checkpoint="run", resume=True)
    assert_close(result.weights, plain_loop(torch.tensor(first.drawn[0] + second.drawn[1]).view(-1, 4)))


def test_a_loop_takes_a_batch_sampler_and_resumes_in_its_order():
    def run(sampler, **options):
        model = linear()
        with heturun.Pipeline(model, torch.optim.SGD(model.parameters(), lr=0.5), device="cpu", **options) as pipe:
            if not options:
                pipe.load("run")
            for batch in pipe.batches(DataLoader(ROWS, batch_size=4, sampler=sampler)):
                pipe.step(batch)
            pipe.save("run")
        return model.state_dict()

    run(first := Unseeded(), max_steps=2)
    assert_close(run(Unseeded()), plain_loop(torch.tensor(first.drawn[0]).view(-1, 4)))
    batches = [[3, 1, 4], [15, 9], [2, 6, 5]]
    assert_close(
        fitted(DataLoader(ROWS, batch_sampler=batches), epochs=1).weights, plain_loop([*batches[::2], [15, 9]])
    )


@pytest.mark.parametrize(
    ("data", "options", "message"),
    [
        (ROWS, {"sampler": DistributedSampler(ROWS, 2, 0)}, "shards the data by rank"),
        (DataLoader(ROWS, sampler=DistributedSampler(ROWS, 2, 0)), {}, "shards the data by rank"),
        (ROWS, {"sampler": [0, 1, 2, 20], "batch_size": 4}, "yields index 20; the data set's indices are 0 to 19"),
        (ROWS, {"sampler": [[0, 1]] * 4, "batch_size": 4}, "expected indices"),
        (ROWS, {"sampler": 3}, "pass a torch Sampler"),
        (DataLoader(ROWS), {"sampler": [0]}, "has its own"),
        (DataLoader(ROWS, batch_size=4), {"batch_size": 8}, "the DataLoader has 4"),
        (DataLoader(ROWS, batch_sampler=[[0], [1, 2], [3, 4, 5]]), {}, "must have the same size"),
        (ROWS, {"processing_class": "gpt2"}, "expected a tokenizer or a processor"),
    ],
)
def test_what_cannot_be_honoured_is_refused(data, options, message):
    with pytest.raises(UserError, match=message):
        fitted(data, **options)


def shared_between(drawer, other):
    """Return the second rank's order and its problem, once the first has sent it two epochs."""
    orders = [SamplerOrder(each, 20, seed=0) for each in (drawer, other)]
    sent = []
    references = []
    orders[0].share(range(2), draws=True, from_drawer=lambda value: sent.append(value) or value)
    orders[1].share(range(2), draws=False, from_drawer=lambda value: sent.pop(0))
    problems = [
        each.problem(range(2), ranks=2, reference=lambda value: references.append(value) or references[0])
        for each in orders
    ]
    return orders[1], problems[1]


def test_other_ranks_get_the_order_of_the_one_that_draws(monkeypatch):
    monkeypatch.setattr(user_sampler, "_MESSAGE_CHARACTERS", 16)
    order, problem = shared_between(drawer := Unseeded(), Unseeded())
    assert ([order(20, epoch=epoch, seed=0).tolist() for epoch in range(2)], problem) == (drawer.drawn, None)
    assert "shards the data by rank" in shared_between(range(0, 20, 2), range(1, 20, 2))[1]
    monkeypatch.setattr(user_sampler, "SHARED_INDICES", 30)
    assert "too many to broadcast" in shared_between(Unseeded(), Unseeded())[1]
    assert shared_between(weighted(), weighted())[1] is None


def test_columns_that_the_model_does_not_take_are_dropped_before_collators_of_transformers_only():
    rows = [{"input_ids": [3] * n, "labels": [1] * n, "ner_tags": [7] * (n - 1), "idx": n} for n in (2, 4)]
    model = FAMILIES["llama+lora"].model()
    pad = hf.DataCollatorForTokenClassification(tiny_tokenizer())
    assert set(Collator(pad, model)(rows, [0, 1])) == {"input_ids", "attention_mask", "labels"}
    assert set(Collator(hf.default_data_collator, model)(rows[:1], [0])) == {"input_ids", "labels"}
    assert "idx" in Collator(hf.default_data_collator, None)(rows[:1], [0])  # under a loss of the user's
    assert "idx" in Collator(pad, model, ["labels", "idx"])(rows, [0, 1])
    assert "idx" in Collator(lambda samples: samples[0], model)(rows, [0, 1])


@pytest.mark.parametrize(
    "options",
    [
        {"warmup_steps": 5, "epochs": 2},
        {"warmup_steps": 0.22, "max_steps": 20},
        {"warmup_ratio": 0.22, "epochs": 2, "lr_schedule": "cosine"},
    ],
)
def test_a_schedule_with_trainers_options_is_that_of_transformers(options):
    settings = resolve_options({"lr_schedule": "linear", "learning_rate": 1.0, **options}).settings
    ours = make_learning_rate(settings, updates_per_epoch=10, length=settings.max_steps)
    theirs = hf.get_scheduler(settings.lr_schedule, torch.optim.SGD(linear().parameters()), 5, 20).lr_lambdas[0]
    assert [ours(step) for step in range(20)] == pytest.approx([theirs(step) for step in range(20)])


def test_every_argument_of_trainer_is_an_option_or_gets_advice():
    names = {field.name for field in dataclasses.fields(hf.Seq2SeqTrainingArguments) if field.init}
    names |= inspect.signature(hf.Trainer).parameters.keys()
    unknown = set()
    for name in names - inspect.signature(heturun.fit).parameters.keys():
        try:
            resolve_options({name: None})
        except UserError as error:
            unknown |= {name} if "is not an option of heturun" not in str(error) else set()
    assert not unknown
    with pytest.raises(UserError, match="train_dataset= is not an option of heturun; instead, pass"):
        heturun.fit(linear(), train_dataset=ROWS)
    with pytest.raises(UserError, match="--max_grad_norm is a Trainer option: instead, pass clip_grad_norm="):
        resolve_options({}, ["--max_grad_norm", "1"])
