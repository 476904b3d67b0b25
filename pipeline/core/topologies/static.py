r"""Graphs that stay as they are: functions from the number of replicas to one mixing matrix; None: there is none of it.

ring 0-1-2-3-4-5-0      torus 0-1-2-      star   0      chain 0-1-2      hypercube 2-3
                              | | |             /|\                               | |
                              3-4-5-           1 2 3                              0-1

Which of 14 events each of 18 women attended: a social network of 32 nodes, 89 edges.

Davis, Gardner, Gardner, "Deep South", 1941, figure 3: Natchez, Mississippi, in the thirties.
"""

from __future__ import annotations

from math import isqrt

from pipeline.core.stateless_rng import shuffled
from pipeline.core.topologies.matrices import Graph, Matrix, graph_of, metropolis, reachable

ATTENDED = (
    (1, 2, 3, 4, 5, 6, 8, 9),  # Evelyn Jefferson
    (1, 2, 3, 5, 6, 7, 8),  # Laura Mandeville
    (2, 3, 4, 5, 6, 7, 8, 9),  # Theresa Anderson
    (1, 3, 4, 5, 6, 7, 8),  # Brenda Rogers
    (3, 4, 5, 7),  # Charlotte McDowd
    (3, 5, 6, 8),  # Frances Anderson
    (5, 6, 7, 8),  # Eleanor Nye
    (6, 8, 9),  # Pearl Oglethorpe
    (5, 7, 8, 9),  # Ruth DeSand
    (7, 8, 9, 12),  # Verne Sanderson
    (8, 9, 10, 12),  # Myra Liddell
    (8, 9, 10, 12, 13, 14),  # Katherine Rogers
    (7, 8, 9, 10, 12, 13, 14),  # Sylvia Avondale
    (6, 7, 9, 10, 11, 12, 13, 14),  # Nora Fayette
    (7, 8, 10, 11, 12),  # Helen Lloyd
    (8, 9),  # Dorothy Murchison
    (9, 11),  # Olivia Carleton
    (9, 11),  # Flora Price
)


Matrices = tuple[Matrix, ...]  # of one step after another, by turns
SEED = 32  # of random graphs, which all replicas draw alike


def complete(nodes: int) -> Matrices:
    """Everybody with everybody: the mean, in one step."""
    return (metropolis(graph_of(nodes, [(one, other) for one in range(nodes) for other in range(one)])),)


def ring(nodes: int) -> Matrices:
    return (metropolis(graph_of(nodes, [(node, (node + 1) % nodes) for node in range(nodes)])),)


def chain(nodes: int) -> Matrices:
    return (metropolis(graph_of(nodes, [(node, node + 1) for node in range(nodes - 1)])),)


def star(nodes: int) -> Matrices:
    """All with the first."""
    return (metropolis(graph_of(nodes, [(0, node) for node in range(1, nodes)])),)


def torus(nodes: int) -> Matrices | None:
    """A grid whose rows and columns are rings, as square as it can be; there is none of a prime number."""
    rows = next((side for side in range(isqrt(nodes), 1, -1) if nodes % side == 0), 1)
    if rows == 1 and nodes > 1:
        return None
    columns = nodes // rows
    right = [(node, node // columns * columns + (node + 1) % columns) for node in range(nodes)]
    down = [(node, (node + columns) % nodes) for node in range(nodes)]
    return (metropolis(graph_of(nodes, right + down)),)


def hypercube(nodes: int) -> Matrices | None:
    """Neighbours differ in one binary digit: of a power of 2."""
    if nodes & (nodes - 1):
        return None
    digits = range(nodes.bit_length() - 1)
    return (metropolis(graph_of(nodes, [(node, node ^ 1 << digit) for node in range(nodes) for digit in digits])),)


def exponential(nodes: int) -> Matrices:
    """Each hears those 1, 2, 4, 8 ... places before it: not symmetric, and nobody has more than log2 n neighbours."""
    steps = [1 << power for power in range((nodes - 1).bit_length())]
    weight = 1 / (len(steps) + 1)
    return (tuple({(node - step) % nodes: weight for step in (0, *steps)} for node in range(nodes)),)


def expander(nodes: int) -> Matrices | None:
    """A ring whose nodes also hear their inverse modulo n: of a prime number."""
    if nodes < 2 or any(nodes % factor == 0 for factor in range(2, isqrt(nodes) + 1)):
        return None
    inverse = [0, *(pow(node, -1, nodes) for node in range(1, nodes))]
    edges = [(node, (node + 1) % nodes) for node in range(nodes)] + list(enumerate(inverse))
    return (metropolis(graph_of(nodes, edges, stay=False)),)


def margulis(nodes: int) -> Matrices | None:
    """Margulis' expander of b^2 nodes (x, y): with (x + 2y, y), (x + 2y + 1, y), (x, y + 2x), (x, y + 2x + 1)."""
    side = isqrt(nodes)
    if side * side != nodes:
        return None
    edges = []
    for node in range(nodes):
        x, y = divmod(node, side)
        for more in (0, 1):
            edges += [(node, (x + 2 * y + more) % side * side + y), (node, x * side + (y + 2 * x + more) % side)]
    return (metropolis(graph_of(nodes, edges, stay=False)),)


def social(nodes: int) -> Matrices | None:
    """The 18 women and 14 events of `davis.py`: who was where."""
    edges = [(woman, 17 + event) for woman, events in enumerate(ATTENDED) for event in events]
    return (metropolis(graph_of(32, edges, stay=False)),) if nodes == 32 else None


def random_regular(nodes: int, degree: int) -> Matrices | None:
    """Every node has so many neighbours, drawn at random (all others, where there are no more)."""
    if nodes <= degree + 1:
        return complete(nodes)
    if degree < 2 or nodes * degree % 2:
        return None
    drawn, attempt = None, 0
    while drawn is None or len(reachable(drawn)) < nodes:
        drawn, attempt = _draw_regular(nodes, degree, attempt), attempt + 1
    return (metropolis(drawn),)


def _draw_regular(nodes: int, degree: int, attempt: int) -> Graph | None:
    """Ends of edges are paired at random, and those again that cannot be; None when that goes on for long."""
    ends, edges = [node for node in range(nodes) for _ in range(degree)], set[tuple[int, int]]()
    for turn in range(50):
        order, ends = shuffled(ends, SEED, attempt, turn), []
        for one, other in zip(order[::2], order[1::2], strict=True):
            edge = min(one, other), max(one, other)
            if one == other or edge in edges:
                ends += edge
            else:
                edges.add(edge)
        if not ends:
            return graph_of(nodes, edges)
    return None
