"""RelaySGD: agreement with the paper, and exact averaging after as many steps as the tree's diameter."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from pipeline.errors import UserError
from pipeline.settings import Settings
from pipeline.sync import make_synchroniser
from tests.helpers.reference_algorithms import RATE, REPLICAS, Rows, gradients, make_replicas, start
from tests.unit.sync.test_gossip import apart

STEPS = 50


def reference_relaysum(trees: list[list[list[int]]]) -> Rows:
    """Vogels et al. 2021, algorithm 1, edge by edge, with the weights split evenly between the trees."""
    n = REPLICAS
    x = start()
    parts = np.array_split(np.arange(x.shape[1]), len(trees))
    m = [
        {(k, i): np.zeros(len(part)) for i in range(n) for k in tree[i]}
        for tree, part in zip(trees, parts, strict=True)
    ]
    c = [dict.fromkeys(sums, 0) for sums in m]
    for step in range(1, STEPS + 1):
        x = x - RATE * gradients(x, step)
        for t, (tree, part) in enumerate(zip(trees, parts, strict=True)):
            m[t], c[t] = (
                {(i, j): x[i, part] + sum(m[t][k, i] for k in tree[i] if k != j) for i, j in m[t]},
                {(i, j): 1 + sum(c[t][k, i] for k in tree[i] if k != j) for i, j in c[t]},
            )
            for i, near in enumerate(tree):
                own = (n - sum(c[t][k, i] for k in near)) * x[i, part]
                x[i, part] = (own + sum(m[t][k, i] for k in near)) / n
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
