"""Partial reduce's average.

`tests/unit/coordination/test_groups.py` tests its groups, and `tests/integration/test_replayed_jobs.py` real processes.
"""

import torch

from pipeline.core.peers import Group
from pipeline.sync.comm_ops import Average
from pipeline.sync.model_averaging.partial_reduce import PartialReduce
from tests.helpers.sync_harness import ragged
from tests.unit.sync.test_sync import LEARNING_RATE, gradient, local_sgd, models, train, train_step


def test_partial_reduce_with_groups_of_all_is_model_averaging() -> None:
    ours = train([PartialReduce()] * 4, 10)
    theirs = train(local_sgd(4, local_steps=1), 10)
    assert all(torch.equal(ours.models[pipeline], theirs.models[pipeline]) for pipeline in range(4))


def test_partial_reduce_requests_the_average_of_its_group() -> None:
    x = torch.ones(1)
    group = Group(41, (0, 2), "timeout")
    assert PartialReduce().scope(5) == ""
    assert next(PartialReduce().mix(x, 5, group)) == Average(group, x)


def test_changing_groups_follow_the_papers_recurrence() -> None:
    """X <- (X - lr G) W_k, where W_k averages within each group of round k."""
    syncs = [PartialReduce()] * 5
    replicas = train(syncs, 0, groups=ragged)
    x = torch.stack(models(1) * 5)
    for step in range(1, 9):
        earlier = len(replicas.rounds)
        train_step(replicas, syncs, step)
        x = x - LEARNING_RATE * torch.stack([gradient(pipeline, x[pipeline], step) for pipeline in range(5)])
        for _, members in replicas.rounds[earlier:]:
            x[list(members)] = x[list(members)].mean(0)
        torch.testing.assert_close(torch.stack([replicas.models[pipeline] for pipeline in range(5)]), x)
    assert any(1 < len(members) < 5 for _, members in replicas.rounds)
