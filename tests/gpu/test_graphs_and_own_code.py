"""Under CUDA graphs, an optimiser may keep its gradients, and a loss that draws from NumPy stays eager."""

from unittest import mock

import numpy as np
import pytest
import torch

import heturun
from pipeline.stage.graphs.passes import GraphedPasses
from tests import simulated_gpu
from tests.conftest import thorough
from tests.integration.test_kept_gradients import Net, Optimistic, X, Y

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]

STEPS = 12


def plain_loss(model, batch):
    return model(*batch)["loss"]


def drawing_loss(model, batch):
    return model(batch[0] * np.random.rand(), batch[1])["loss"]


def train_rank(folder):
    """Return, for each loss, the weights, the forwards that were replayed and why the stage has given up graphs."""
    found = []
    for loss in (plain_loss, drawing_loss):
        model = Net()
        options = {"placement": "2x1", "device": "cuda", "cuda_graphs": "on", "out": str(folder), "runs": str(folder)}
        options |= {"batch_size": len(X), "microbatches": 1, "epochs": STEPS, "no_plots": True}
        with mock.patch.object(GraphedPasses, "updated", autospec=True, side_effect=GraphedPasses.updated) as updated:
            result = heturun.fit(model, (X, Y), loss=loss, optimizer=Optimistic(model.parameters()), **options)
        passes = updated.call_args.args[0]
        weights = {name: value.cpu() for name, value in result.weights.items()} if result.is_main else None
        found.append((weights, passes.replayed, passes.eager_reason))
    return found


@thorough
def test_kept_gradients_survive_replays_and_numpys_draws_prevent_them(tmp_path):
    ranks = simulated_gpu.run_ranks(2, train_rank, tmp_path, timeout_s=200)
    for (_, replayed, reason), (_, replayed_with_draws, reason_with_draws) in ranks:
        assert replayed >= 4 and reason is None
        assert not replayed_with_draws and "random numbers on the CPU" in reason_with_draws

    model = Net()
    optimizer = Optimistic(model.parameters())
    for _ in range(STEPS):
        optimizer.zero_grad()
        plain_loss(model, (X, Y)).backward()
        optimizer.step()
    torch.testing.assert_close(ranks[0][0][0], dict(model.state_dict()))
