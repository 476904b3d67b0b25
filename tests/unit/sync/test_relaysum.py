"""RelaySGD: agreement with the paper, and exact averaging after as many steps as the tree's diameter."""

import numpy as np
import pytest
import torch

from pipeline.errors import UserError
from pipeline.settings import Settings
from pipeline.sync import make_synchroniser
from tests.helpers.references.reference_algorithms import RATE, REPLICAS, Rows, gradients, make_replicas, start
from tests.unit.sync.test_gossip import apart

STEPS = 50


def reference_relaysum(trees: list[list[list[int]]]) -> Rows:
    """Vogels et al. 2021, algorithm 1, edge by edge, with the weights split evenly between the trees."""
    x = start()
    parts = np.array_split(np.arange(x.shape[1]), len(trees))
    # For each tree, by (sender, receiver): the sum of weights that was sent last, and of how many replicas it is.
    sums = []
    counts = []
    for tree, part in zip(trees, parts, strict=True):
        edges = [(sender, receiver) for receiver in range(REPLICAS) for sender in tree[receiver]]
        sums.append({edge: np.zeros(len(part)) for edge in edges})
        counts.append(dict.fromkeys(edges, 0))

    for step in range(1, STEPS + 1):
        x = x - RATE * gradients(x, step)
        for tree, part, sent_sums, sent_counts in zip(trees, parts, sums, counts, strict=True):
            earlier_sums = dict(sent_sums)
            earlier_counts = dict(sent_counts)
            for sender, receiver in earlier_sums:
                relayed = [(neighbour, sender) for neighbour in tree[sender] if neighbour != receiver]
                sent_sums[sender, receiver] = x[sender, part] + sum(earlier_sums[edge] for edge in relayed)
                sent_counts[sender, receiver] = 1 + sum(earlier_counts[edge] for edge in relayed)
            for replica, neighbours in enumerate(tree):
                received_sum = sum(sent_sums[neighbour, replica] for neighbour in neighbours)
                received_count = sum(sent_counts[neighbour, replica] for neighbour in neighbours)
                # Its own weights stand in for the replicas that it has not heard of yet.
                x[replica, part] = ((REPLICAS - received_count) * x[replica, part] + received_sum) / REPLICAS
    return x


CHAIN = [[k for k in (i - 1, i + 1) if 0 <= k < REPLICAS] for i in range(REPLICAS)]
STAR = [list(range(1, REPLICAS)), *([0] for _ in range(1, REPLICAS))]
LEFT = [[1], [0, 2, 3], [1], [1, 5, 7], [5], [3, 4, 6], [5], [3]]
MIRRORED = [[7 - k for k in near] for near in reversed(LEFT)]


@pytest.mark.parametrize(("topology", "trees"), [(None, [CHAIN]), ("star", [STAR]), ("binary-trees", [LEFT, MIRRORED])])
def test_fifty_steps_match_the_reference(topology: str | None, trees: list[list[list[int]]]) -> None:
    ours = make_replicas(sync="relaysum", topology=topology).run_steps(range(1, STEPS + 1)).x
    np.testing.assert_allclose(ours, reference_relaysum(trees), atol=1e-10)
    assert np.abs(ours - start()).max() > 0.1, "it has learnt something"


def test_constant_weights_are_averaged_exactly_after_diameter_steps() -> None:
    """Every step begins from the same weights, as in the paper's figure 2."""
    trained = make_replicas(sync="relaysum", topology="chain")
    x = apart()
    for step in range(1, REPLICAS):
        trained.replicas.models = dict(enumerate(torch.from_numpy(x.copy())))
        trained.replicas.mix(trained.syncs, step, 0.0)
        exact = np.abs(trained.x - x.mean(0)).max() < 1e-12
        assert exact == (step == REPLICAS - 1)


def test_graph_with_a_cycle_is_rejected() -> None:
    with pytest.raises(UserError, match=r"RelaySGD needs .*a tree; for 8 replicas use .*chain"):
        make_synchroniser(Settings(sync="relaysum", topology="ring")).describe(1, 8)
