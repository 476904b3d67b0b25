"""Non-IID data partitioning: each pipeline reads a fixed, disjoint share with a skewed class distribution."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from pipeline.errors import UserError
from pipeline.loading.non_iid import InterleavedOrder, parse_data_partition, shares, whole_batches
from pipeline.loading.sampler import TrainSampler

LABELS = torch.arange(1003) % 10


def majority_class_fraction(how: str, *, seed: int = 0) -> float:
    """Return the fraction of a share that belongs to its most frequent class, averaged over the shares."""
    own = shares(LABELS, 5, how=how, seed=seed)
    return sum(float(torch.bincount(LABELS[share]).max()) / len(share) for share in own) / len(own)


@settings(max_examples=20, deadline=None)
@given(
    size=st.integers(20, 200),
    count=st.integers(1, 6),
    how=st.sampled_from(["fixed", "sorted", "dirichlet:0.001", "dirichlet:0.3", "dirichlet:100"]),
    seed=st.integers(0, 5),
)
def test_shares_are_equal_in_size_disjoint_and_deterministic(size: int, count: int, how: str, seed: int) -> None:
    own = shares(LABELS[:size], count, how=how, seed=seed)
    assert [len(share) for share in own] == [size // count] * count
    assert len(set(torch.cat(own).tolist())) == size // count * count
    again = shares(LABELS[:size], count, how=how, seed=seed)
    assert all(torch.equal(one, other) for one, other in zip(own, again, strict=True)), "the seed decides"


def test_smaller_dirichlet_alpha_gives_more_class_skew() -> None:
    parts = [majority_class_fraction(f"dirichlet:{alpha}") for alpha in (1000, 1, 0.1)]
    assert 0.1 < parts[0] < 0.2 < parts[1] < parts[2], "there are ten classes"
    assert majority_class_fraction("fixed") < 0.2
    assert majority_class_fraction("sorted") == pytest.approx(0.5, abs=0.01), "two for each of five"


@pytest.mark.parametrize("team", [1, 2])
def test_every_pipeline_reads_only_its_share(team: int) -> None:
    """Holds for static sharding and for global batch indices dealt round-robin to pipelines or teams."""
    count = 3
    batch = 4 * team
    own = shares(LABELS, count, how="dirichlet:0.1", seed=1)
    order = InterleavedOrder(own, batch_size=batch)
    size = whole_batches(len(LABELS), together=count * batch)
    rounds = size // (count * batch)
    for place, share in enumerate(own):
        static = TrainSampler(size=size, batch_size=batch, pipelines=count, pipeline=place, order=order)
        read = [index for k in range(2 * rounds) for index in static.indices(k)]
        mates = [
            TrainSampler(size=size, batch_size=batch // team, pipelines=team, pipeline=mate, order=order)
            for mate in range(team)
        ]
        batch_indices = range(place, 2 * count * rounds, count)
        assert read == [index for batch_index in batch_indices for plan in mates for index in plan.indices(batch_index)]
        assert set(read) <= set(share.tolist())
        first = read[: len(read) // 2]
        second = read[len(read) // 2 :]
        assert len(set(first)) == len(first) and first != second, "once an epoch, in another order in each"


@pytest.mark.parametrize("given", ["by-hand", "dirichlet:0", "dirichlet:x", "sorted:3"])
def test_invalid_partition_data_value_is_rejected(given: str) -> None:
    with pytest.raises(UserError, match=f"--partition-data {given}: expected random, fixed, sorted or dirichlet:ALPHA"):
        parse_data_partition(given)
