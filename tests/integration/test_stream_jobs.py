"""Streams in real jobs: those that divide themselves by rank, and the two ways to decode them fast."""

import contextlib
import os
import re
import sys
from itertools import islice
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import cross_entropy
from torch.testing import assert_close
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

import heturun
from tests.conftest import thorough
from tests.helpers import heturun_jobs
from tests.helpers.plugins.scenarios import is_first_rank, scenario

X = torch.randn(128, 6, generator=torch.Generator().manual_seed(0))
Y = torch.arange(128) % 3
BATCH = 16
GLOBAL_BATCH = 2 * BATCH
RATE = 0.1
SGD = {"optimizer": "sgd", "learning_rate": RATE, "momentum": 0, "weight_decay": 0, "no_plots": True}


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(1)
        self.layers = nn.ModuleList([nn.Linear(6, 6), nn.Linear(6, 3)])

    def forward(self, x, labels):
        for layer in self.layers:
            x = layer(x).tanh()
        return {"loss": cross_entropy(x, labels)}


def plain_training(batches):
    """Return the model after SGD in one process on these lists of indices."""
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), RATE)
    for indices in batches:
        optimizer.zero_grad()
        model(X[indices], Y[indices])["loss"].backward()
        optimizer.step()
    return model


def in_order(passes):
    return passes * torch.arange(len(X)).split(GLOBAL_BATCH)


def rank_and_size(source):
    if source == "variables":
        return int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
    return (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)


class WrittenForDDP(IterableDataset):
    def __init__(self, source):
        self.source = source

    def __iter__(self):
        rank, size = rank_and_size(self.source)
        for index in range(rank, len(X), size):
            yield {"x": X[index], "labels": Y[index]}


@scenario("2x2")
@thorough(except_cases=["group"])
@pytest.mark.parametrize("source", ["group", "variables"])
def test_fit_trains_all_samples_of_a_stream_that_divides_itself_by_rank(source):
    result = heturun.fit(Net(), WrittenForDDP(source), val=WrittenForDDP(source), batch_size=BATCH, max_steps=12, **SGD)
    result.export("weights.safetensors")
    if is_first_rank():
        assert_close(load_file("weights.safetensors"), plain_training(in_order(3)).state_dict())


@scenario("2x2")
@thorough
@pytest.mark.parametrize("source", ["group", "variables"])
def test_a_pipeline_trains_and_evaluates_all_samples_of_such_a_stream(source):
    model = Net()
    with heturun.Pipeline(model, torch.optim.SGD(model.parameters(), RATE), batch_size=BATCH, max_steps=12) as pipe:
        for batch in pipe.batches(WrittenForDDP(source)):
            pipe.step(batch)
        loss = pipe.evaluate(WrittenForDDP(source))
    assert loss == pytest.approx(plain_training(in_order(3))(X, Y)["loss"].item(), abs=1e-6)


@scenario("2x2")
@thorough
@pytest.mark.parametrize(("source", "workers"), [("group", 0), ("variables", 0), ("variables", 1)])
def test_a_trainer_trains_and_evaluates_all_samples_of_such_a_stream(source, workers):
    from transformers import TrainingArguments

    arguments = TrainingArguments(
        "out",
        per_device_train_batch_size=BATCH,
        max_steps=12,
        optim="sgd",
        learning_rate=RATE,
        lr_scheduler_type="constant",
        max_grad_norm=0,
        dataloader_num_workers=workers,
        save_strategy="no",
        report_to=[],
        use_cpu=True,
    )
    trainer = heturun.Trainer(Net(), arguments, train_dataset=WrittenForDDP(source))
    trainer.train()
    loss = trainer.evaluate(WrittenForDDP(source))["eval_loss"]
    trainer.end()
    assert loss == pytest.approx(plain_training(in_order(3))(X, Y)["loss"].item(), abs=1e-6)


def hugging_face_stream():
    from datasets import Dataset

    stream = Dataset.from_dict({"index": range(len(X))}).to_iterable_dataset(num_shards=4)
    return stream.map(lambda row: {"x": X[row["index"]], "labels": Y[row["index"]]}, remove_columns="index")


DIVIDED_BEFORE = """
import os, torch, heturun
from datasets import Dataset
from datasets.distributed import split_dataset_by_node

stream = Dataset.from_dict({"x": torch.arange(64.0).view(32, 2)}).with_format("torch").to_iterable_dataset(2)
share = split_dataset_by_node(stream, int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]))
heturun.fit(torch.nn.Linear(2, 1), share, loss=lambda model, batch: model(batch["x"]).mean(), max_steps=2)
"""


@thorough
@pytest.mark.forkable
def test_a_stream_that_was_divided_before_is_refused(tmp_path):
    (tmp_path / "my.py").write_text(DIVIDED_BEFORE)
    done = heturun_jobs.heturun("-w", "2", sys.executable, "my.py", "--placement", "1x2", cwd=tmp_path)
    assert done.returncode == 2, done.stdout + done.stderr
    assert re.search(r"the data differ: .* do not divide it by rank.* Pipeline\.step", done.stderr)


@scenario("2x2")
@thorough
def test_shares_with_the_same_labels_get_a_warning():
    class Images(IterableDataset):
        rank, size = rank_and_size("variables")

        def __iter__(self):
            for index in range(self.rank, 1000, self.size):
                yield torch.full((5000,), index / 10), index // 500

    model = nn.Sequential(nn.Linear(5000, 4), nn.Linear(4, 2))
    with Path(f"log-{os.environ['RANK']}").open("w") as log, contextlib.redirect_stderr(log):
        heturun.fit(model, Images(), batch_size=BATCH, max_steps=1, **SGD)
    if is_first_rank():
        assert "the training stream begins with different inputs on rank 1" in Path("log-0").read_text()


SORTED_BY_CLASS = """
import os, torch, heturun

class Images(torch.utils.data.IterableDataset):
    def __init__(self):
        self.rows = range(int(os.environ["RANK"]), 1000, int(os.environ["WORLD_SIZE"]))

    def __iter__(self):
        return ((torch.full((5000,), index / 10), index // 500) for index in self.rows)

heturun.fit(torch.nn.Linear(5000, 2), Images(), max_steps=1)
"""


@thorough
@pytest.mark.forkable
def test_such_shares_are_refused_if_the_stream_itself_has_read_the_size(tmp_path):
    (tmp_path / "my.py").write_text(SORTED_BY_CLASS)
    done = heturun_jobs.heturun("-w", "2", sys.executable, "my.py", "--placement", "1x2", cwd=tmp_path)
    assert done.returncode == 2, done.stdout + done.stderr
    assert "different inputs on rank 1, and has read WORLD_SIZE" in done.stderr


@scenario("2x2")
@thorough
def test_a_pipeline_takes_a_loader_that_is_split_by_pipeline():
    from datasets.distributed import split_dataset_by_node

    model = Net()
    with heturun.Pipeline(model, torch.optim.SGD(model.parameters(), RATE)) as pipe:
        share = split_dataset_by_node(hugging_face_stream(), rank=pipe.pipeline, world_size=pipe.num_pipelines)
        for batch in islice(DataLoader(share, batch_size=BATCH, num_workers=2, multiprocessing_context="fork"), 4):
            pipe.step(batch)
        pipe.export("weights.safetensors")
    if is_first_rank():
        # Each pipeline has two of the four shards, and its loader processes take turns.
        shards = torch.arange(len(X)).view(2, 2, 2, BATCH)  # loader process, pipeline, batch, sample
        batches = [shards[process, :, batch].flatten() for batch in range(2) for process in range(2)]
        assert_close(load_file("weights.safetensors"), plain_training(batches).state_dict())


def decode(indices):
    process = get_worker_info()
    if process is not None and process.id == 1:  # every rank has a process 0 for its start-up
        Path(f"decoded-by-a-loader-of-{os.environ['RANK']}").touch()
    return {"x": X[indices], "labels": Y[indices]}


class Indices(IterableDataset):
    def __iter__(self):
        return iter(range(len(X)))


@scenario("2x2")
@thorough
def test_the_first_stages_loader_processes_collate_a_stream_through_a_resume():
    loader = DataLoader(Indices(), BATCH, num_workers=2, collate_fn=decode)
    options = {"checkpoint": "saved", "resume": "", **SGD}
    heturun.fit(Net(), loader, max_steps=5, **options)
    heturun.fit(Net(), loader, max_steps=12, **options).export("weights.safetensors")
    if is_first_rank():
        assert_close(load_file("weights.safetensors"), plain_training(in_order(3)).state_dict())
        assert len(list(Path().glob("decoded-by-a-loader-*"))) == 2


@scenario("2x2")
@thorough
def test_loader_processes_do_not_change_the_weights_where_batches_are_dispatched():
    for workers in (0, 2):
        loader = DataLoader(Indices(), BATCH, num_workers=workers, collate_fn=decode)
        heturun.fit(Net(), loader, sync="local_sgd", max_steps=12, **SGD).export(f"{workers}.safetensors")
    if is_first_rank():
        assert_close(load_file("2.safetensors"), load_file("0.safetensors"), rtol=0, atol=0)
        assert len(list(Path().glob("decoded-by-a-loader-*"))) == 2
