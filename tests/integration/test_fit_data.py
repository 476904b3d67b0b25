"""`fit` on several ranks: how often samples are read, and a stream with a batch size per pipeline."""

import logging
import os
import random
import re
import runpy
from collections import Counter
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from heturun import Pipeline, fit, recipes
from pipeline.datasets import Split
from pipeline.models import Block, LayeredModel
from tests.conftest import thorough
from tests.helpers.heturun_jobs import heturun
from tests.helpers.plugins.scenarios import is_first_rank, scenario

pytestmark = pytest.mark.forkable

SCRIPT = """
import torch, heturun
from torch import nn

class Tagger(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Embedding(20, 8), nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 20))
    def forward(self, input_ids, labels):
        return {"loss": nn.functional.cross_entropy(self.layers(input_ids).flatten(0, 1), labels.flatten())}

class Rows(torch.utils.data.IterableDataset):
    def __iter__(self):
        for number in range(20):
            yield [(number * place) % 20 for place in range(1 + number % 7)]

def collate(rows):
    ids = nn.utils.rnn.pad_sequence([torch.tensor(row) for row in rows], batch_first=True)
    return {"input_ids": ids, "labels": ids.masked_fill(ids == 0, -100)}

if __name__ == "__main__":
    options = dict(optimizer="sgd", learning_rate=0.1, momentum=0, weight_decay=0, max_steps=4, microbatches=2)
    heturun.fit(Tagger(), Rows(), val=Rows(), collate=collate, **options).export("weights.safetensors")
"""


def run(folder, *flags):
    (folder / "my.py").write_text(SCRIPT)
    done = heturun("-w", "4", "--launcher", "local", "python3", "my.py", "--placement", "2x2", *flags, cwd=folder)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@thorough
def test_updates_equal_those_of_the_joint_batch(tmp_path):
    assert "global batch 8 " in run(tmp_path, "--batch-size", "6,2")
    names = runpy.run_path(str(tmp_path / "my.py"))
    model = names["Tagger"]()
    rows = [*names["Rows"]()] * 2
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for first in range(0, 32, 8):
        optimizer.zero_grad()
        model(**names["collate"](rows[first : first + 8]))["loss"].backward()
        optimizer.step()
    torch.testing.assert_close(load_file(tmp_path / "weights.safetensors"), dict(model.state_dict()), atol=1e-6, rtol=0)


@thorough
def test_partial_reduce_takes_a_stream_without_a_length(tmp_path):
    output = run(tmp_path, "--batch-size", "4", "--preduce")
    assert "eval_loss" in output and "nan" not in output


class Noted:
    """Samples, some with an ignored label, whose reads are noted in a file once training has begun."""

    is_noting = False

    def __init__(self, name, size):
        self.name = name
        self.size = size

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        if Noted.is_noting:
            with open(f"{self.name} {'here' if get_worker_info() is None else 'loader'}", "a") as file:
                file.write(f"{index}\n")
        features = torch.randn(6, generator=torch.Generator().manual_seed(index))
        return features, -100 if index % 5 == 4 else index % 3


class NotedStream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __len__(self):
        return len(self.rows)

    def __iter__(self):
        return map(self.rows.__getitem__, range(len(self.rows)))


class BeginNoting:
    def on_train_begin(self, *arguments, **keywords):
        Noted.is_noting = True


def reads_in(name):
    return Counter(map(int, Path(name).read_text().split())) if Path(name).exists() else Counter()


def classifier():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 3))


def fit_noted(model, data, **options):
    Noted.is_noting = False
    sgd = {"optimizer": "sgd", "learning_rate": 0.1, "momentum": 0, "weight_decay": 0, "lr_schedule": "constant"}
    result = fit(model, data, callbacks=[BeginNoting()], epochs=2, batch_size=4, **sgd | options)
    result.export("weights.safetensors")


@thorough(except_cases=["1f1b-2"])
@scenario("2x2")
@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize("schedule", ["1f1b", "gpipe", "zb-h1", "1f1b-v"])
def test_each_sample_is_read_once_and_the_update_is_that_of_a_plain_loop(schedule, workers):
    rows = Noted("train", 92)  # the last update of an epoch is short
    loader = DataLoader(rows, 4, num_workers=workers)
    fit_noted(classifier(), loader, val=Noted("val", 30), pipeline=schedule, microbatches=2, accumulate=3)
    if not is_first_rank():
        return
    where = "loader" if workers else "here"
    assert reads_in(f"train {where}") == Counter(2 * [*range(92)])
    assert reads_in(f"val {where}") == Counter(2 * [*range(30)])
    if workers:
        assert not reads_in("train here") + reads_in("val here")

    model = classifier()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for features, labels in 2 * [*DataLoader(rows, 24)]:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(features), labels).backward()
        optimizer.step()
    torch.testing.assert_close(load_file("weights.safetensors"), dict(model.state_dict()), atol=1e-6, rtol=0)


@thorough
@scenario("2x2")
def test_a_stream_is_read_by_the_first_stages_only():
    fit_noted(classifier(), NotedStream(Noted("train", 400)), pipeline="1f1b", microbatches=2, accumulate=2)
    if is_first_rank():
        reads = reads_in("train here")
        assert {reads[index] for index in range(200, 390)} == {4}, "by two pipelines in two epochs"


@thorough
@scenario("2x2")
def test_pipeline_evaluates_each_sample_from_one_read():
    Noted.is_noting = False
    model = classifier()
    rows = Noted("val", 30)
    features, labels = next(iter(DataLoader(rows, 30)))
    expected = nn.functional.cross_entropy(model(features), labels).item()
    with Pipeline(model, torch.optim.SGD(model.parameters(), 0.1), batch_size=4, workers=2) as pipe:
        pipe.evaluate(rows)
        Noted.is_noting = True
        assert pipe.evaluate(rows) == pytest.approx(expected, abs=1e-6)
    assert reads_in("val loader") == Counter(range(30))
    assert not reads_in("val here")


class OwnForward(nn.Module):
    """It is cut, and so gets its labels joined to its inputs."""

    def __init__(self):
        super().__init__()
        self.layers = classifier()

    def forward(self, x):
        return self.layers(x) + x[:, :3]


class OwnColumn:
    """The inputs or the labels of a script's own `Split`."""

    divisor = 1  # until the script sets it

    def __init__(self, column):
        self.column = column

    def __len__(self):
        return 8

    def __getitem__(self, key):
        if get_worker_info() is None:
            Path("read here").touch()
        index = key[1] if isinstance(key, tuple) else key
        return ((torch.full((6,), index / self.divisor), torch.tensor(index % 3))[self.column],)


@thorough(except_cases=["make_task-*"])
@scenario("2x2")
@pytest.mark.parametrize(
    ("made_in", "model"), [("load_data", "classifier"), ("make_task", "classifier"), ("load_data", "OwnForward")]
)
def test_only_loader_processes_read_a_scripts_own_split(made_in, model):
    own = Split(inputs=OwnColumn(0), targets=OwnColumn(1), size=8, num_classes=3)

    def make_task(settings, splits):
        assert splits.train is own
        assert recipes.readable_samples(splits.train.inputs, 2)[1][0].tolist() == [1.0] * 6
        task = recipes.recipe_task(settings, splits, recipes.Classification())
        splits.train.inputs.divisor = 8
        return task if made_in == "load_data" else replace(task, train=own, val=own)

    flags = (
        f"--model {__file__}:{model} --workers 2 --batch-size 4 --epochs 3 --pipeline 1f1b --learning-rate 0.1 "
        "--momentum 0 --weight-decay 0 --lr-schedule constant --export weights.safetensors --no-plots"
    )
    settings = recipes.parse_resnet(flags.split())
    recipes.run_recipe(settings, lambda *_: recipes.Splits(own, own), make_task, directory=Path())
    if not is_first_rank():
        return
    assert not Path("read here").exists()

    model = globals()[model]()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(3):
        optimizer.zero_grad()
        features = torch.arange(8.0)[:, None].expand(8, 6) / 8
        nn.functional.cross_entropy(model(features), torch.arange(8) % 3).backward()
        optimizer.step()
    torch.testing.assert_close(load_file("weights.safetensors"), dict(model.state_dict()), atol=1e-6, rtol=0)


@scenario("2x2")
def test_only_loader_processes_read_own_splits_that_are_named_or_tested():
    train, first, second, test = (Split(inputs=OwnColumn(0), targets=OwnColumn(1), size=8) for _ in range(4))
    blocks = Block("first", "first.", lambda: nn.Linear(6, 8)), Block("last", "last.", lambda: nn.Linear(8, 3))
    model = LayeredModel("two layers", blocks, 0, 0, lambda size: (torch.zeros(size, 6),))
    fit(model, train, val={"a": first, "b": second}, test=test, batch_size=4, epochs=1, workers=1)
    assert not Path("read here").exists()


class Windows:
    """Draws from a generator of its own, whatever the index."""

    def __init__(self):
        self.generator = torch.Generator().manual_seed(0)

    def __len__(self):
        return 16

    def __getitem__(self, index):
        return torch.randn(6, generator=self.generator), 0


class Repeating(Windows):
    def __getitem__(self, index):
        return torch.ones(6), 0


def seed_by_worker(number):
    get_worker_info().dataset.generator.manual_seed(get_worker_info().seed)


@contextmanager
def warnings_about_data(pattern):
    lines = []
    handler = logging.Handler()
    handler.emit = lambda record: lines.extend(re.findall(pattern, record.getMessage()))
    logger = logging.getLogger("pipeline.train.checks.data")
    logger.addHandler(handler)
    try:
        yield lines
    finally:
        logger.removeHandler(handler)


@thorough(except_cases=["fit-own"])
@scenario("2x2")
@pytest.mark.parametrize("case", ["own", "own in loaders", "reseeded", "repeated rows"])
@pytest.mark.parametrize("entry", ["fit", "loop"])
def test_pipelines_that_would_train_copies_are_warned(entry, case):
    loader = DataLoader(
        Repeating() if case == "repeated rows" else Windows(),
        4,
        num_workers=0 if case == "own" else 1,
        worker_init_fn=seed_by_worker if case == "reseeded" else None,
    )
    model = classifier()
    with warnings_about_data("pipelines .* read the same samples") as lines:
        if entry == "fit":
            steps = fit(model, loader, epochs=1, no_plots=True).steps
        else:
            with Pipeline(model, torch.optim.SGD(model.parameters(), 0.1)) as pipe:
                steps = len([pipe.step(batch) for batch in pipe.batches(loader)])
    assert steps == 2
    if is_first_rank():
        assert lines == (["pipelines 0 and 1 read the same samples"] if case.startswith("own") else [])


class NotedWindows(Windows):
    def __getitem__(self, index):
        if get_worker_info() is None:
            os._exit(9)
        features, label = super().__getitem__(index)
        if Noted.is_noting:
            with open("drawn", "a") as file:
                file.write(f"{features.tolist()}\n")
        return features, label


@scenario("2x2")
def test_a_reseeded_generator_draws_other_samples_in_each_pipeline_epoch_and_worker():
    loader = DataLoader(NotedWindows(), 4, num_workers=2, worker_init_fn=seed_by_worker)
    fit_noted(classifier(), loader, microbatches=2, checkpoint="saved")
    if is_first_rank():
        drawn = Path("drawn").read_text().splitlines()
        assert len(set(drawn)) == len(drawn) == 2 * 16


class Unseeded(NotedStream):
    def __iter__(self):
        order = list(range(len(self.rows)))
        random.Random().shuffle(order)
        return map(self.rows.__getitem__, order)


@thorough
@scenario("2x1")
def test_a_single_pipeline_trains_its_first_stages_stream_although_it_is_unseeded():
    rows = Noted("train", 40)
    with warnings_about_data("different samples on rank 1, .* detshuffle") as lines:
        fit_noted(classifier(), Unseeded(rows), accumulate=10)  # an update is an epoch, whatever its order
    if not is_first_rank():
        return
    assert len(lines) == 1
    model = classifier()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for features, labels in 2 * [*DataLoader(rows, 40)]:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(features), labels).backward()
        optimizer.step()
    torch.testing.assert_close(load_file("weights.safetensors"), dict(model.state_dict()), atol=1e-6, rtol=0)
