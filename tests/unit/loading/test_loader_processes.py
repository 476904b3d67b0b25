"""A user's data code runs where torch's DataLoader would run it, and with that DataLoader's options."""

import json
import multiprocessing
import os
import threading
import zipfile
from collections import namedtuple
from functools import partial
from pathlib import Path

import lmdb
import numpy as np
import pytest
import torch
from torch import nn
from torch.testing import assert_close
from torch.utils.data import DataLoader, Dataset, IterableDataset, default_collate, get_worker_info

import heturun
from pipeline import datasets
from pipeline.errors import SampleReadError, UserError
from pipeline.loading.batch_source import BatchSource
from pipeline.loading.collate import Collator
from pipeline.loading.loader import MicrobatchFeed
from pipeline.loading.loader_options import IN_PROCESS, LoaderOptions
from pipeline.loading.sampler import TrainSampler
from pipeline.loading.startup_process import end_startup_processes
from pipeline.loading.user_batches import prepare_data
from pipeline.models.layered import Block, LayeredModel
from pipeline.replan.whole_data import whole_fingerprints
from pipeline.train.checks.data import fingerprint, stored_fingerprint
from tests.conftest import thorough

pytestmark = pytest.mark.integration
SIZE = 24
BATCH = 8
SGD = {"optimizer": "sgd", "learning_rate": 0.1, "momentum": 0, "weight_decay": 0, "lr_schedule": "constant"}
QUIET = {"no_plots": True, "argv": []}


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield
    end_startup_processes()


def sample_of(number):
    return torch.tensor([np.sin(number), np.cos(3 * number)], dtype=torch.float32), number % 3


def make_model():
    torch.manual_seed(0)
    return nn.Linear(2, 3)


def plain_loop(batches, epochs):
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(epochs):
        for inputs, labels in batches:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs), labels).backward()
            optimizer.step()
    return model.state_dict()


def expected_weights(epochs):
    return plain_loop(DataLoader([sample_of(number) for number in range(SIZE)], BATCH), epochs)


def fitted(data, epochs=2, **options):
    model = make_model()
    heturun.fit(model, data, epochs=epochs, **SGD, **QUIET, **options)
    return model.state_dict()


def looped(data, epochs=2, val=None):
    model = make_model()
    with heturun.Pipeline(model, torch.optim.SGD(model.parameters(), lr=0.1), argv=[]) as pipe:
        for _ in range(epochs):
            for batch in pipe.batches(data):
                pipe.step(batch)
            if val is not None:
                pipe.evaluate(val)
    return model.state_dict()


def note(name, *values):
    with open(name, "a") as file:
        file.write(json.dumps(values) + "\n")


def notes(name):
    return [tuple(json.loads(line)) for line in Path(name).read_text().splitlines()]


class Numbers(Dataset):
    def __len__(self):
        return SIZE

    def __getitem__(self, index):
        return sample_of(index)


class OnlyInLoaders(Numbers):
    """Also leaves a file behind, since heturun may pass over an exception."""

    def __getitem__(self, index):
        if get_worker_info() is None:
            note("in the training process", index)
            raise AssertionError("read in the training process")
        return sample_of(index)


def collate_in_loaders(samples):
    assert get_worker_info() is not None
    return default_collate(samples)


class LazyFile(Numbers):
    handle = None

    def write(self):
        Path("numbers").write_bytes(b"".join(bytes([number]) * 3000 for number in range(SIZE)))

    def open(self):
        return open("numbers", "rb", buffering=0)

    def read(self, index):
        self.handle.seek(3000 * index)
        (number,) = {self.handle.read(1)[0] for _ in range(3000)}
        return number

    def __getitem__(self, index):
        if self.handle is None:
            self.handle = self.open()
        return sample_of(self.read(index))


class LazyZip(LazyFile):
    def write(self):
        with zipfile.ZipFile("numbers", "w") as archive:
            for number in range(SIZE):
                archive.writestr(str(number), bytes([number]) * 100_000)

    def open(self):
        return zipfile.ZipFile("numbers")

    def read(self, index):
        return self.handle.read(str(index))[-1]


class LazyLmdb(LazyFile):
    def write(self):
        with lmdb.open("numbers") as environment, environment.begin(write=True) as transaction:
            for number in range(SIZE):
                transaction.put(bytes([number]), bytes([number]))

    def open(self):
        return lmdb.open("numbers", readonly=True)

    def read(self, index):
        with self.handle.begin() as transaction:
            return transaction.get(bytes([index]))[0]


# --- the training process reads nothing


def test_fit_reads_and_collates_only_in_loader_processes():
    loader = DataLoader(OnlyInLoaders(), BATCH, num_workers=2, collate_fn=collate_in_loaders)
    held_out = {"val": {"a": OnlyInLoaders(), "b": [sample_of(0)]}, "test": OnlyInLoaders()}
    options = {"checkpoint": "saved", "compute_metrics": lambda outputs: {"rows": len(outputs.predictions)}}
    assert_close(fitted(loader, **held_out, **options), expected_weights(2))
    assert_close(fitted(loader, 3, resume=True, **held_out, **options), expected_weights(3))
    assert not Path("in the training process").exists()
    assert not multiprocessing.active_children()


def test_a_loop_reads_only_in_loader_processes():
    loader = DataLoader(OnlyInLoaders(), BATCH, num_workers=2)
    assert_close(looped(loader, val=OnlyInLoaders()), expected_weights(2))
    assert not Path("in the training process").exists()


@pytest.mark.parametrize("train", [fitted, looped])
def test_a_validation_loader_gets_its_own_processes(train):
    val = DataLoader(OnlyInLoaders(), BATCH, num_workers=1)
    assert_close(train(DataLoader(Numbers(), BATCH), val=val), expected_weights(2))
    assert not Path("in the training process").exists()


def test_hand_written_blocks_read_only_in_loader_processes():
    blocks = LayeredModel("linear", (Block("only", "", make_model),), 0, 0, lambda size: (torch.zeros(size, 2),))
    result = heturun.fit(blocks, OnlyInLoaders(), val=OnlyInLoaders(), workers=1, batch_size=BATCH, epochs=1, **QUIET)
    assert result.steps == 3
    assert not Path("in the training process").exists()


PLUGIN = """
import torch
from torch.utils.data import get_worker_info
from pipeline.datasets import Split, Splits

class Half:
    def __init__(self, make):
        self.make = make
    def __len__(self):
        return 12
    def __getitem__(self, key):
        assert get_worker_info() is not None
        return self.make(key if isinstance(key, int) else key[1])

def pairs():
    return Half(lambda index: (torch.full((2,), float(index)), index % 5))

def splits():
    inputs = Half(lambda index: (torch.full((2,), float(index)),))
    labels = Half(lambda index: (torch.tensor(index % 5),))
    return Splits(Split(inputs=inputs, targets=labels, size=12, num_classes=5), None)
"""


@pytest.mark.parametrize("name", ["pairs", "splits"])
def test_a_data_set_from_a_file_is_read_only_in_loader_processes(name):
    Path("mine.py").write_text(PLUGIN)
    train = datasets.load(f"mine.py:{name}", loaders=LoaderOptions(workers=2)).train
    assert train.num_classes == 5
    assert (train.inputs[7][0].tolist(), int(train.targets[7][0])) == ([7.0, 7.0], 2)
    assert stored_fingerprint(train)


WINDOWS = """
import torch

class Windows:
    generator = torch.Generator().manual_seed(0)
    def __len__(self):
        return 12
    def __getitem__(self, index):
        return torch.rand(2, generator=self.generator), 0

def data():
    Windows.generator.manual_seed(0)
    return Windows()
"""


def test_pipelines_can_tell_that_a_data_set_from_a_file_gives_them_copies():
    Path("mine.py").write_text(WINDOWS)
    first, second = (
        datasets.load("mine.py:data", loaders=LoaderOptions(pipeline=pipeline, pipelines=2)).train.draws
        for pipeline in range(2)
    )
    assert first == second is not None


@thorough(except_cases=["LazyFile"])
@pytest.mark.parametrize("kind", [LazyFile, LazyZip, LazyLmdb])
def test_each_loader_process_opens_a_file_for_itself(kind):
    data = kind()
    data.write()
    assert_close(fitted(DataLoader(data, BATCH, num_workers=2), microbatches=4), expected_weights(2))
    assert data.handle is None


class LoadsAtFirstRead(Numbers):
    def __init__(self):
        self.labels = [number % 3 for number in range(SIZE)]
        self.inputs = None

    def __getitem__(self, index):
        if self.inputs is None:
            self.inputs = torch.arange(2.0 * SIZE).view(SIZE, 2)
        return self.inputs[index] + torch.rand(2), self.labels[index]


def test_fingerprints_are_those_that_the_training_process_would_take():
    def fingerprints(options):
        prepared = prepare_data(make_model(), LoadsAtFirstRead(), options=options)
        split = prepared.split(prepared.train)
        with whole_fingerprints({"data": (split.inputs, split.targets)}, {"data": split.startup}) as whole:
            sampled = fingerprint(split), stored_fingerprint(split)
        return sampled, whole["data"]

    sampled, whole = fingerprints(LoaderOptions(workers=2))
    assert "inputs" in whole["columns"]
    assert (sampled, whole) == fingerprints(IN_PROCESS)


def test_the_start_up_gets_batches_of_local_classes_and_errors_of_their_own_type():
    pair = namedtuple("pair", "inputs labels")

    class Missing(Numbers):
        def __getitem__(self, index):
            return sample_of(index) if index else Path("missing").read_text()

    source = BatchSource(
        Missing(), Collator(lambda rows: pair(*default_collate(rows))), options=LoaderOptions(workers=1)
    )
    batch = source.batch([(0, 1), (0, 2)])
    assert (type(batch), batch.labels.tolist()) == (pair, [1, 2])
    with pytest.raises(FileNotFoundError, match="missing"):
        source.batch([(0, 0)])


# --- a DataLoader's options


class Noting(Numbers):
    """Notes the worker of each read."""

    opened_by = None
    phase = 0

    def __getitem__(self, index):
        info = get_worker_info()
        assert info.dataset is self
        assert self.opened_by == info.id
        note("reads", index, self.phase, info.id, info.num_workers, info.seed, os.getpid())
        return sample_of(index)


def open_in_worker(number):
    get_worker_info().dataset.opened_by = number
    note("inits", number, torch.initial_seed())


class NextPhase:
    def __init__(self, data):
        self.data = data

    def on_evaluate(self, args, state, control, **_):
        self.data.phase += 1


def trained_reads(epochs):
    """Return the reads that follow those of the start-up."""
    reads = notes("reads")[-epochs * SIZE :]
    Path("reads").unlink()
    return reads


@pytest.mark.parametrize("train", [fitted, looped])
def test_each_worker_of_each_epoch_is_initialised_with_a_seed_of_its_own(train):
    loader = DataLoader(Noting(), BATCH, num_workers=2, worker_init_fn=open_in_worker)
    assert_close(train(loader), expected_weights(2))
    startup_seed = notes("reads")[0][4]
    workers = {read[2:5] for read in trained_reads(2)}
    assert sorted((number, count) for number, count, _ in workers) == [(0, 2), (0, 2), (1, 2), (1, 2)]
    assert len({seed for *_, seed in workers} | {startup_seed}) == 5
    assert {(number, seed) for number, _, seed in workers} <= set(notes("inits"))


def test_the_seeds_of_workers_follow_from_the_seed_of_the_run():
    def seeds(seed):
        fitted(DataLoader(Noting(), BATCH, num_workers=1, worker_init_fn=open_in_worker), 1, seed=seed)
        return {read[4] for read in trained_reads(1)}

    assert seeds(1) == seeds(1) != seeds(2)


@pytest.mark.parametrize(("persistent", "phases"), [(False, [0, 1, 2]), (True, [0, 0, 0])])
def test_an_epoch_sees_changes_of_the_data_set_unless_workers_are_persistent(persistent, phases):
    data = Noting()
    loader = DataLoader(data, BATCH, num_workers=2, worker_init_fn=open_in_worker, persistent_workers=persistent)
    fitted(loader, 3, val=[sample_of(0)], callbacks=[NextPhase(data)], accumulate=2)
    reads = notes("reads")
    startup = reads[0][-1]
    trained = [read for read in reads if read[-1] != startup]
    for index in range(SIZE):
        assert [phase for number, phase, *_ in trained if number == index] == phases
    assert len({read[-1] for read in trained}) == (2 if persistent else 6)


def test_a_plain_data_set_shows_what_a_callback_has_changed():
    class Phased(Numbers):
        phase = 0

        def __getitem__(self, index):
            inputs, label = sample_of(index)
            return inputs * (1 + self.phase), label

    def weights(workers):
        data = Phased()
        return fitted(data, 3, val=[sample_of(0)], callbacks=[NextPhase(data)], batch_size=BATCH, workers=workers)

    assert_close(weights(2), weights(0))


def fail_in_worker(number):
    raise KeyError("no such shard")


def test_an_error_of_worker_init_fn_is_raised():
    with pytest.raises(KeyError, match="no such shard"):
        fitted(DataLoader(Numbers(), BATCH, num_workers=1, worker_init_fn=fail_in_worker))


class NeverForked(Numbers):
    is_inherited = False  # a fork sees what the test sets here

    def __getitem__(self, index):
        assert not NeverForked.is_inherited
        assert get_worker_info().dataset is self
        return sample_of(index)


@thorough
@pytest.mark.parametrize(("train", "context"), [(fitted, "spawn"), (looped, "forkserver")])
def test_a_multiprocessing_context_starts_the_processes(train, context, monkeypatch):
    monkeypatch.setattr(NeverForked, "is_inherited", True)
    loader = DataLoader(NeverForked(), BATCH, num_workers=1, multiprocessing_context=context)
    options = {"count": lambda batch: len(batch[1])} if train is fitted else {}
    assert_close(train(loader, 1, **options), expected_weights(1))


def test_data_that_a_context_cannot_pickle_are_refused():
    loader = DataLoader(Numbers(), BATCH, num_workers=1, multiprocessing_context="spawn", collate_fn=lambda rows: rows)
    with pytest.raises(UserError, match=r"the start method 'spawn' has to pickle .* top level"):
        fitted(loader)


class Stream(IterableDataset):
    def __len__(self):
        return SIZE

    def __iter__(self):
        return map(sample_of, range(SIZE))


class StreamOfLocks(Stream):
    def __iter__(self):
        return ((*sample, threading.Lock()) for sample in super().__iter__())


def test_the_start_up_collates_a_stream_in_a_loader_process_if_its_samples_can_be_sent():
    loader = partial(DataLoader, batch_size=BATCH, num_workers=1)
    assert_close(fitted(loader(Stream(), collate_fn=collate_in_loaders), 1), expected_weights(1))
    with_locks = loader(StreamOfLocks(), collate_fn=lambda rows: default_collate([row[:2] for row in rows]))
    assert_close(fitted(with_locks, 1), expected_weights(1))


@pytest.mark.parametrize(
    ("data", "of_loader", "options", "named"),
    [
        (
            Stream,
            {"worker_init_fn": print, "persistent_workers": True},
            {},
            "num_workers, worker_init_fn, persistent_w",
        ),
        (Numbers, {"worker_init_fn": print}, {"workers": 0}, "worker_init_fn (--workers 0"),
        (Numbers, {"timeout": 9, "prefetch_factor": 4}, {}, "timeout (--timeout applies instead); prefetch_factor"),
        (Numbers, {"pin_memory": True, "persistent_workers": True}, {}, None),
    ],
)
def test_ignored_options_are_named(data, of_loader, options, named, capsys):
    fitted(DataLoader(data(), BATCH, num_workers=1, **of_loader), 1, **options)
    warnings = [line for line in capsys.readouterr().err.splitlines() if "options that are ignored" in line]
    assert [named in line for line in warnings] == ([] if named is None else [True])


# --- collation


class OnlyGetitems(Dataset):
    def __len__(self):
        return SIZE

    def __getitems__(self, indices):
        return [sample_of(index) for index in indices]


class WholeBatches(OnlyGetitems):
    def __getitems__(self, indices):
        return tuple(default_collate(super().__getitems__(indices)))


class WholeOrSingle(WholeBatches):
    def __getitem__(self, index):
        return sample_of(index)


@thorough(except_cases=["Whole*"])
@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.parametrize(("kind", "collate"), [(OnlyGetitems, None), (WholeBatches, tuple), (WholeOrSingle, tuple)])
def test_getitems_may_stand_alone_and_return_a_whole_batch(kind, collate, workers):
    loader = DataLoader(kind(), BATCH, collate_fn=collate, num_workers=workers)
    assert_close(fitted(loader, microbatches=4), plain_loop(loader, 2))


def rows_with_lists():
    return [{"values": sample_of(number)[0].tolist()[:1], "label": number % 3} for number in range(SIZE)]


class StreamOfRows(Stream):
    def __iter__(self):
        return iter(rows_with_lists())


def append_and_stack(rows):
    for row in rows:
        row["values"].append(float(len(row["values"])))
    return torch.tensor([row["values"][-2:] for row in rows]), torch.tensor([row["label"] for row in rows])


@pytest.mark.parametrize("make", [rows_with_lists, StreamOfRows])
def test_trials_leave_samples_alone_that_collate_changes(make):
    loader = partial(DataLoader, batch_size=BATCH, collate_fn=append_and_stack)
    assert_close(fitted(loader(make()), 1), plain_loop(loader(make()), 1))


def feed_of(data, collate=None, **options):
    prepared = prepare_data(make_model(), data, collate=collate)
    return MicrobatchFeed(prepared.split(prepared.train).inputs, TrainSampler(size=SIZE, batch_size=SIZE), **options)


def wait_in_loaders():
    if get_worker_info() is not None:
        multiprocessing.Event().wait(60)


class Hanging(Numbers):
    def __getitem__(self, index):
        if index == 5:
            wait_in_loaders()
        return sample_of(index)


def hanging_collate(samples):
    wait_in_loaders()
    return default_collate(samples)


@thorough
@pytest.mark.parametrize(
    ("kind", "collate", "doing"),
    [
        (Hanging, None, "reading sample 5;"),
        (Numbers, hanging_collate, "reading or collating the micro-batch of sample"),
    ],
)
def test_a_timeout_says_what_is_being_read(kind, collate, doing):
    with pytest.raises(SampleReadError, match=f"process 0 was {doing}"):
        next(iter(feed_of(kind(), collate, workers=1, timeout_s=2)))


class Unequal:
    """The micro-batches grow from 40 KB to 4 MB."""

    def __len__(self):
        return 2

    def __getitem__(self, key):
        return (torch.full((100, 100 if key[1] == 0 else 10_000), 7.0),)


class InOrder:
    count = 2

    def keys(self, number):
        return [(0, number)]


def test_only_micro_batches_that_fit_travel_through_shared_memory(monkeypatch):
    monkeypatch.setattr("pipeline.loading.loader._free_shared_memory", lambda: 8 << 20)
    batches = [batch for _, (batch,) in MicrobatchFeed(Unequal(), InOrder(), workers=1)]
    assert [(batch.is_shared(), float(batch.mean())) for batch in batches] == [(True, 7.0), (False, 7.0)]


def test_a_full_shared_memory_is_bypassed(monkeypatch):
    def refuse(*args, **kwargs):
        raise RuntimeError("unable to allocate shared memory(shm): No space left on device (28)")

    monkeypatch.setattr(torch.UntypedStorage, "_new_using_fd_cpu", refuse)
    monkeypatch.setattr(torch.UntypedStorage, "_share_fd_cpu_", refuse)
    batches = [batch for _, (batch,) in MicrobatchFeed(Unequal(), InOrder(), workers=1)]
    assert [(batch.is_shared(), float(batch.mean())) for batch in batches] == [(False, 7.0), (False, 7.0)]


def test_a_function_in_a_batch_comes_back_as_the_programs_own():
    halve = lambda values: values / 2  # noqa: E731
    collator = Collator(lambda rows: (*default_collate(rows), halve))
    source = BatchSource([(torch.ones(2), 0)] * 2, collator, options=LoaderOptions(workers=1))
    try:
        assert source.batch([(0, 0), (0, 1)])[2] is halve
    finally:
        end_startup_processes()
