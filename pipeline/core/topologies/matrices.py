"""Mixing matrices: how much of each other's weights replicas take when they gossip.

    ring of 4     0    1    2    3
            0    1/3  1/3   .   1/3      x_i <- sum_j W[i][j] x_j
            1    1/3  1/3  1/3   .       rows sum to 1:     who agrees goes on agreeing
            2     .   1/3  1/3  1/3      columns sum to 1:  the mean is kept
            3    1/3   .   1/3  1/3

Some graphs change from step to step: then there is a matrix for each, by turns.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import pairwise
from math import isclose
from typing import Literal

Graph = tuple[frozenset[int], ...]  # whom each node hears, from 0; itself too where a walker may stay
Matrix = tuple[Mapping[int, float], ...]  # a row for each node: what it takes of whom; the rest is 0
Trait = Literal["balanced", "symmetric", "static", "tree"]


def graph_of(nodes: int, edges: Iterable[tuple[int, int]], *, stay: bool = True) -> Graph:
    """Edges both ways; every node hears itself too, unless it is not to `stay`.

    >>> [sorted(heard) for heard in graph_of(3, [(0, 1), (1, 2)])]
    [[0, 1], [0, 1, 2], [1, 2]]
    """
    heard: list[set[int]] = [{node} if stay else set() for node in range(nodes)]
    for one, other in edges:
        heard[one].add(other)
        heard[other].add(one)
    return tuple(map(frozenset, heard))


def metropolis(graph: Graph) -> Matrix:
    """Metropolis-Hastings weights of a graph that goes both ways: symmetric, and all rows and columns sum to 1.

    w_ij = min(1 / d_i, 1 / d_j) between neighbours, where d counts whom a node hears; what is left is w_ii.
    """
    rows = []
    for node, heard in enumerate(graph):
        row = {other: 1 / max(len(heard), len(graph[other])) for other in sorted(heard - {node})}
        left = 1 - sum(row.values())
        rows.append({node: left, **row} if left > 1e-12 else row)
    return tuple(rows)


def column_stochastic(graph: Graph) -> Matrix:
    """Every node gives all who hear it, itself too, as much of what it has: columns sum to 1, rows need not."""
    listeners = [1 + sum(node in heard - {other} for other, heard in enumerate(graph)) for node in range(len(graph))]
    return tuple({other: 1 / listeners[other] for other in sorted(heard | {node})} for node, heard in enumerate(graph))


def without(graph: Graph, gone: Collection[int]) -> Graph:
    """The graph of those who are left, numbered anew; those who met through a node that goes meet in a row.

    So what was connected stays so, a ring stays a ring, and a tree a tree.
    """
    heard = [set(each) for each in graph]
    for node in sorted(gone):
        around = sorted((heard[node] | {other for other, each in enumerate(heard) if node in each}) - {node})
        for one, other in pairwise(around):
            heard[one].add(other)
            heard[other].add(one)
        heard[node] = set()
        for each in heard:
            each.discard(node)
    left = [node for node in range(len(graph)) if node not in gone]
    place = {node: at for at, node in enumerate(left)}
    return tuple(frozenset(place[other] for other in heard[node]) for node in left)


def is_undirected(graph: Graph) -> bool:
    """Whether those who hear each other all do so mutually."""
    return all(node in graph[other] for node, heard in enumerate(graph) for other in heard)


def reachable(graph: Graph, start: int = 0) -> frozenset[int]:
    """Whomever this node hears, directly or through others, and itself."""
    found, new = {start}, [start]
    while new:
        further = graph[new.pop()] - found
        found |= further
        new += further
    return frozenset(found)


def traits(matrices: Sequence[Matrix]) -> frozenset[Trait]:
    """What an algorithm may count on.

    balanced: rows and columns sum to 1. symmetric: W = W^T. static: there is one matrix. tree: every one is that of a
    tree, so that two nodes are connected in one way.
    """
    found: dict[Trait, bool] = {
        "balanced": all(map(_is_balanced, matrices)),
        "symmetric": all(map(_is_symmetric, matrices)),
        "static": len(matrices) == 1,
        "tree": all(map(_is_tree, matrices)),
    }
    return frozenset(trait for trait, has in found.items() if has)


def is_uniform(matrix: Matrix) -> bool:
    """Whether everybody takes as much of everybody: one step makes all equal to the mean."""
    return all(len(row) == len(matrix) and isclose(min(row.values()), max(row.values())) for row in matrix)


def _is_balanced(matrix: Matrix) -> bool:
    columns = [0.0] * len(matrix)
    for row in matrix:
        for node, weight in row.items():
            columns[node] += weight
    return all(isclose(total, 1) for total in (*columns, *(sum(row.values()) for row in matrix)))


def _is_symmetric(matrix: Matrix) -> bool:
    return all(
        isclose(matrix[other].get(node, 0.0), weight)
        for node, row in enumerate(matrix)
        for other, weight in row.items()
    )


def _is_tree(matrix: Matrix) -> bool:
    graph = tuple(frozenset(row) - {node} for node, row in enumerate(matrix))
    edges = sum(map(len, graph)) / 2
    return is_undirected(graph) and edges == len(graph) - 1 and len(reachable(graph)) == len(graph)
