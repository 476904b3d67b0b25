"""Tuning of the consensus step size of compressed gossip, against the papers and NumPy references."""

from itertools import pairwise

import numpy as np
import pytest
import torch

from pipeline.core.options.value_parsers import parse_stepsize
from pipeline.core.topologies.topology import read_topology
from pipeline.errors import UserError
from pipeline.settings import Settings
from pipeline.sync import make_synchroniser
from pipeline.sync.compression import make_compressor
from pipeline.sync.decentralized.neighbor_estimates import contraction_factor, default_stepsize
from pipeline.sync.decentralized.stepsize_tuning import (
    SHAPE,
    best_stepsize,
    distances,
    distances_by_stepsize,
    mix_all,
    proven_stepsize,
    spectrum,
)
from pipeline.sync.protocol import BaseSynchroniser
from tests.conftest import thorough
from tests.helpers.references.reference_algorithms import COMPRESSORS, ring
from tests.helpers.sync_harness import Replicas


def choco(gamma: float, compressor: str = "sign", topology: str = "ring") -> BaseSynchroniser:
    return make_synchroniser(
        Settings(sync="parallel_choco", compressor=compressor, topology=topology, consensus_stepsize=gamma)
    )


def random_weights(replicas: int = 8) -> torch.Tensor:
    return torch.from_numpy(np.random.default_rng(3).standard_normal((replicas, SHAPE.numel())))


@pytest.mark.parametrize("compressor", COMPRESSORS)
def test_choco_at_its_best_step_size_matches_numpy(compressor: str) -> None:
    """Koloskova, Stich, Jaggi 2019, algorithm 1, with the neighbour estimates starting at zero."""
    found = distances_by_stepsize(lambda g: choco(g, compressor), 8, stepsizes=(1.0, 0.5, 0.1), rounds=30)
    best = best_stepsize(found)
    assert best is not None
    x = random_weights().numpy()
    w = ring()
    public = np.zeros_like(x)
    expected = []
    for _ in range(30):
        public = public + COMPRESSORS[compressor](x - public)
        x = x + best * (w @ public - public)
        expected.append(np.linalg.norm(x - x.mean(0)))
    ours = distances([choco(best, compressor) for _ in x], random_weights(), 30)
    first = np.linalg.norm(random_weights() - random_weights().mean(0))
    np.testing.assert_allclose(ours, np.array(expected) / first, rtol=1e-3)


@pytest.mark.parametrize("settings", [{"sync": "d_psgd", "topology": "base-k"}, {"sync": "parallel_choco"}], ids=str)
def test_mix_all_matches_the_test_harness(settings: dict[str, str]) -> None:
    """The harness drives each generator separately; in base-k some replicas have no neighbour in some rounds."""
    ours, theirs = ([make_synchroniser(Settings(**settings)) for _ in range(5)] for _ in range(2))  # type: ignore[arg-type]
    models = list(random_weights(5))
    replicas = Replicas(list(random_weights(5)))
    for step in range(1, 8):
        models = mix_all(ours, models, step)
        replicas.mix(theirs, step, 0.0)
        assert all(torch.equal(x, replicas.models[n]) for n, x in enumerate(models))


@pytest.mark.parametrize(("topology", "compressor"), [("ring", "sign"), ("ring", "top-k:0.1"), ("complete", "sign")])
def test_proven_step_size_meets_the_theorems_bound(topology: str, compressor: str) -> None:
    """E |X - mean|^2 <= (1 - d^2 w / 82)^rounds (|X - mean|^2 + |X - Y|^2), Y = 0 at first."""
    (matrix,) = read_topology(topology).of(8)
    kept = contraction_factor(make_compressor(compressor, Settings()))
    (gap, _) = spectrum(matrix)
    gamma = proven_stepsize(matrix, kept)
    x = random_weights()
    found = distances([choco(gamma, compressor, topology) for _ in x], x, 60)
    known = float(x.square().sum() / (x - x.mean(0)).square().sum())
    assert all(d**2 <= (1 - gap**2 * kept / 82) ** n * (1 + known) for n, d in enumerate(found, 1))
    assert all(after < before for before, after in pairwise(found)), "and replicas come nearer in every round"


def test_ring_spectrum_matches_the_closed_form() -> None:
    """Eigenvalues (1 + 2 cos(2 pi k / n)) / 3."""
    (matrix,) = read_topology("ring").of(8)
    assert spectrum(matrix) == pytest.approx((2 / 3 * (1 - np.cos(np.pi / 4)), 4 / 3))


@pytest.mark.parametrize("compressor", ["none", "sign", "top-k:0.01", "top-k:0.1", "low-rank"])
def test_default_step_size_reduces_the_consensus_distance(compressor: str) -> None:
    usual = default_stepsize(make_compressor(compressor, Settings()))
    found = distances([choco(usual, compressor) for _ in range(8)], random_weights().view(8, *SHAPE), 60)
    assert found[-1] < 0.6 and max(found) < 1.1


@thorough
def test_auto_picks_the_best_step_size_on_all_replicas() -> None:
    found = distances_by_stepsize(lambda g: choco(g, "top-k:0.01"), 4)
    best = best_stepsize(found)
    assert best is not None and best != default_stepsize(make_compressor("top-k:0.01", Settings()))
    runs = []
    for stepsize in ("auto", best):
        settings = Settings(sync="parallel_choco", compressor="top-k:0.01", consensus_stepsize=stepsize)
        replicas = Replicas(list(random_weights(4)))
        syncs = [make_synchroniser(settings) for _ in range(4)]
        for step in range(1, 6):
            replicas.mix(syncs, step, 0.0)
        runs.append(replicas.models)
    assert all(torch.equal(runs[0][n], runs[1][n]) for n in range(4))
    with pytest.raises(UserError, match=r"^--consensus-stepsize often: expected a number, or auto$"):
        parse_stepsize("often")


def test_diverging_step_size_is_never_chosen() -> None:
    found = distances_by_stepsize(lambda g: choco(g, "top-k:0.01"), 4, stepsizes=(4.0, 0.05), rounds=40)
    assert found[4.0][-1] == np.inf and len(found[4.0]) == len(found[0.05]) == 40
    assert best_stepsize(found) == 0.05
    assert best_stepsize({4.0: found[4.0]}) is None


def test_step_size_that_converges_first_is_chosen() -> None:
    assert best_stepsize({0.3: [0.1, 1e-7, 1e-16], 0.5: [1e-8, 1e-9, 1e-9], 0.7: [1e-9, 1e-3, 1e-2]}) == 0.5
