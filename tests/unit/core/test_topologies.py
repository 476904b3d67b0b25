"""Gossip topologies: mixing matrices preserve the mean and stay connected at any size, also after replicas fail."""

from functools import reduce
from math import isqrt
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from numpy.typing import NDArray

from pipeline.core.topologies.matrices import Matrix, column_stochastic, graph_of, is_uniform, traits, without
from pipeline.core.topologies.registry import TOPOLOGIES
from pipeline.core.topologies.topology import read_topology
from pipeline.errors import UserError

MAX_REPLICAS = 64
DIRECTED = ("exponential", "one-peer-exponential")
Dense = NDArray[np.float64]


def dense(matrix: Matrix) -> Dense:
    whole = np.zeros((len(matrix), len(matrix)))
    for node, row in enumerate(matrix):
        for other, weight in row.items():
            whole[node, other] = weight
    return whole


def mixing_matrices(name: str, pipelines: int) -> list[Dense]:
    return [dense(matrix) for matrix in read_topology(name).of(pipelines)]


def sizes(name: str) -> list[int]:
    """Return the replica counts, up to 64, for which the topology is defined."""
    found = []
    for pipelines in range(2, MAX_REPLICAS + 1):
        try:
            read_topology(name).of(pipelines)
        except UserError:
            continue
        found.append(pipelines)
    return found


def spectral_gap(whole: Dense) -> float:
    return float(1 - np.sort(np.abs(np.linalg.eigvals(whole)))[-2])


PRIMES = [n for n in range(2, MAX_REPLICAS + 1) if all(n % d for d in range(2, isqrt(n) + 1))]
RESTRICTED_SIZES: dict[str, list[int]] = {
    "torus": [n for n in range(2, MAX_REPLICAS + 1) if n not in PRIMES],
    "hypercube": [2, 4, 8, 16, 32, 64],
    "expander": PRIMES,
    "margulis-expander": [4, 9, 16, 25, 36, 49, 64],
    "social": [32],
    "random-regular:3": [n for n in range(2, MAX_REPLICAS + 1) if n <= 4 or n % 2 == 0],
}


@pytest.mark.parametrize("name", [*TOPOLOGIES, "base-k:3", "base-k:5", "random-regular:3"])
def test_mixing_matrices_are_doubly_stochastic_and_connected(name: str) -> None:
    supported = sizes(name)
    assert supported == RESTRICTED_SIZES.get(name, list(range(2, MAX_REPLICAS + 1)))
    for pipelines in supported:
        matrices = mixing_matrices(name, pipelines)
        for whole in matrices:
            assert (whole >= 0).all()
            np.testing.assert_allclose(whole.sum(0), 1)
            np.testing.assert_allclose(whole.sum(1), 1)
            assert name in DIRECTED or np.allclose(whole, whole.T)
        adjacency = reduce(np.add, matrices) > 0
        assert (np.linalg.matrix_power(adjacency.astype(float), pipelines) > 0).all()


def test_spectral_gaps_match_the_papers() -> None:
    """Compare with CHOCO-SGD's ring, torus, expander and social network (its code's 2 x 2 torus loses weight)."""
    expected = {
        "ring": {4: 0.667, 8: 0.195, 16: 0.0507, 36: 0.0101, 64: 0.0032},
        "torus": {9: 0.6, 12: 0.4, 16: 0.4, 32: 0.117, 36: 0.2, 64: 0.117},
        "margulis-expander": {9: 0.6, 16: 0.46, 25: 0.31, 36: 0.35},
        "social": {32: 0.0903},
        "complete": {5: 1.0},
    }
    for name, gaps in expected.items():
        for pipelines, gap in gaps.items():
            (whole,) = mixing_matrices(name, pipelines)
            assert spectral_gap(whole) == pytest.approx(gap, abs=0.005 if name.startswith("marg") else 0.0006)


def test_expander_has_uniform_weights_of_one_third() -> None:
    for pipelines in (7, 13, 17, 23, 37, 43, 47):
        (whole,) = mixing_matrices("expander", pipelines)
        assert np.allclose(whole[whole > 0], 1 / 3)


@pytest.mark.parametrize("base", [2, 3, 4, 5])
def test_base_k_reaches_exact_consensus_with_fewer_than_k_peers(base: int) -> None:
    for pipelines in range(1, MAX_REPLICAS + 1):
        matrices = mixing_matrices(f"base-k:{base}", pipelines)
        np.testing.assert_allclose(reduce(np.matmul, reversed(matrices)), 1 / pipelines, atol=1e-12)
        assert all(((whole > 0).sum(1) <= base).all() for whole in matrices), "itself and fewer than `base` others"
    assert [len(mixing_matrices("base-k:2", n)) for n in (2, 4, 5, 6, 7, 8)] == [1, 2, 5, 4, 5, 3]


def test_one_peer_exponential_reaches_exact_consensus_for_powers_of_two() -> None:
    for power in range(1, 7):
        matrices = mixing_matrices("one-peer-exponential", 1 << power)
        assert len(matrices) == power
        np.testing.assert_allclose(reduce(np.matmul, matrices), 1 / (1 << power))
        assert all(((whole > 0).sum(1) == 2).all() for whole in matrices)


def test_every_node_is_a_leaf_in_one_of_the_two_binary_trees() -> None:
    for pipelines in range(2, MAX_REPLICAS + 1):
        matrices = read_topology("binary-trees").of(pipelines)
        assert len(matrices) == 2 and "tree" in traits(matrices)
        degrees = np.array([[len(set(row) - {node}) for node, row in enumerate(matrix)] for matrix in matrices])
        assert degrees.max() <= 3 and (degrees.min(0) == 1).all(), "a leaf in one of them"


def test_traits_classify_the_built_in_topologies() -> None:
    found = {
        name: traits(read_topology(name).of(32 if name == "social" else 4)) for name in TOPOLOGIES if name != "expander"
    }
    assert all("balanced" in traits_ for traits_ in found.values())
    assert {name for name, has in found.items() if "symmetric" not in has} == {*DIRECTED}
    assert {name for name, has in found.items() if "static" not in has} == {
        "binary-trees",
        "one-peer-exponential",
        "base-k",
    }
    assert {name for name, has in found.items() if "tree" in has} == {"binary-trees", "chain", "star"}
    assert is_uniform(read_topology("complete").of(7)[0]) and not is_uniform(read_topology("star").of(3)[0])


@pytest.mark.parametrize(
    ("name", "pipelines", "words"),
    [
        ("hypercube", 6, "not defined for 6 replicas; the nearest valid sizes are 4 and 8"),
        ("torus", 7, "not defined for 7 replicas; the nearest valid sizes are 6 and 8"),
        ("social", 8, "not defined for 8 replicas; the nearest valid sizes are 32"),
        ("social", 33, "not defined for 33 replicas; the nearest valid sizes are 32"),
        ("expander", 8, "not defined for 8 replicas; the nearest valid sizes are 7 and 11"),
        ("rign", 8, "choose from complete, ring, .*, or a FILE of edges; did you mean ring[?]"),
        ("ring:3", 8, "ring takes no parameter; use ring"),
        ("base-k:1", 8, "expected a whole number of at least 2, as in base-k:2"),
    ],
)
def test_invalid_topology_name_or_size_gives_a_one_line_error(name: str, pipelines: int, words: str) -> None:
    with pytest.raises(UserError, match=f"^--topology {name}: {words}$"):
        read_topology(name).of(pipelines)


# ---- after replicas fail


@pytest.mark.parametrize("name", [*TOPOLOGIES, "random-regular:3"])
def test_matrices_among_survivors_are_doubly_stochastic_and_connected(name: str) -> None:
    for left in range(1, 32):
        matrices = [dense(matrix) for matrix in read_topology(name).among(range(32 - left, 32))]
        for whole in matrices:
            assert whole.shape == (left, left)
            np.testing.assert_allclose([whole.sum(0), whole.sum(1)], 1)
        adjacency = reduce(np.add, matrices) > 0
        assert (np.linalg.matrix_power(adjacency.astype(float), left) > 0).all()


@given(st.sets(st.integers(0, 8), max_size=7))
def test_removing_nodes_keeps_a_ring_a_ring_and_a_chain_a_chain(gone: set[int]) -> None:
    left = 9 - len(gone)
    ring = [(node, (node + 1) % 9) for node in range(9)]
    chain = [(node, node + 1) for node in range(8)]
    assert without(graph_of(9, chain), gone) == graph_of(left, chain[: left - 1])
    assert without(graph_of(9, ring), gone) == graph_of(left, [(node, (node + 1) % left) for node in range(left)])


# ---- custom topologies


def test_edge_file_defines_an_undirected_or_directed_topology(tmp_path: Path) -> None:
    path = tmp_path / "racks.txt"
    path.write_text("# two racks\n0 1\n2 3   # the second\n\n1 2\n")
    topology = read_topology(str(path))
    assert topology.of(4) == read_topology("chain").of(4)
    assert topology.among([0, 2, 3]) == read_topology("chain").of(3)
    path.write_text("0>1\n1 > 2\n2 > 0\n0 > 2")
    (matrix,) = read_topology(str(path)).of(3)
    assert matrix == column_stochastic((frozenset({2}), frozenset({0}), frozenset({0, 1})))
    np.testing.assert_allclose(dense(matrix).sum(0), 1)
    assert traits([matrix]) == {"static"}


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("0 1\n1 x", ", line 2: '1 x': expected two pipeline indices, as in 0 1 or 0 > 1"),
        ("0 1 2", ", line 1: '0 1 2': expected two"),
        ("0 1\n3 1", ": pipeline 2 has no edge"),
        ("0 1\n2 3", ": pipelines 0 and 2 are not connected in both directions"),
        ("0 1\n1 > 2\n3 1", ": pipelines 0 and 2 are not connected in both directions"),
        ("0 1\n1 2", ": the graph covers pipelines 0 to 2, but the job has 4"),
    ],
)
def test_invalid_edge_file_is_rejected_with_the_reason(tmp_path: Path, text: str, words: str) -> None:
    path = tmp_path / "edges"
    path.write_text(text)
    with pytest.raises(UserError) as error:
        read_topology(str(path)).of(4)
    assert str(error.value).startswith(f"--topology {path}{words}")
    with pytest.raises(UserError, match=r"cannot be read: .*No such file"):
        read_topology("./none")


def test_topology_can_be_a_plugin_function(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    text = "def row(pipelines): return [(one, one + 1) for one in range(pipelines - 1)]\ndef far(): return [(0, 9)]\n"
    Path("mine.py").write_text(text)
    mine: Any = read_topology("mine.py:row")
    assert mine.of(5) == read_topology("chain").of(5) and mine.among([0, 3, 4]) == read_topology("chain").of(3)
    with pytest.raises(
        UserError, match=r"^--topology mine.py:far: invalid edge \(0, 9\); expected two pipeline indices, 0 to 3$"
    ):
        read_topology("mine.py:far").of(4)
