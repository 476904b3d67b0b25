"""Batches as flat tensors and back, the batches that profiles are measured on, and the split into micro-batches."""

import enum
import weakref
from collections import OrderedDict, UserDict, defaultdict, namedtuple
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from pipeline.api.loop_data import collated, split_batch
from pipeline.errors import UserError
from pipeline.loading.user_batches import prepare_data
from pipeline.models.replay.batch import BatchFormat

Pair = namedtuple("Pair", "x n")
Colour = enum.Enum("Colour", "RED GREEN BLUE")


@dataclass(frozen=True, slots=True)
class Slotted:
    x: torch.Tensor
    n: int


class Encoding(UserDict):
    pass


class Graph:
    """Keeps its tensors in a storage that refers back to it, as torch-geometric's batches do."""

    def __init__(self, **tensors):
        self.store = SimpleNamespace(parent=weakref.ref(self), activation=torch.tanh, **tensors)


def ramp(*shape):
    return torch.arange(float(np.prod(shape))).view(shape)


@pytest.mark.parametrize(
    "make",
    [
        lambda n: [ramp(n), [{"boxes": ramp(k, 4), "name": f"image {k}"} for k in range(n)]],
        lambda n: {"z": ramp(n), "longest": n, "scale": 1 / n, "mask": ramp(n) if n > 2 else None, 7: (n, n > 2)},
        lambda n: {"x": ramp(n), "value": [1, 1.0, True][n - 1]} | ({"more": ramp(1)} if n > 2 else {}),
        lambda n: (Pair(ramp(n), n), Slotted(ramp(n), n), SimpleNamespace(n=n), torch.Size([n]), torch.float16),
        lambda n: (Encoding(x=ramp(n)), OrderedDict(b=n, a=ramp(n)), defaultdict(list, n=[n])),
        lambda n: (ramp(n), np.ones((n, 2), np.int16), np.float32(n), Path(f"{n}.png"), Colour(n), bytes(n), {n}),
    ],
)
def test_a_batch_comes_back_with_its_types_and_values(make):
    sender = BatchFormat(make(2))
    receiver = BatchFormat(make(2))
    for size in (1, 2, 3):
        assert repr(receiver.unflatten(tuple(map(torch.clone, sender.flatten(make(size)))))) == repr(make(size))


def test_an_object_keeps_its_references_to_itself():
    batches = BatchFormat(Graph(x=ramp(2)))
    graph = batches.unflatten(batches.flatten(Graph(x=ramp(3), y=ramp(1))))
    assert graph.store.parent() is graph and graph.store.activation is torch.tanh
    assert graph.store.x.tolist() == [0, 1, 2] and graph.store.y.tolist() == [0]


def test_a_batch_like_the_example_is_just_its_tensors_in_the_order_of_the_keys():
    batch = {"b": ramp(1), "a": [ramp(2), ramp(3)], "n": 1}
    assert [len(each) for each in BatchFormat(batch).flatten(batch)] == [2, 3, 1]


@pytest.mark.parametrize(
    ("batch", "message"),
    [
        ({"x": ramp(2), "f": lambda: 0}, r"batch\['f'\] is a function that changes between batches"),
        (
            {"x": ramp(2), "f": Slotted(ramp(1), 1)},
            "is a Slotted, but the first batch did not contain one; pass a batch that contains one as example=",
        ),
        ((ramp(2),), r"tensors at batch\[0\], but the first had tensors at batch\['x'\]"),
    ],
)
def test_a_batch_that_cannot_be_described_is_refused(batch, message):
    with pytest.raises(UserError, match=message):
        BatchFormat({"x": ramp(2), "f": len}).flatten(batch)


def test_without_data_the_samples_of_the_example_are_repeated():
    batches = BatchFormat({"x": ramp(2), "labels": [{"boxes": ramp(k, 4)} for k in (1, 3)]})
    batch = batches.unflatten(batches.sample(3))
    assert batch["x"].tolist() == [0, 1, 0] and [len(each["boxes"]) for each in batch["labels"]] == [1, 3, 1]


@pytest.mark.parametrize("example", [(ramp(5, 3), ramp(2, 7).long()), {"x": ramp(5, 3), "adjacency": ramp(5, 5)}])
def test_without_data_a_graph_is_measured_as_it_is(example):
    batches = BatchFormat(example)
    torch.testing.assert_close(batches.unflatten(batches.sample(4)), example)


def packed(rows):
    return {"x": torch.cat(rows)[None], "lengths": [len(row) for row in rows], "noise": torch.rand(1)}


@pytest.mark.parametrize("stream", [False, True])
def test_with_data_a_sample_is_a_real_batch_that_has_something_to_count(stream):
    rows = [torch.zeros(1), *(torch.ones(n) for n in range(2, 9))]
    source = iter(rows) if stream else rows
    state = torch.get_rng_state()
    data = prepare_data(nn.Identity(), source, collate=packed, count=lambda batch: batch["x"].sum())
    for size in (1, 5, 20):
        batch = data.batches.unflatten(data.batches.sample(size))
        assert len(batch["lengths"]) == size and batch["x"].shape == (1, sum(batch["lengths"])) and batch["x"].any()
        batch["x"].zero_()
        assert data.batches.unflatten(data.batches.sample(size))["x"].any()
    assert torch.equal(torch.get_rng_state(), state)
    assert not stream or len(list(source)) == len(rows) - 2


def test_a_given_example_replaces_the_first_samples():
    example = {"x": np.ones((1, 9), np.float32), "lengths": [9]}
    data = prepare_data(nn.Identity(), [ramp(2)] * 4, collate=packed, example=example)
    assert torch.equal(data.example["x"], torch.ones(1, 9))
    assert data.batches.unflatten(data.batches.sample(3))["lengths"] == [2, 2, 2]


@pytest.mark.parametrize(
    "make",
    [
        lambda rows: {"x": torch.tensor(rows), "labels": [{"boxes": ramp(k, 4)} for k in rows], "size": (8, 8)},
        lambda rows: (tuple(ramp(3, k, 2) for k in rows), tuple(ramp(k) for k in rows)),
        lambda rows: [torch.tensor(rows), [str(k) for k in rows], rows, np.array(rows), torch.tensor(0.5)],
        lambda rows: Slotted(torch.tensor(rows), 7),
        lambda rows: {"views": [torch.tensor(rows), -torch.tensor(rows)], "y": torch.tensor(rows)},
        lambda rows: [{"x": ramp(k)} for k in rows],
    ],
)
@pytest.mark.parametrize("known", [False, True])
def test_rows_and_per_sample_lists_are_split_alike(make, known):
    batch = make([1, 2, 3, 4, 5])
    parts = split_batch(batch, 2, origin=collated(batch, 5, {8, 7, 0.5}) if known else None)
    assert repr(parts) == repr([(make([1, 2, 3]), 3), (make([4, 5]), 2)])


@pytest.mark.parametrize(
    ("batch", "samples"),
    [
        ({"input_ids": ramp(1, 9), "longest": 5}, 4),
        ((ramp(9, 3), ramp(2, 7).long()), 2),
        ({"graph": (ramp(9, 3), ramp(2, 7).long())}, 2),
        ((ramp(4, 3), ramp(4)), 2),  # chosen and rejected texts, one after the other
        ({"images": [ramp(3, 2, 2)] * 3, "y": ramp(3)}, 3),
        ({"x": ramp(2, 3), "size": (32, 48)}, 2),
        ({"x": ramp(6, 3), "batch_size": 6}, 6),
        ({"x": ramp(6, 3), "boxes": 17}, 6),
        ({"x": ramp(6, 3), "tokens": torch.tensor(17)}, 6),
    ],
)
def test_a_collated_batch_stays_whole_unless_its_samples_can_be_told_apart(batch, samples):
    ((part, count),) = split_batch(batch, 2, origin=collated(batch, samples, {32, 48, 6}))
    assert part is batch and count == samples
