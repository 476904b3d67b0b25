"""A stream's `collate` in loader processes: the same batches and weights, and an exact resume."""

import os
import shutil
import signal
import threading
from dataclasses import dataclass
from itertools import islice

import pytest
import torch
from torch import nn
from torch.testing import assert_close
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

import heturun
from pipeline.checkpointing.directory import checkpoints
from pipeline.errors import UserError
from pipeline.loading import streams
from pipeline.loading.loader import MicrobatchFeed
from pipeline.loading.stream_processes import feed_options
from pipeline.loading.user_batches import prepare_data
from tests.conftest import thorough

pytestmark = pytest.mark.integration
BATCH = 8
SGD = {"optimizer": "sgd", "learning_rate": 0.1, "momentum": 0, "weight_decay": 0, "no_plots": True, "argv": []}


class Numbers(IterableDataset):
    """Raw samples, with a state."""

    def __init__(self):
        self.next = self.first = 0
        self.starts = []

    def __iter__(self):
        first = self.first
        self.first = 0
        self.starts.append(first)
        for number in range(first, 10_000):
            self.next = number + 1
            yield {"number": torch.tensor(number)}

    def state_dict(self):
        return {"next": self.next}

    def load_state_dict(self, state):
        self.first = state["next"]


def decode(rows):
    numbers = torch.stack([row["number"] for row in rows])
    return torch.stack([numbers.sin(), numbers.cos()], dim=1), numbers % 3


def decode_with_noise(rows):
    inputs, labels = decode(rows)
    return inputs + torch.rand(inputs.shape), labels


def tell_process(rows):
    """Return the samples' numbers, and the loader process that has collated them; -1 for none."""
    worker = get_worker_info()
    numbers = torch.stack([row["number"] for row in rows])
    return numbers, torch.full((len(rows),), -1 if worker is None else worker.id)


@dataclass
class EveryOtherBatch:
    """The micro-batches of the first of two pipelines."""

    count: int | None = None

    def keys(self, number):
        return [(0, 2 * BATCH * number + row) for row in range(BATCH)]


def numbers_of(microbatch):
    return [index for _, index in EveryOtherBatch().keys(microbatch)]


def feed_of(stream, collate=tell_process):
    data = prepare_data(nn.Linear(1, 1), stream, collate=collate, loss=lambda model, batch: None)
    split = data.split(data.train)
    assert split.is_collated_stream
    return MicrobatchFeed(split.inputs, EveryOtherBatch(), workers=2, **feed_options(split.reader))


def test_the_processes_collate_the_pipelines_rows_in_turn():
    for microbatch, (numbers, processes) in islice(feed_of(Numbers()), 6):
        assert numbers.tolist() == numbers_of(microbatch)
        assert set(processes.tolist()) == {microbatch % 2}


@pytest.mark.parametrize("samples_ahead", [1, 10_000])
def test_samples_that_were_read_in_advance_are_kept_for_a_pass_that_begins_earlier(monkeypatch, samples_ahead):
    monkeypatch.setattr(streams, "WINDOW_BYTES", 40 * 4096)
    monkeypatch.setattr(streams, "AHEAD_BYTES", samples_ahead * 4096)
    stream = Numbers()
    feed = feed_of(stream)
    assert [numbers.tolist() for _, (numbers, _) in islice(feed, 5)] == [numbers_of(number) for number in range(5)]
    assert (stream.next > numbers_of(6)[0]) == (samples_ahead > 1)
    starts = len(stream.starts)
    feed.follow(EveryOtherBatch(), 5, 7)
    assert [numbers.tolist() for _, (numbers, _) in feed] == [numbers_of(5), numbers_of(6)]
    assert len(stream.starts) == starts


def test_a_collate_that_changes_its_samples_sees_each_once():
    def negate(rows):
        for row in rows:
            row["number"].neg_()
        return tell_process(rows)

    feed = feed_of(Numbers(), negate)
    feed.follow(EveryOtherBatch(), 20, 21)  # beyond the samples that the start has tried
    ((_, (numbers, _)),) = feed
    assert (-numbers).tolist() == numbers_of(20)


def test_an_error_of_the_stream_comes_only_with_its_batch():
    feed = iter(feed_of({"number": torch.tensor(number)} for number in range(3 * 2 * BATCH)))
    assert [microbatch for microbatch, _ in islice(feed, 3)] == [0, 1, 2]
    with pytest.raises(UserError, match="cannot be restarted"):
        next(feed)


def test_samples_that_cannot_be_pickled_are_collated_by_the_training_process(capsys):
    stream = ({"number": torch.tensor(number), "lock": threading.Lock()} for number in range(1000))
    for microbatch, (numbers, processes) in islice(feed_of(stream), 3):
        assert (numbers.tolist(), set(processes.tolist())) == (numbers_of(microbatch), {-1})
    assert capsys.readouterr().err.count("cannot be sent to loader processes") == 1


@thorough
def test_the_successor_of_a_killed_process_gets_the_same_samples(tmp_path):
    def die_once(rows):
        if int(rows[0]["number"]) == numbers_of(3)[0] and get_worker_info() and not (tmp_path / "died").exists():
            (tmp_path / "died").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return tell_process(rows)

    found = [numbers.tolist() for _, (numbers, _) in islice(feed_of(Numbers(), die_once), 6)]
    assert found == [numbers_of(number) for number in range(6)]
    assert (tmp_path / "died").exists()


def net():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(2, 8), nn.Tanh(), nn.Linear(8, 3))


@thorough
def test_fit_has_the_same_weights_with_processes_and_resumes_from_a_bookmark(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(streams, "BOOKMARK_SHARE", float("inf"))  # a bookmark every few samples

    def trained(stream, workers, **options):
        loader = DataLoader(stream, BATCH, num_workers=workers, collate_fn=decode_with_noise)
        return heturun.fit(net(), loader, accumulate=2, **SGD, **options).weights

    expected = trained(Numbers(), 0, max_steps=30)
    assert_close(trained(Numbers(), 2, max_steps=30), expected, rtol=0, atol=0)

    trained(Numbers(), 2, max_steps=30, checkpoint="saved", checkpoint_every=20)
    shutil.rmtree(checkpoints(tmp_path / "saved")[-1])
    stream = Numbers()
    assert_close(trained(stream, 2, max_steps=30, checkpoint="saved", resume=""), expected, rtol=0, atol=0)
    assert 20 * 2 * BATCH - 2 * streams.BOOKMARK_EVERY <= stream.starts[-1] <= 20 * 2 * BATCH


@thorough
def test_a_pipeline_collates_a_stream_in_processes_and_equals_a_plain_loop(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def decode_and_note(rows):
        if get_worker_info() is not None:
            (tmp_path / f"collated-{int(rows[0]['number'])}").touch()
        return decode(rows)

    model = net()
    with heturun.Pipeline(model, torch.optim.SGD(model.parameters(), 0.1), max_steps=5, argv=[]) as pipe:
        for batch in pipe.batches(DataLoader(Numbers(), BATCH, num_workers=2, collate_fn=decode_and_note)):
            pipe.step(batch)

    plain = net()
    optimizer = torch.optim.SGD(plain.parameters(), 0.1)
    for inputs, labels in islice(DataLoader(Numbers(), BATCH, collate_fn=decode), 5):
        optimizer.zero_grad()
        nn.functional.cross_entropy(plain(inputs), labels).backward()
        optimizer.step()
    assert_close(model.state_dict(), plain.state_dict())
    assert all((tmp_path / f"collated-{step * BATCH}").exists() for step in range(5))


@thorough
@pytest.mark.parametrize(("persistent_workers", "expected"), [(False, 3), (True, 1)])
def test_a_pipeline_keeps_its_processes_between_passes_if_the_loader_says_so(persistent_workers, expected):
    def tell_pid(rows):
        inputs, labels = decode(rows)
        return inputs + os.getpid(), labels

    rows = [{"number": torch.tensor(0)}] * BATCH
    loader = DataLoader(rows, BATCH, num_workers=1, collate_fn=tell_pid, persistent_workers=persistent_workers)
    model = net()
    with heturun.Pipeline(model, torch.optim.SGD(model.parameters(), 0.1), argv=[]) as pipe:
        pids = {int(inputs[0, 0]) for _ in range(3) for inputs, _ in pipe.batches(loader)}
    assert len(pids) == expected and os.getpid() not in pids
