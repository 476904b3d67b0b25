"""AD-PSGD: its graph and its swaps. `tests/integration/test_replayed_jobs.py` runs it in real processes."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from pipeline.sync.model_averaging.adpsgd import AdPsgd, MatchedAdPsgd, passive_neighbours
from pipeline.sync.model_averaging.partial_reduce import PartialReduce
from tests.helpers.sync_harness import Replicas, pairs
from tests.unit.sync.test_sync import models, train


def test_synchronous_adpsgd_in_pairs_of_two_replicas_is_model_averaging() -> None:
    ours = train([MatchedAdPsgd()] * 2, 10, groups=pairs)
    theirs = train([PartialReduce()] * 2, 10)
    assert all(torch.equal(ours.models[pipeline], theirs.models[pipeline]) for pipeline in range(2))


@pytest.mark.parametrize("count", [2, 3, 4, 5, 8])
def test_swaps_contract_the_disagreement_for_odd_counts_too(count: int) -> None:
    replicas = Replicas(models(count))
    before = replicas.mean
    apart = replicas.disagreement
    for step in range(1, 60):
        replicas.mix(AdPsgd(seed=1), step)
    torch.testing.assert_close(replicas.mean, before, rtol=0, atol=1e-5)
    assert replicas.disagreement < 1e-4 * apart
    assert not replicas.rounds, "nobody forms groups"


@given(st.sets(st.integers(0, 20), min_size=1, max_size=9))
@settings(deadline=None, max_examples=50)
def test_adpsgd_graph_is_bipartite_and_connected(live: set[int]) -> None:
    asked = {pipeline: passive_neighbours(tuple(live), pipeline) for pipeline in live}
    passive = {peer for peers in asked.values() for peer in peers}
    assert all(bool(asked[p]) != (p in passive) for p in live if len(live) > 1)
    assert all(set(peers) == passive for peers in asked.values() if peers), "the graph is connected"


def test_lost_replica_has_no_neighbours() -> None:
    assert passive_neighbours((0, 2), 1) == ()


def test_a_declined_swap_leaves_the_weights_alone() -> None:
    x = torch.ones(2)
    generator = AdPsgd().mix(x, 1, None)
    next(generator)
    generator.send((0, 0, (0, 1)))
    with pytest.raises(StopIteration) as end:
        generator.send({1: None})
    assert end.value.value is x
