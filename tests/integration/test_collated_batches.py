"""A collator gets the batch that it was written for, and rows are divided only if each belongs to one sample."""

import json
import os
import random
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.nn.functional as F
import transformers
from safetensors.torch import load_file
from torch import nn
from torch.testing import assert_close
from torch.utils.data import DataLoader, IterableDataset, default_collate

import heturun
from pipeline.checkpointing import dcp
from tests.conftest import thorough
from tests.helpers.log_capture import logged_lines
from tests.helpers.plugins.scenarios import is_first_rank, scenario

X = torch.randn(20, 6, generator=torch.Generator().manual_seed(1))
ROWS = [{"x": x, "labels": torch.tensor(index % 3), "index": index} for index, x in enumerate(X)]
BATCH = 8


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 3))

    def forward(self, x, labels, images=None, owners=None, total=None):
        if images is not None:  # a sample's own images, in order
            x = x + torch.zeros_like(x).index_add(0, torch.repeat_interleave(owners), images)
        return {"loss": F.cross_entropy(self.layers(x), labels)}


def mixed(rows, weight):
    batch = default_collate(rows)
    targets = F.one_hot(batch["labels"], 3).float()
    return {"x": batch["x"].lerp(batch["x"].flip(0), weight), "labels": targets.lerp(targets.flip(0), weight)}


def note(rows, weight):
    with open(f"collated-{os.environ['RANK']}", "a") as file:
        print(json.dumps([[row["index"] for row in rows], weight]), file=file)


def noted():
    return [json.loads(line) for line in Path("collated-0").read_text().splitlines()]


def mixup(rows):
    weight = torch.rand(()).item()
    note(rows, weight)
    return mixed(rows, weight)


def mixup_with_total(rows):
    """Draws, but mixes nothing, so that the test of the loss finds no reason to keep batches whole."""
    weight = 0 * torch.rand(()).item()
    note(rows, weight)
    return mixed(rows, weight) | {"total": sum(row["index"] for row in rows) + 100}


def masking(rows):
    """Random, and with labels to count."""
    weight = torch.rand(()).item()
    note(rows, weight)
    return masked(rows, weight)


def masked(rows, weight):
    labels = default_collate(rows)["labels"]
    labels[int(weight * len(rows)) :: 3] = -100
    return {"x": mixed(rows, weight)["x"], "labels": labels}


def pairs(rows):
    assert len(rows) % 2 == 0, "an odd batch"
    return mixed(rows, 0.3)


def plain_loop(batches):
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    for batch in batches:
        optimizer.zero_grad()
        model(**batch)["loss"].backward()
        optimizer.step()
    return dict(model.state_dict())


def in_batches(rows, size=BATCH):
    return [rows[first : first + size] for first in range(0, len(rows), size)]


class Stream(IterableDataset):
    def __len__(self):
        return len(ROWS)

    def __iter__(self):
        return iter(ROWS)


def fit(data, collate, **options):
    model = Net()
    options = {"batch_size": BATCH, "no_plots": True, "epochs": 1} | options
    if isinstance(data, list):
        options["sampler"] = range(len(data))
    with logged_lines() as lines:
        result = heturun.fit(
            model, data, collate=collate, optimizer=torch.optim.SGD(model.parameters(), 0.5), **options
        )
    return result, "\n".join(lines)


def last_weights():
    """Return the weight that the collator has last drawn for each batch."""
    weights = {tuple(indices): weight for indices, weight in noted()}
    return [weights[tuple(row["index"] for row in rows)] for rows in in_batches(ROWS)]


@scenario("2x1")
@pytest.mark.parametrize(
    ("data", "collate", "workers"),
    [
        (ROWS, mixup, 0),
        (ROWS, masking, 2),
        pytest.param(ROWS, masking, 0, marks=thorough),
        pytest.param(ROWS, mixup, 2, marks=thorough),
        pytest.param(Stream(), mixup, 2, marks=thorough),
    ],
    ids=["mixup", "masking-processes", "masking", "mixup-processes", "stream"],
)
def test_a_random_collator_gets_each_batch_once_and_its_rows_are_divided(data, collate, workers):
    result, _ = fit(data, collate, workers=workers, microbatches=8)
    if is_first_rank():
        make = masked if collate is masking else mixed
        assert_close(dict(result.weights), plain_loop(map(make, in_batches(ROWS), last_weights())))
        calls = [indices for indices, _ in noted()]
        assert calls.count(list(range(8, 16))) == 1 and calls.count([16, 17, 18, 19]) == 1


@scenario("2x1")
def test_a_collator_that_seldom_mixes_and_has_its_own_generator_gets_whole_batches():
    generator = random.Random(0)

    def seldom(rows):
        weight = 0.5 * (generator.random() < 1e-6)
        note(rows, weight)
        return mixed(rows, weight)

    fit(ROWS, seldom, microbatches=8)
    if is_first_rank():
        assert [indices for indices, _ in noted()[-2:]] == [list(range(8, 16)), [16, 17, 18, 19]]


@scenario("2x1")
@pytest.mark.parametrize(("collate", "is_split"), [(mixup, True), (mixup_with_total, False)])
def test_a_random_collators_batch_stays_whole_if_a_number_depends_on_all_samples(collate, is_split):
    result, output = fit(ROWS, collate)
    assert (result.settings.microbatches > 1) == is_split
    if is_first_rank():
        assert is_split or "1 micro-batch per batch, since the collator needs a whole batch" in output
        assert_close(dict(result.weights), plain_loop(map(mixed, in_batches(ROWS), last_weights())))


@scenario("2x1")
@pytest.mark.parametrize("front_end", ["fit", "Pipeline", "Trainer"])
def test_a_collator_that_needs_an_even_batch_equals_a_plain_loop(front_end):
    if front_end == "fit":
        result, _ = fit(ROWS, pairs, val=ROWS[:12], microbatches=8)
        weights = result.weights
    else:
        weights = train(front_end, ROWS, pairs)
    if is_first_rank():
        assert_close(dict(weights), plain_loop(map(pairs, in_batches(ROWS))))


def train(front_end, rows, collate, size=BATCH, **arguments):
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    if front_end == "Pipeline":
        with heturun.Pipeline(model, optimizer, batch_size=size, microbatches=4) as pipe:
            for batch in pipe.batches(DataLoader(rows, size, collate_fn=collate)):
                pipe.step(batch)
            pipe.export("weights.safetensors")
        return load_file("weights.safetensors") if is_first_rank() else None
    values = {"lr_scheduler_type": "constant", "max_grad_norm": 0, "per_device_train_batch_size": size}
    values |= {"num_train_epochs": 1, "save_strategy": "no", "use_cpu": True, "disable_tqdm": True}
    values |= {"remove_unused_columns": False, "train_sampling_strategy": "sequential", **arguments}
    with mock.patch.dict(os.environ, HETURUN_ARGS="--placement 2x1 --microbatches 4"):
        args = transformers.TrainingArguments("out", **values)
        trainer = heturun.Trainer(model, args, collate, rows, optimizers=(optimizer, None))
        trainer.train()
        trainer.end()
    return model.state_dict()


def with_images(rows):
    batch = default_collate([{"x": row["x"], "labels": row["labels"]} for row in rows])
    counts = torch.tensor([row["images"] for row in rows])
    return batch | {"images": batch["x"].repeat_interleave(counts, 0).cos(), "owners": counts}


@scenario("2x1")
@pytest.mark.parametrize(
    ("front_end", "images"),
    [
        ("Pipeline", [1, 1, 1, 1, 2, 0, 1, 1]),
        ("Trainer", [2, 0, 1, 1, 1, 1, 0, 2]),
        ("Trainer", [1, 1, 1, 1, 2, 1, 1, 1, 2, 0, 1, 1]),
    ],
    ids=["Pipeline", "first batch", "after another batch"],
)
def test_as_many_images_as_samples_are_not_taken_for_one_each(front_end, images):
    rows = [row | {"images": count} for row, count in zip(ROWS, images, strict=False)]
    weights = train(front_end, rows, with_images, size=4)
    if is_first_rank():
        assert_close(dict(weights), plain_loop(map(with_images, in_batches(rows, 4))))


@scenario("2x1")
@thorough
@pytest.mark.parametrize("is_older", [False, True])
def test_a_resumed_run_collates_as_it_did_before(is_older):
    options = {"microbatches": 4, "checkpoint": "saved", "resume": True}
    fit(ROWS, mixup, **options)
    read_manifest = dcp._read_manifest

    def without_the_key(checkpoint):
        manifest = read_manifest(checkpoint)
        del manifest.values["collates_parts"]
        return manifest

    with mock.patch.object(dcp, "_read_manifest", without_the_key if is_older else read_manifest):
        fit(ROWS, mixup, epochs=2, **options)
    fit(ROWS, mixup, epochs=3, **options)
    if is_first_rank():
        assert noted()[-1][0] == ([19] if is_older else [16, 17, 18, 19])


@scenario("2x2")
@thorough
def test_replicas_that_take_batches_on_demand_collate_whole_batches():
    rows = [row | {"index": index} for index, row in enumerate(ROWS * 4)]
    fit(rows, mixup, microbatches=4, local_sgd=True, workers=2)
    if is_first_rank():
        late = [indices for indices, _ in noted()][-2:]
        assert all(indices == list(range(indices[0], indices[0] + BATCH)) for indices in late)
