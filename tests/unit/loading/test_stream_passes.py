"""A resumed run continues a stream that counts its own passes in the order that the stopped run had."""

import math
import random

import pytest
import torch
from torch import nn
from torch.utils.data import IterableDataset

import heturun
from pipeline.loading import streams
from pipeline.loading.stream_passes import EpochStart
from pipeline.loading.streams import StreamReader

SIZE = 32


class Endless(IterableDataset):
    """Seeds each shuffle with the number of its passes, which it counts when it yields the first sample."""

    passes = 0

    def __iter__(self):
        order = random.Random(self.passes).sample(range(SIZE), SIZE)
        self.passes += 1
        yield from order


class Counting(Endless):
    def __len__(self):
        return SIZE


class Positioned(Counting):
    """Has an exact state."""

    at = start = 0

    def __iter__(self):
        self.at, self.start = self.start, 0
        for sample in list(super().__iter__())[self.at :]:
            self.at += 1
            yield sample

    def state_dict(self):
        return {"at": self.at, "pass": self.passes - 1 if self.at else self.passes}

    def load_state_dict(self, state):
        self.start = state["at"]
        self.passes = state["pass"]


class Inexact(Counting):
    """Its state is only the count."""

    def state_dict(self):
        return {"passes": self.passes}

    def load_state_dict(self, state):
        self.passes = state["passes"]


def started(stream, *, restarts):
    """Return a reader whose checks at the start have read the stream again this often."""
    for _ in range(restarts):
        StreamReader(stream, seed=0).read(0, 0)
    reader = StreamReader(stream, seed=0)
    reader.read(0, 5)
    reader.keep_bookmarks()
    reader.follow(None)
    return reader


def samples(reader, positions):
    return [reader.read(*divmod(position, len(reader))) for position in positions]


@pytest.mark.parametrize("kind", [Endless, Counting, Positioned, Inexact])
@pytest.mark.parametrize("restarts", [0, 2])
@pytest.mark.parametrize("stop", [20, 2 * SIZE, 2 * SIZE + 20])
def test_a_resumed_reader_has_the_samples_of_the_first(kind, restarts, stop, monkeypatch, capsys):
    monkeypatch.setattr(streams, "BOOKMARK_SHARE", math.inf)
    first = started(kind(), restarts=restarts)
    samples(first, range(stop))
    epoch, index = divmod(stop, len(first))
    start, bookmark = first.start_of(epoch), first.bookmark(epoch, index)

    resumed = started(kind(), restarts=0)
    resumed.follow(start)
    if bookmark is not None:
        assert resumed.restore(bookmark) == (kind is Positioned)
    while resumed.skip(epoch, index, seconds=0):
        pass
    rest = range(stop, 4 * SIZE)
    assert samples(resumed, rest) == samples(first, rest)
    assert capsys.readouterr().err == ""


def test_a_pipeline_that_got_no_batch_of_an_epoch_has_the_next_in_the_order_of_the_others():
    third_epoch = range(2 * SIZE, 3 * SIZE)
    assert samples(started(Counting(), restarts=0), third_epoch) == random.Random(2).sample(range(SIZE), SIZE)


def test_a_stream_with_set_epoch_begins_no_pass_in_vain():
    stream = Counting()
    stream.set_epoch = lambda epoch: None
    reader = started(stream, restarts=0)
    reader.follow(EpochStart(50, 0))
    reader.read(50, 0)
    assert stream.passes == 2


def test_an_order_that_cannot_be_repeated_gets_a_warning(capsys):
    first = started(Counting(), restarts=0)
    samples(first, range(SIZE + 10))
    stream = Counting()
    stream.passes = 7
    resumed = started(stream, restarts=0)
    resumed.follow(first.start_of(1))
    resumed.read(1, 10)
    assert capsys.readouterr().err.count("begins the resumed epoch with different samples") == 1


def test_a_state_dict_that_needs_the_loaders_counts_is_left_alone(capsys):
    class LikeMosaic(Inexact):
        def state_dict(self, num_samples, from_beginning):
            raise AssertionError

    reader = started(LikeMosaic(), restarts=0)
    assert sorted(samples(reader, range(SIZE))) == list(range(SIZE))
    assert reader.bookmark(0, SIZE - 1) is None
    assert capsys.readouterr().err == ""


# --- jobs


class Pairs(Counting):
    def __iter__(self):
        return ((torch.tensor([index / SIZE, 1.0]), index % 2) for index in super().__iter__())


def model_and_optimizer():
    torch.manual_seed(0)
    model = nn.Linear(2, 2)
    return model, torch.optim.SGD(model.parameters(), 0.5)


def plain_weights(epochs):
    model, optimizer = model_and_optimizer()
    loader = torch.utils.data.DataLoader(Pairs(), batch_size=8)
    for _ in range(epochs):
        for inputs, labels in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs), labels).backward()
            optimizer.step()
    return model.state_dict()


def test_fit_resumes_such_a_stream_as_a_plain_loop_goes_on(tmp_path):
    def fit(**options):
        model, optimizer = model_and_optimizer()
        common = {"batch_size": 8, "epochs": 4, "device": "cpu", "out": tmp_path, "runs": tmp_path, "no_plots": True}
        return heturun.fit(model, Pairs(), optimizer=optimizer, checkpoint=tmp_path / "ck", **common, **options).weights

    fit(max_steps=10)
    torch.testing.assert_close(fit(resume=""), plain_weights(4))


def test_so_does_a_loop_of_ones_own(tmp_path, capsys):
    def train(*, stops):
        model, optimizer = model_and_optimizer()
        stream = Pairs()
        with heturun.Pipeline(model, optimizer, batch_size=8, device="cpu") as pipe:
            if not stops:
                pipe.load(tmp_path)
            for _ in range(pipe.epoch, 4):
                for batch in pipe.batches(stream):
                    pipe.step(batch)
                    if stops and pipe.steps == 10:
                        pipe.save(tmp_path)
        return model.state_dict()

    whole = train(stops=True)
    torch.testing.assert_close(train(stops=False), whole, rtol=0, atol=0)
    printed = capsys.readouterr()
    assert "warning" not in printed.err and "left out" not in printed.out
