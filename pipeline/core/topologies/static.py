r"""Static topologies: each maps the number of replicas to one mixing matrix, or to None if it has no such size.

ring 0-1-2-3-4-5-0      torus 0-1-2-      star   0      chain 0-1-2      hypercube 2-3
                              | | |             /|\                               | |
                              3-4-5-           1 2 3                              0-1
"""

from math import isqrt

from pipeline.core.stateless_rng import shuffled
from pipeline.core.topologies.matrices import Graph, Matrix, graph_of, metropolis, reachable

# The Southern Women graph (32 nodes, 89 edges): which of 14 events each of 18 women attended.
# Davis, Gardner and Gardner, "Deep South", 1941, figure 3.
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


Matrices = tuple[Matrix, ...]  # one per step, used cyclically
SEED = 32  # fixed, so that all replicas draw the same random graph


def complete(nodes: int) -> Matrices:
    """Return the complete graph, which gives every node the mean in one step."""
    return (metropolis(graph_of(nodes, [(one, other) for one in range(nodes) for other in range(one)])),)


def ring(nodes: int) -> Matrices:
    return (metropolis(graph_of(nodes, [(node, (node + 1) % nodes) for node in range(nodes)])),)


def chain(nodes: int) -> Matrices:
    return (metropolis(graph_of(nodes, [(node, node + 1) for node in range(nodes - 1)])),)


def star(nodes: int) -> Matrices:
    """Return a star with node 0 at the centre."""
    return (metropolis(graph_of(nodes, [(0, node) for node in range(1, nodes)])),)


def torus(nodes: int) -> Matrices | None:
    """Return a 2D torus that is as square as possible; None for a prime number of nodes."""
    rows = next((side for side in range(isqrt(nodes), 1, -1) if nodes % side == 0), 1)
    if rows == 1 and nodes > 1:
        return None
    columns = nodes // rows
    right = [(node, node // columns * columns + (node + 1) % columns) for node in range(nodes)]
    down = [(node, (node + columns) % nodes) for node in range(nodes)]
    return (metropolis(graph_of(nodes, right + down)),)


def hypercube(nodes: int) -> Matrices | None:
    """Return a hypercube, whose neighbours differ in one bit; None unless the node count is a power of 2."""
    if nodes & (nodes - 1):
        return None
    digits = range(nodes.bit_length() - 1)
    return (metropolis(graph_of(nodes, [(node, node ^ 1 << digit) for node in range(nodes) for digit in digits])),)


def exponential(nodes: int) -> Matrices:
    """Return the directed exponential graph: each node receives from those 1, 2, 4, 8 ... places before it."""
    steps = [1 << power for power in range((nodes - 1).bit_length())]
    weight = 1 / (len(steps) + 1)
    return (tuple({(node - step) % nodes: weight for step in (0, *steps)} for node in range(nodes)),)


def expander(nodes: int) -> Matrices | None:
    """Return a ring with an extra edge from each node to its inverse modulo n; None unless n is prime."""
    if nodes < 2 or any(nodes % factor == 0 for factor in range(2, isqrt(nodes) + 1)):
        return None
    inverse = [0, *(pow(node, -1, nodes) for node in range(1, nodes))]
    edges = [(node, (node + 1) % nodes) for node in range(nodes)] + list(enumerate(inverse))
    return (metropolis(graph_of(nodes, edges, stay=False)),)


def margulis(nodes: int) -> Matrices | None:
    """Return the Margulis expander of b^2 nodes; None for other counts.

    Node (x, y) is joined to (x + 2y, y), (x + 2y + 1, y), (x, y + 2x) and (x, y + 2x + 1), modulo b.
    """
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
    """Return the Southern Women graph (`ATTENDED`); None unless there are 32 nodes."""
    edges = [(woman, 17 + event) for woman, events in enumerate(ATTENDED) for event in events]
    return (metropolis(graph_of(32, edges, stay=False)),) if nodes == 32 else None


def random_regular(nodes: int, degree: int) -> Matrices | None:
    """Return a connected random regular graph, or the complete graph if there are at most `degree` + 1 nodes."""
    if nodes <= degree + 1:
        return complete(nodes)
    if degree < 2 or nodes * degree % 2:
        return None
    drawn = None
    attempt = 0
    while drawn is None or len(reachable(drawn)) < nodes:
        drawn = _draw_regular(nodes, degree, attempt)
        attempt = attempt + 1
    return (metropolis(drawn),)


def _draw_regular(nodes: int, degree: int, attempt: int) -> Graph | None:
    """Pair edge stubs at random, retrying those that form a loop or a duplicate edge; None after 50 rounds."""
    ends = [node for node in range(nodes) for _ in range(degree)]
    edges = set[tuple[int, int]]()
    for turn in range(50):
        order = shuffled(ends, SEED, attempt, turn)
        ends = []
        for one, other in zip(order[::2], order[1::2], strict=True):
            edge = min(one, other), max(one, other)
            if one == other or edge in edges:
                ends += edge
            else:
                edges.add(edge)
        if not ends:
            return graph_of(nodes, edges)
    return None
