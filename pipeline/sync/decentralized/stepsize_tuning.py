"""How fast replicas that nobody trains agree, for every step size of a grid: gossip itself, with all of them here.

    distance to the mean
       |            o
     1 |o  o  o  o           gamma too large
       |*  .  .
       |   *     .  .        too small
       |      *  *  *        best: the nearest in the end
       +-------------- round

As in a job all begin alike, and know it of each other; then each gets random numbers.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import Any, TypeVar

import torch
from torch import Size, Tensor

from pipeline.core.peers import Group
from pipeline.core.topologies.matrices import Matrix
from pipeline.sync.comm_ops import Average, Exchange, Locate, ReplicaContext, Request
from pipeline.sync.protocol import ParameterMixing, Part

GRID = (1.0, 0.7, 0.5, 0.35, 0.25, 0.15, 0.1, 0.05, 0.02, 0.01)
ROUNDS = 100
SHAPE = Size((32, 32))  # of the one parameter that replicas have; compressors of matrices need one
AGREED = 1e-6  # of the first distance: float32 has nothing nearer
DIVERGED = 1e3
R = TypeVar("R")


def distances_by_stepsize(
    make: Callable[[float], ParameterMixing], replicas: int, *, stepsizes: Sequence[float] = GRID, rounds: int = ROUNDS
) -> dict[float, list[float]]:
    """For every gamma the distances of `distances`, from the same random numbers.

    Args:
        make: a synchroniser with that gamma, for one replica.
    """
    x = torch.randn(replicas, *SHAPE, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    return {gamma: distances([make(gamma) for _ in range(replicas)], x, rounds) for gamma in stepsizes}


def best_stepsize(found: Mapping[float, Sequence[float]]) -> float | None:
    """The gamma whose replicas end nearest to each other; of those that agree entirely, the one that did so first.

    None where they do not come nearer with any.

    >>> best_stepsize({1.0: [2.0, 4.0], 0.5: [0.5, 0.2], 0.1: [0.9, 0.8]})
    0.5
    """

    def lasting(gamma: float) -> tuple[int, float]:
        """In how many rounds they have come to agree for good, and how far apart they are in the end."""
        apart = (number for number, distance in enumerate(found[gamma], 1) if distance > AGREED)
        return max(apart, default=0), found[gamma][-1]

    best = min(found, key=lasting)
    return best if found[best][-1] < 1 else None


def distances(syncs: Sequence[ParameterMixing], x: Tensor, rounds: int) -> list[float]:
    """|X - mean| / |X - mean at first| after every round; inf from where it is a thousand times as large.

    Args:
        syncs: of each replica, which have not begun. x: (replicas, ...), a parameter of any shape for each.
    """
    shape, x = x.shape[1:], x.flatten(1)
    alike = torch.zeros_like(x)
    for sync, own in zip(syncs, alike, strict=True):
        sync.begin(own, (Part("x", shape, 0),))
    mix_all(syncs, list(alike), 1)
    first, models, found = _spread(x), list(x), list[float]()
    for step in range(2, rounds + 2):
        models = mix_all(syncs, models, step)
        found.append(_spread(torch.stack(models)) / first)
        if not found[-1] < DIVERGED:
            return found[:-1] + [inf] * (rounds + 2 - step)
    return found


def _spread(x: Tensor) -> float:
    return float((x - x.mean(0)).norm())


def mix_all(syncs: Sequence[ParameterMixing], models: Sequence[Tensor], step: int) -> list[Tensor]:
    """What all replicas make of their weights after an update of rate 0, where nobody is lost or late.

    Their dialogues go on side by side: they ask for the same at the same time, or have come to their ends.
    """
    group = Group(step, tuple(range(len(models))))
    talks = [sync.mix(x, step, group, learning_rate=0.0) for sync, x in zip(syncs, models, strict=True)]
    mixed: dict[int, Tensor] = {}
    answers: dict[int, Any] = dict.fromkeys(group.members)
    while answers:
        asked: dict[int, Request] = {}
        for replica, answer in answers.items():
            try:
                asked[replica] = talks[replica].send(answer)
            except StopIteration as end:
                mixed[replica] = end.value
        answers = {replica: _answer(replica, asked, group) for replica in asked}
    return [mixed[replica] for replica in group.members]


def _answer(replica: int, asked: Mapping[int, Request], group: Group) -> Any:
    request = asked[replica]
    if isinstance(request, Locate):
        return ReplicaContext(0, replica, group.members)
    if isinstance(request, Average):
        return torch.stack([each.x for each in _alike(Average, asked, request.group.members)]).mean(0)
    if isinstance(request, Exchange):
        peers = list(request.payloads)
        return {p: each.payloads[replica] for p, each in zip(peers, _alike(Exchange, asked, peers), strict=True)}
    raise ValueError(f"{type(request).__name__}: only gossip can be tried without a coordinator and servers")


def _alike(kind: type[R], asked: Mapping[int, Request], replicas: Sequence[int]) -> list[R]:
    """What these have asked, which is all of one kind."""
    found = [each for each in map(asked.get, replicas) if isinstance(each, kind)]
    assert len(found) == len(replicas), "they ask for the same at the same time"
    return found


def proven_stepsize(matrix: Matrix, kept: float) -> float:
    """The gamma with which CHOCO-Gossip is proven to converge, whatever the weights; far below what serves best.

    Koloskova, Stich, Jaggi, ICML 2019, theorem 2, with the spectral gap d of W, b = |I - W|_2, and the part w of a
    vector that the compressor keeps at least:

        gamma = d^2 w / (16 d + d^2 + 4 b^2 + 2 d b^2 - 8 d w)        |X - mean|^2 <= (1 - d^2 w / 82)^rounds ...

    Args:
        matrix: W, symmetric. kept: w.
    """
    d, b = spectrum(matrix)
    return d**2 * kept / (16 * d + d**2 + 4 * b**2 + 2 * d * b**2 - 8 * d * kept)


def spectrum(matrix: Matrix) -> tuple[float, float]:
    """The spectral gap of a symmetric mixing matrix W, 1 - |its second eigenvalue|, and |I - W|_2."""
    whole = [[row.get(other, 0.0) for other in range(len(matrix))] for row in matrix]
    values = torch.linalg.eigvalsh(torch.tensor(whole, dtype=torch.float64))  # ascending; the last is 1
    return 1 - float(values[:-1].abs().max()), 1 - float(values[0])
