"""Topologies: whatever the number of replicas, mixing keeps their mean, and whoever is lost leaves no gap."""

from __future__ import annotations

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

MOST = 64
ONE_WAY = ("exponential", "one-peer-exponential")
Dense = NDArray[np.float64]


def dense(matrix: Matrix) -> Dense:
    whole = np.zeros((len(matrix), len(matrix)))
    for node, row in enumerate(matrix):
        for other, weight in row.items():
            whole[node, other] = weight
    return whole


def all_of(name: str, pipelines: int) -> list[Dense]:
    return [dense(matrix) for matrix in read_topology(name).of(pipelines)]


def sizes(name: str) -> list[int]:
    """Of how many replicas, up to 64, there is one."""
    found = []
    for pipelines in range(2, MOST + 1):
        try:
            read_topology(name).of(pipelines)
        except UserError:
            continue
        found.append(pipelines)
    return found


def spectral_gap(whole: Dense) -> float:
    return float(1 - np.sort(np.abs(np.linalg.eigvals(whole)))[-2])


PRIMES = [n for n in range(2, MOST + 1) if all(n % d for d in range(2, isqrt(n) + 1))]
OF_SOME: dict[str, list[int]] = {
    "torus": [n for n in range(2, MOST + 1) if n not in PRIMES],
    "hypercube": [2, 4, 8, 16, 32, 64],
    "expander": PRIMES,
    "margulis-expander": [4, 9, 16, 25, 36, 49, 64],
    "social": [32],
    "random-regular:3": [n for n in range(2, MOST + 1) if n <= 4 or n % 2 == 0],
}


@pytest.mark.parametrize("name", [*TOPOLOGIES, "base-k:3", "base-k:5", "random-regular:3"])
def test_every_matrix_keeps_the_mean_and_lets_news_reach_everybody(name: str) -> None:
    there = sizes(name)
    assert there == OF_SOME.get(name, list(range(2, MOST + 1)))
    for pipelines in there:
        matrices = all_of(name, pipelines)
        for whole in matrices:
            assert (whole >= 0).all()
            np.testing.assert_allclose(whole.sum(0), 1)
            np.testing.assert_allclose(whole.sum(1), 1)
            assert name in ONE_WAY or np.allclose(whole, whole.T)
        heard = reduce(np.add, matrices) > 0
        assert (np.linalg.matrix_power(heard.astype(float), pipelines) > 0).all()


def test_spectral_gaps_are_those_of_the_papers() -> None:
    """CHOCO-SGD's rings, tori, its expander and its social network (its code's 2 x 2 torus loses weight)."""
    expected = {
        "ring": {4: 0.667, 8: 0.195, 16: 0.0507, 36: 0.0101, 64: 0.0032},
        "torus": {9: 0.6, 12: 0.4, 16: 0.4, 32: 0.117, 36: 0.2, 64: 0.117},
        "margulis-expander": {9: 0.6, 16: 0.46, 25: 0.31, 36: 0.35},
        "social": {32: 0.0903},
        "complete": {5: 1.0},
    }
    for name, gaps in expected.items():
        for pipelines, gap in gaps.items():
            (whole,) = all_of(name, pipelines)
            assert spectral_gap(whole) == pytest.approx(gap, abs=0.005 if name.startswith("marg") else 0.0006)


def test_an_expander_has_three_equal_neighbours_unless_two_of_them_are_one() -> None:
    for pipelines in (7, 13, 17, 23, 37, 43, 47):
        (whole,) = all_of("expander", pipelines)
        assert np.allclose(whole[whole > 0], 1 / 3)


@pytest.mark.parametrize("base", [2, 3, 4, 5])
def test_base_k_brings_any_number_to_its_mean_with_few_peers(base: int) -> None:
    for pipelines in range(1, MOST + 1):
        matrices = all_of(f"base-k:{base}", pipelines)
        np.testing.assert_allclose(reduce(np.matmul, reversed(matrices)), 1 / pipelines, atol=1e-12)
        assert all(((whole > 0).sum(1) <= base).all() for whole in matrices), "itself and fewer than `base` others"
    assert [len(all_of("base-k:2", n)) for n in (2, 4, 5, 6, 7, 8)] == [1, 2, 5, 4, 5, 3]


def test_one_peer_exponential_graphs_end_in_the_mean_of_a_power_of_two() -> None:
    for power in range(1, 7):
        matrices = all_of("one-peer-exponential", 1 << power)
        assert len(matrices) == power
        np.testing.assert_allclose(reduce(np.matmul, matrices), 1 / (1 << power))
        assert all(((whole > 0).sum(1) == 2).all() for whole in matrices)


def test_two_trees_share_the_work() -> None:
    for pipelines in range(2, MOST + 1):
        matrices = read_topology("binary-trees").of(pipelines)
        assert len(matrices) == 2 and "tree" in traits(matrices)
        degrees = np.array([[len(set(row) - {node}) for node, row in enumerate(matrix)] for matrix in matrices])
        assert degrees.max() <= 3 and (degrees.min(0) == 1).all(), "a leaf in one of them"


def test_what_an_algorithm_may_count_on() -> None:
    found = {
        name: traits(read_topology(name).of(32 if name == "social" else 4)) for name in TOPOLOGIES if name != "expander"
    }
    assert all("balanced" in traits_ for traits_ in found.values())
    assert {name for name, has in found.items() if "symmetric" not in has} == {*ONE_WAY}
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
        ("hypercube", 6, "not defined for 6 replicas; the nearest sizes: 4 and 8"),
        ("torus", 7, "not defined for 7 replicas; the nearest sizes: 6 and 8"),
        ("social", 8, "not defined for 8 replicas; the nearest sizes: 32"),
        ("social", 33, "not defined for 33 replicas; the nearest sizes: 32"),
        ("expander", 8, "not defined for 8 replicas; the nearest sizes: 7 and 11"),
        ("rign", 8, "choose from complete, ring, .*, or a FILE of edges; did you mean ring[?]"),
        ("ring:3", 8, "ring has no number; give ring"),
        ("base-k:1", 8, "expected a whole number from 2 on, as in base-k:2"),
    ],
)
def test_what_there_is_not_is_said_in_one_line(name: str, pipelines: int, words: str) -> None:
    with pytest.raises(UserError, match=f"^--topology {name}: {words}$"):
        read_topology(name).of(pipelines)


# whoever lives


@pytest.mark.parametrize("name", [*TOPOLOGIES, "random-regular:3"])
def test_those_who_are_left_of_any_number_keep_their_mean_and_hear_of_each_other(name: str) -> None:
    for left in range(1, 32):
        matrices = [dense(matrix) for matrix in read_topology(name).among(range(32 - left, 32))]
        for whole in matrices:
            assert whole.shape == (left, left)
            np.testing.assert_allclose([whole.sum(0), whole.sum(1)], 1)
        heard = reduce(np.add, matrices) > 0
        assert (np.linalg.matrix_power(heard.astype(float), left) > 0).all()


@given(st.sets(st.integers(0, 8), max_size=7))
def test_a_graph_without_some_of_its_nodes_is_of_its_kind(gone: set[int]) -> None:
    left = 9 - len(gone)
    ring, chain = [(node, (node + 1) % 9) for node in range(9)], [(node, node + 1) for node in range(8)]
    assert without(graph_of(9, chain), gone) == graph_of(left, chain[: left - 1])
    assert without(graph_of(9, ring), gone) == graph_of(left, [(node, (node + 1) % left) for node in range(left)])


# of one's own


def test_edges_are_read_from_a_file_and_are_those_of_the_pipelines(tmp_path: Path) -> None:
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
        ("0 1\n1 x", ", line 2: '1 x': expected two pipelines, as 0 1 or 0 > 1"),
        ("0 1 2", ", line 1: '0 1 2': expected two"),
        ("0 1\n3 1", ": pipeline 2 has no edge"),
        ("0 1\n2 3", ": pipelines 0 and 2 are not connected in both directions"),
        ("0 1\n1 > 2\n3 1", ": pipelines 0 and 2 are not connected in both directions"),
        ("0 1\n1 2", ": it has pipelines 0 to 2, and there are 4"),
    ],
)
def test_a_mistake_in_a_file_is_one_line(tmp_path: Path, text: str, words: str) -> None:
    path = tmp_path / "edges"
    path.write_text(text)
    with pytest.raises(UserError) as error:
        read_topology(str(path)).of(4)
    assert str(error.value).startswith(f"--topology {path}{words}")
    with pytest.raises(UserError, match=r"it cannot be read: .*No such file"):
        read_topology("./none")


def test_a_topology_may_be_a_function_of_ones_own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    text = "def row(pipelines): return [(one, one + 1) for one in range(pipelines - 1)]\ndef far(): return [(0, 9)]\n"
    Path("mine.py").write_text(text)
    mine: Any = read_topology("mine.py:row")
    assert mine.of(5) == read_topology("chain").of(5) and mine.among([0, 3, 4]) == read_topology("chain").of(3)
    with pytest.raises(UserError, match=r"^--topology mine.py:far gives \(0, 9\): expected two pipelines of 0 to 3$"):
        read_topology("mine.py:far").of(4)
