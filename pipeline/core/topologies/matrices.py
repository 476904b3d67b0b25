"""Mixing matrices: the weights with which replicas average their neighbours' parameters in gossip.

    ring of 4     0    1    2    3
            0    1/3  1/3   .   1/3      x_i <- sum_j W[i][j] x_j
            1    1/3  1/3  1/3   .       rows sum to 1:     consensus is a fixed point
            2     .   1/3  1/3  1/3      columns sum to 1:  the mean is preserved
            3    1/3   .   1/3  1/3

A time-varying topology is a sequence of matrices that is used cyclically.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import pairwise
from math import isclose
from typing import Literal

Graph = tuple[frozenset[int], ...]  # the in-neighbours of each node, including the node itself if it has a self-loop
Matrix = tuple[Mapping[int, float], ...]  # sparse rows: in-neighbour -> weight
Trait = Literal["balanced", "symmetric", "static", "tree"]


def graph_of(nodes: int, edges: Iterable[tuple[int, int]], *, stay: bool = True) -> Graph:
    """Build an undirected graph from edges; with `stay`, every node also gets a self-loop.

    >>> [sorted(sources) for sources in graph_of(3, [(0, 1), (1, 2)])]
    [[0, 1], [0, 1, 2], [1, 2]]
    """
    sources: list[set[int]] = [{node} if stay else set() for node in range(nodes)]
    for one, other in edges:
        sources[one].add(other)
        sources[other].add(one)
    return tuple(map(frozenset, sources))


def metropolis(graph: Graph) -> Matrix:
    """Return the Metropolis-Hastings weights of an undirected graph: a symmetric, doubly stochastic matrix.

    w_ij = min(1 / d_i, 1 / d_j) between neighbours, where the degree d includes a self-loop; w_ii is the remainder.
    """
    rows = []
    for node, sources in enumerate(graph):
        row = {other: 1 / max(len(sources), len(graph[other])) for other in sorted(sources - {node})}
        left = 1 - sum(row.values())
        rows.append({node: left, **row} if left > 1e-12 else row)
    return tuple(rows)


def column_stochastic(graph: Graph) -> Matrix:
    """Return a matrix in which each node splits its value equally among itself and its out-neighbours.

    Columns sum to 1; rows need not.
    """
    out_degrees = [
        1 + sum(node in sources - {other} for other, sources in enumerate(graph)) for node in range(len(graph))
    ]
    return tuple(
        {other: 1 / out_degrees[other] for other in sorted(sources | {node})} for node, sources in enumerate(graph)
    )


def without(graph: Graph, gone: Collection[int]) -> Graph:
    """Remove nodes from a graph and renumber the rest; the neighbours of a removed node are joined in a path.

    A connected graph thus stays connected, a ring stays a ring, and a tree stays a tree.
    """
    sources = [set(node_sources) for node_sources in graph]
    for node in sorted(gone):
        neighbours = sorted(
            (sources[node] | {other for other, node_sources in enumerate(sources) if node in node_sources}) - {node}
        )
        for one, other in pairwise(neighbours):
            sources[one].add(other)
            sources[other].add(one)
        sources[node] = set()
        for node_sources in sources:
            node_sources.discard(node)
    left = [node for node in range(len(graph)) if node not in gone]
    place = {node: at for at, node in enumerate(left)}
    return tuple(frozenset(place[other] for other in sources[node]) for node in left)


def is_undirected(graph: Graph) -> bool:
    """Return whether every edge has its reverse."""
    return all(node in graph[other] for node, sources in enumerate(graph) for other in sources)


def reachable(graph: Graph, start: int = 0) -> frozenset[int]:
    """Return `start` and all nodes that it receives from, directly or indirectly."""
    reached = {start}
    new = [start]
    while new:
        further = graph[new.pop()] - reached
        reached |= further
        new += further
    return frozenset(reached)


def traits(matrices: Sequence[Matrix]) -> frozenset[Trait]:
    """Return the properties of a topology that an algorithm may require.

    balanced     rows and columns sum to 1
    symmetric    W = W^T
    static       there is only one matrix
    tree         the graph of every matrix is a tree
    """
    has_trait: dict[Trait, bool] = {
        "balanced": all(map(_is_balanced, matrices)),
        "symmetric": all(map(_is_symmetric, matrices)),
        "static": len(matrices) == 1,
        "tree": all(map(_is_tree, matrices)),
    }
    return frozenset(trait for trait, has in has_trait.items() if has)


def is_uniform(matrix: Matrix) -> bool:
    """Return whether all weights are equal, so that one step gives every node the mean."""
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
