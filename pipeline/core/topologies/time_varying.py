"""Time-varying topologies: each maps the number of replicas to a cycle of mixing matrices.

    one-peer exponential of 4          base-k of 5, k = 2                                two trees of 6
    0-1 1-2 2-3 3-0 │ 0-2 1-3          0-1 2-3 │ 0-2 1-3 │ 4-0 │ 0-1 2-3 │ 0-2 1-3       4 above 2 6 │ 3 above 5 1

One cycle gives every replica the exact mean: for base-k always, for one-peer exponential if n is a power of 2.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence

from pipeline.core.topologies.matrices import graph_of, metropolis
from pipeline.core.topologies.static import Matrices

Pairs = dict[tuple[int, int], float]  # the off-diagonal weights of one step, in both directions


def one_peer_exponential(nodes: int) -> Matrices:
    """Return matrices in which each node averages with the one 1, 2, 4 ... places before it (Ying et al., NeurIPS
    2021).
    """
    if nodes == 1:
        return (({0: 1.0},),)
    steps = [1 << power for power in range((nodes - 1).bit_length())]
    return tuple(tuple({node: 0.5, (node - step) % nodes: 0.5} for node in range(nodes)) for step in steps)


def binary_trees(nodes: int) -> Matrices:
    """Return two binary trees such that every node is a leaf in at least one.

    Sanders, Speck and Träff, "Two-tree algorithms for full bandwidth broadcast", 2009. The leaves of the first tree are
    at odd positions, counted from 1. The second is its mirror image, or the first shifted by one if n is odd.
    """
    first = [(place - 1, _parent(place, nodes) - 1) for place in range(1, nodes + 1) if _parent(place, nodes)]
    mirrored = [(nodes - 1 - one, nodes - 1 - other) for one, other in first]
    shifted = [((one + 1) % nodes, (other + 1) % nodes) for one, other in first]
    return tuple(metropolis(graph_of(nodes, edges)) for edges in (first, shifted if nodes % 2 else mirrored))


def _parent(place: int, nodes: int) -> int:
    """Return the parent of a 1-based position, whose height is its number of trailing zero bits; 0 for the root."""
    low = place & -place
    if place == low and 2 * place > nodes:
        return 0
    above = (place - low) | 2 * low
    return above if above <= nodes else _parent(above, nodes)


def base_k(nodes: int, base: int) -> Matrices | None:
    """Return the base-k graph: finite-time consensus for any node count, with fewer than `base` neighbours per step.

    Takezawa, Sato, Bao, Niwa, Yamada, "Beyond Exponential Graph", NeurIPS 2023, algorithms 1 to 3.
    """
    if base < 2:
        return None
    all_nodes = range(nodes)
    candidates = [_by_digits(all_nodes, base)]
    smooth = max(size for size in range(1, nodes + 1) if nodes % size == 0 and _factors(size, base) is not None)
    if 1 < smooth < nodes:  # first within equal parts, then across them
        parts = [range(start, nodes, smooth) for start in range(smooth)]
        inside = [_merge(steps) for steps in zip(*(_by_digits(part, base) for part in parts), strict=True)]
        rows = [range(start, start + smooth) for start in range(0, nodes, smooth)]
        across = [_merge(steps) for steps in zip(*(_averages(row, base) for row in rows), strict=True)]
        candidates.append(inside + across)
    return tuple(_matrix(nodes, step) for step in min(candidates, key=len)) or (({0: 1.0},),)


def _by_digits(nodes: Sequence[int], base: int) -> list[Pairs]:
    """Return the steps of the simple base-k graph: average within blocks, between blocks, and within blocks again.

    There is one block of a * base^e nodes for each digit a of the node count. From the largest block on, every node of
    the later blocks is paired with one node in each base^e-sized part of the current block. Afterwards both the current
    block and the later ones together have the global mean.
    """
    if _factors(len(nodes), base) is not None:
        return _averages(nodes, base)
    blocks = _blocks(nodes, base)
    alone = [_averages(block, base) for block, _ in blocks]
    steps: defaultdict[int, Pairs] = defaultdict(dict)
    for before in alone:
        _add(steps, 0, before)
    first = max(map(len, alone))
    for turn, (block, power) in enumerate(blocks[:-1]):
        later = [node for other, _ in blocks[turn + 1 :] for node in other]
        digit = len(block) // power
        weight = len(block) / (len(block) + len(later)) / digit
        met = [(node, block[part * power + at]) for at, node in enumerate(later) for part in range(digit)]
        _add(steps, first + turn, [{pair: weight for one, other in met for pair in ((one, other), (other, one))}])
        for part in range(digit):
            _add(steps, first + turn + 1, _averages(block[part * power : (part + 1) * power], base))
    return [steps[turn] for turn in range(max(steps) + 1)]


def _blocks(nodes: Sequence[int], base: int) -> list[tuple[Sequence[int], int]]:
    """Split nodes by the digits of their count, highest first, into pairs (block of a * base^e nodes, base^e)."""
    blocks = []
    power = 1
    start = 0
    while power * base <= len(nodes):
        power *= base
    while start < len(nodes):
        size = (len(nodes) - start) // power * power
        if size:
            blocks.append((nodes[start : start + size], power))
        start = start + size
        power = power // base
    return blocks


def _averages(nodes: Sequence[int], base: int) -> list[Pairs]:
    """Return the steps of a hyper-hypercube: groups of at most `base` nodes average until all nodes agree."""
    steps = []
    stride = 1
    for side in _factors(len(nodes), base) or ():
        firsts = [at for at in range(len(nodes)) if at // stride % side == 0]
        groups = [nodes[at : at + side * stride : stride] for at in firsts]
        steps.append({(one, other): 1 / side for group in groups for one in group for other in group if one != other})
        stride *= side
    return steps


def _factors(number: int, most: int) -> list[int] | None:
    """Return the shortest factorisation of `number` into factors of at most `most`; None if there is none.

    >>> _factors(12, 4), _factors(16, 2), _factors(10, 4), _factors(1, 2)
    ([4, 3], [2, 2, 2, 2], None, [])
    """
    if number <= most:
        return [number] if number > 1 else []
    rests = {side: _factors(number // side, most) for side in range(most, 1, -1) if number % side == 0}
    factorisations = [[side, *rest] for side, rest in rests.items() if rest is not None]
    return min(factorisations, key=len, default=None)


def _add(steps: defaultdict[int, Pairs], start: int, more: Iterable[Pairs]) -> None:
    for turn, weights in enumerate(more, start):
        steps[turn] |= weights


def _merge(steps: Iterable[Pairs]) -> Pairs:
    return {pair: weight for step in steps for pair, weight in step.items()}


def _matrix(nodes: int, weights: Pairs) -> tuple[dict[int, float], ...]:
    """Build a mixing matrix from off-diagonal weights; the diagonal gets the remainder of each row."""
    rows: list[dict[int, float]] = [{node: 1.0} for node in range(nodes)]
    for (one, other), weight in weights.items():
        rows[one][other] = weight
        rows[one][one] -= weight
    return tuple({other: weight for other, weight in row.items() if weight > 1e-12} for row in rows)
