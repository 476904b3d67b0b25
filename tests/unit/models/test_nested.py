"""Batches, layers' results, blocks' results and the messages of --split carry the same values."""

import json
from collections import Counter, OrderedDict, defaultdict, namedtuple
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from pipeline.errors import UserError
from pipeline.models import boundary
from pipeline.models.nested import decode
from pipeline.models.replay import tape
from pipeline.models.replay.batch import BatchFormat
from pipeline.models.replay.structure import Described, Known, rebuild
from pipeline.split import link

Pair = namedtuple("Pair", "x n")
Colour = Enum("Colour", "RED GREEN")
X = torch.arange(3.0)


@dataclass(frozen=True, slots=True)
class State:
    hidden: object
    step: int


PLAIN = [
    (X, [None, True, 1, 1.0, "tensor"], {(1, 2): X + 1, "a": ()}),
    [OrderedDict(b=1, a=X), {3}, frozenset({4}), torch.Size([2, 3])],
    [torch.bfloat16, torch.strided, torch.channels_last, torch.device("cpu")],
    [b"\x00\xff", 1 + 2j, Path("a/b")],
    [np.float32(0.1), np.float64(2), np.bool_(True), np.str_("a"), np.eye(2, dtype=np.int8), np.zeros((0, 3))],
]
OBJECTS = [State(Pair(X, 2), 7), Colour.GREEN, SimpleNamespace(x=X), Counter(a=2), defaultdict(None, a=[X])]


def sent(node):
    return json.loads(json.dumps(node))


def by_value(tensor):
    return ["tensor", tensor.tolist()]


def tensor_of(node):
    return torch.tensor(node[1])


def as_batch(value):
    known = Known()
    described = Described(value, known)
    return rebuild(sent(described.tree), described.tensors.__getitem__, known)


def on_tape(value):
    classes = {}
    return tape.rebuild(sent(tape.describe(value, {}, by_value, classes)), tensor_of, classes)


def between_blocks(value):
    return boundary.unpack(boundary.pack(value, "0"))


def as_message(value):
    return decode(sent(link.encode(value, by_value)), tensor_of)


@pytest.mark.parametrize("carry", [as_batch, on_tape, between_blocks, as_message])
def test_plain_values_keep_their_types(carry):
    assert repr(carry(PLAIN)) == repr(PLAIN)


@pytest.mark.parametrize("carry", [as_batch, on_tape, between_blocks])
def test_objects_that_hold_values_keep_their_classes(carry):
    assert repr(carry(OBJECTS)) == repr(OBJECTS)


def test_the_tape_carries_the_named_results_of_torch():
    assert repr(on_tape(X.max(0))) == repr(X.max(0))


def test_the_tensors_in_an_object_of_an_untraced_class_are_still_counted():
    node = tape.describe([State(X, 1), Pair(X + 1, Colour.RED), X.max(0)], {}, by_value, {})
    leaves = []
    results = tape.rebuild(sent(node), leaves.append, {})
    assert [leaf[1] for leaf in leaves] == [[0, 1, 2], [1, 2, 3], 2, 2]
    assert all(isinstance(result, tape.Unavailable) for result in results)


def test_a_plain_value_may_differ_from_the_example():
    batches = BatchFormat({"x": X, "dtype": torch.float32})
    assert batches.unflatten(batches.flatten({"x": X, "dtype": torch.int8}))["dtype"] is torch.int8


def test_a_batch_has_the_text_that_stored_fingerprints_cover():
    batch = {"y": [X, b"a"], "n": np.ones(1, dtype="<i8"), "o": OrderedDict(t=torch.int8)}
    assert json.dumps(Described(batch, Known()).tree, separators=(",", ":")) == (
        '["dict",null,["item","y",["list",null,["tensor",0],["bytes","61"]]],["item","n",["array",["<i8",[]],1]],'
        '["item","o",["object","collections.OrderedDict",["dict",null,["item","t",["constant",0]]],["dict",null]]]]'
    )


def test_a_stage_makes_no_object_that_does_more_than_hold_values():
    with pytest.raises(UserError, match="ArgumentParser"):
        boundary.unpack((boundary.to_host_data(["object", "argparse:ArgumentParser", None, ["dict", None]]),))
