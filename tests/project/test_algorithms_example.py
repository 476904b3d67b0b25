"""examples/algorithms.py by itself. `tests/integration/test_replayed_jobs.py` compares it with real jobs."""

import random
import re
from pathlib import Path

import pytest
import torch

from examples import algorithms
from tests.conftest import thorough


def test_it_imports_nothing_of_ours():
    source = Path(algorithms.__file__).read_text(encoding="utf-8")
    imported = set(re.findall(r"^\s*(?:from|import) (\w+)", source, re.MULTILINE))
    assert "torch" in imported
    assert not imported & {"heturun", "pipeline", "datasets", "examples", "bench", "tests"}


def test_long_rounds_average_every_weight_of_every_replica_once_per_round():
    model = algorithms.Model([[torch.zeros(100)]], loss=None)
    cluster = algorithms.Cluster(model, slowdowns=[1] * 15 + [3], batches=92, accumulate=1)
    assert [len(updates) for updates in cluster.updates] == [6] * 15 + [2]
    averaging = cluster.averaging(algorithms.partial_reduce(cluster, 3, random.Random(0)))
    for pipeline in range(16):
        times_averaged = torch.zeros(100)
        for average in averaging.unread[pipeline, 0]:
            assert average.members == 8
            assert average.added - average.read in (1, 2)
            times_averaged[average.part] += 1
        assert times_averaged.tolist() == [2] * 100


def test_an_average_that_a_member_lacks_is_an_error():
    weights = torch.zeros(3, requires_grad=True)
    model = algorithms.Model([[weights]], lambda batch: weights.sum())
    recipe = algorithms.Recipe(optimizer=torch.optim.SGD, learning_rate=lambda batch: 0.1, in_flight=[1])
    one_sided = algorithms.Averaging({(0, 0): [algorithms.Average("only", 2, slice(0, 3), read=1, added=1)]})
    with pytest.raises(RuntimeError, match="waiting for different averaging rounds"):
        algorithms.train(model, recipe, [[[0]], [[1]]], one_sided)


@pytest.mark.parametrize(("sync", "paces"), [("partial reduce", (1, 1, 1, 3)), ("all-reduce", (3, 3, 3, 3))])
def test_the_time_with_a_straggler_is_that_of_handing_out_the_batches(sync, paces):
    cluster = algorithms.Cluster(algorithms.Model([], loss=None), slowdowns=paces, batches=3840, accumulate=4)
    assert algorithms.ticks_for_digits("PipeDream", sync, slowdown=3) == pytest.approx(cluster.ticks)
    assert algorithms.ticks_for_digits("1F1B", sync, slowdown=3) == pytest.approx(cluster.ticks * 7 / 4)


@thorough
def test_it_learns_the_digits():
    _, accuracy = algorithms.train_digits("PipeDream with prediction", "partial reduce, long rounds", slowdown=3)
    assert accuracy > 0.95
