"""SGP and OSGP: agreement with the paper, and push-sum invariants on graphs that are not doubly stochastic."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from pipeline.errors import UserError
from pipeline.settings import Settings
from pipeline.sync import make_synchroniser
from tests.conftest import thorough
from tests.helpers.references.reference_algorithms import RATE, REPLICAS, Rows, Trained, gradients, make_replicas, start
from tests.integration.test_elastic import summary
from tests.integration.test_jobs import heturun
from tests.unit.sync.test_gossip import apart

pytestmark = pytest.mark.forkable

STEPS = 50
EYE = np.eye(REPLICAS)
OUT_NEIGHBOURS = {0: [1, 3], 1: [2], 2: [3], 3: [4, 6], 4: [5], 5: [6, 0], 6: [7], 7: [0]}  # sender -> receivers


def directed_matrix() -> Rows:
    """Return the column-stochastic matrix in which each node splits its mass between itself and its receivers."""
    a = np.zeros((REPLICAS, REPLICAS))
    for node, receivers in OUT_NEIGHBOURS.items():
        a[[node, *receivers], node] = 1 / (1 + len(receivers))
    return a


GRAPHS = {  # mixing matrices, used in rotation
    "one-way": [directed_matrix()],
    "exponential": [(EYE + sum(np.roll(EYE, step, 0) for step in (1, 2, 4))) / 4],
    "one-peer-exponential": [(EYE + np.roll(EYE, step, 0)) / 2 for step in (1, 2, 4)],
}


def topology(graph: str, folder: Path) -> str:
    if graph != "one-way":
        return graph
    file = folder / "edges.txt"
    file.write_text("".join(f"{node} > {other}\n" for node, receivers in OUT_NEIGHBOURS.items() for other in receivers))
    return str(file)


def push_weights(trained: Trained) -> list[float]:
    return [sync.notes()["push_weight"] for sync in trained.syncs]


@pytest.mark.parametrize("graph", GRAPHS)
def test_fifty_steps_match_the_reference(graph: str, tmp_path: Path) -> None:
    """Assran et al. 2019, algorithm 1."""
    x = z = start()
    w = np.ones((REPLICAS, 1))
    for step in range(1, STEPS + 1):
        a = GRAPHS[graph][(step - 1) % len(GRAPHS[graph])]
        x = a @ (x - RATE * gradients(z, step))
        w = a @ w
        z = x / w
    ours = make_replicas(sync="sgp", topology=topology(graph, tmp_path)).run_steps(range(1, STEPS + 1))
    np.testing.assert_allclose(ours.x, z, atol=1e-10)
    np.testing.assert_allclose(push_weights(ours), w[:, 0])
    assert np.abs(z - start()).max() > 0.1, "it has learnt something"
    assert (np.ptp(w) > 0.5) == (graph == "one-way")


def run_delayed_steps(trained: Trained, steps: range, tau: int) -> Trained:
    """Train with each push applied tau updates late, adding the local updates made in between."""
    for first in steps[::tau]:
        before = dict(trained.replicas.models)
        x = trained.x
        for step in range(first, first + tau):
            x = x - RATE * gradients(x, step)
        trained.replicas.mix(trained.syncs, first, RATE)
        mixed = trained.replicas.models
        trained.replicas.models = {n: mixed[n] + (torch.from_numpy(x[n]) - before[n]) for n in before}
    return trained


@pytest.mark.parametrize("tau", [1, 3])
@pytest.mark.parametrize("graph", GRAPHS)
def test_osgp_matches_the_reference_with_a_delay_of_tau_steps(graph: str, tau: int, tmp_path: Path) -> None:
    x = z = start()
    w = np.ones((REPLICAS, 1))
    for push in range(16):
        a = GRAPHS[graph][push % len(GRAPHS[graph])]
        moves = np.zeros_like(x)
        for step in range(1 + push * tau, 1 + (push + 1) * tau):
            moves = moves - RATE * gradients(z + moves, step)
        pushed = a @ x
        w = a @ w
        x = pushed + moves
        z = pushed / w + moves
    ours = make_replicas(sync="osgp", overlap_steps=tau, topology=topology(graph, tmp_path))
    assert (ours.syncs[0].timing, ours.syncs[0].every) == ("alongside", tau)
    run_delayed_steps(ours, range(1, 1 + 16 * tau), tau)
    np.testing.assert_allclose(ours.x, z, atol=1e-10)
    np.testing.assert_allclose(ours.replicas.settle(ours.syncs), np.tile(x.mean(0), (REPLICAS, 1)), atol=1e-10)
    assert np.abs(z - start()).max() > 0.1, "it has learnt something"


def test_push_sum_conserves_mass_and_converges_to_the_mean(tmp_path: Path) -> None:
    x = apart()
    trained = make_replicas(sync="sgp", topology=topology("one-way", tmp_path))
    trained.replicas.models = dict(enumerate(torch.from_numpy(x.copy())))
    for step in range(1, 101):
        trained.replicas.mix(trained.syncs, step, 0.0)
        w = push_weights(trained)
        assert sum(w) == pytest.approx(REPLICAS)
        np.testing.assert_allclose(w @ trained.x, x.sum(0), atol=1e-10)
    np.testing.assert_allclose(trained.x, np.tile(x.mean(0), (REPLICAS, 1)), atol=1e-6)


def test_settle_gives_the_weights_of_the_mean_gradients(tmp_path: Path) -> None:
    trained = make_replicas(sync="sgp", topology=topology("one-way", tmp_path))
    expected = start()[0]
    for step in range(1, 20):
        expected = expected - RATE * gradients(trained.x, step).mean(0)
        trained.run_steps(range(step, step + 1))
    for settled in trained.replicas.settle(trained.syncs):
        np.testing.assert_allclose(settled, expected, atol=1e-12)
    assert np.abs(trained.x.mean(0) - expected).max() > 1e-4, "z alone would not tell"


def test_state_appended_to_the_weights_is_debiased_too(tmp_path: Path) -> None:
    """Running statistics that are equal on all replicas stay so, although the rows do not sum to 1."""
    trained = make_replicas(sync="sgp", topology=topology("one-way", tmp_path))
    trained.replicas.models = {n: torch.cat([x, x.new_tensor([3.0])]) for n, x in trained.replicas.models.items()}
    for step in range(1, 20):
        for n, x in trained.replicas.models.items():
            x[:-1] -= 0.1 * n
        trained.replicas.mix(trained.syncs, step, RATE)
    np.testing.assert_allclose(trained.x[:, -1], 3.0)


def test_graph_that_is_not_strongly_connected_is_rejected(tmp_path: Path) -> None:
    file = tmp_path / "edges.txt"
    file.write_text("0 1\n1 > 2\n")
    with pytest.raises(UserError) as error:
        make_synchroniser(Settings(sync="sgp", topology=str(file))).describe(1, 3)
    assert str(error.value) == f"--topology {file}: pipelines 0 and 2 are not connected in both directions"


@thorough
@pytest.mark.integration
def test_osgp_job_overlaps_pushes_with_updates(tmp_path: Path) -> None:
    """The push-sum weight w does not stay 1 on this graph; there are two updates per push."""
    file = tmp_path / "edges.txt"
    file.write_text("0 > 1\n1 > 2\n2 > 0\n0 > 2\n")
    options: dict[str, Any] = {"task": {"train_size": 72}, "batch_size": 4, "pipeline": "dp", "microbatches": None}
    options |= {"launcher": "threads", "epochs": 1, "sync": "osgp", "overlap_steps": 2, "topology": str(file)}
    assert f"{file} of 3: spectral gap " in heturun(tmp_path / "job", "local_1x3", **options)
    assert summary(tmp_path / "job")["ranks"][0]["mixing"]["groups_of_3"] == 3
