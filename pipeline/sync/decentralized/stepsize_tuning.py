"""Grid search for the consensus step size, by running pure gossip for all replicas in one process.

    distance to the mean
       |            o
     1 |o  o  o  o           gamma too large
       |*  .  .
       |   *     .  .        too small
       |      *  *  *        best: the smallest final distance
       +-------------- round

As in a job, the replicas start with equal weights and exact estimates; then each is given random weights.
"""

from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import Any

import torch
from torch import Size, Tensor

from pipeline.core.peers import Group
from pipeline.core.topologies.matrices import Matrix
from pipeline.sync.comm_ops import Average, Exchange, Locate, ReplicaContext, Request
from pipeline.sync.protocol import BaseSynchroniser, Part

GRID = (1.0, 0.7, 0.5, 0.35, 0.25, 0.15, 0.1, 0.05, 0.02, 0.01)
ROUNDS = 100
SHAPE = Size((32, 32))  # shape of the replicas' only parameter; low-rank compressors need a matrix
AGREED = 1e-6  # consensus threshold, relative to the initial distance: the limit of float32
DIVERGED = 1e3


def distances_by_stepsize(
    make: Callable[[float], BaseSynchroniser], replicas: int, *, stepsizes: Sequence[float] = GRID, rounds: int = ROUNDS
) -> dict[float, list[float]]:
    """Return `distances` for every gamma, from the same random weights.

    Args:
        make: builds one replica's synchroniser with that gamma.
    """
    x = torch.randn(replicas, *SHAPE, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    return {gamma: distances([make(gamma) for _ in range(replicas)], x, rounds) for gamma in stepsizes}


def best_stepsize(distances: Mapping[float, Sequence[float]]) -> float | None:
    """Return the gamma with the smallest final distance, or the first to reach consensus; None if none converges.

    >>> best_stepsize({1.0: [2.0, 4.0], 0.5: [0.5, 0.2], 0.1: [0.9, 0.8]})
    0.5
    """

    def convergence(gamma: float) -> tuple[int, float]:
        """Return the number of rounds until lasting consensus, and the final distance."""
        apart = (number for number, distance in enumerate(distances[gamma], 1) if distance > AGREED)
        return max(apart, default=0), distances[gamma][-1]

    best = min(distances, key=convergence)
    return best if distances[best][-1] < 1 else None


def distances(syncs: Sequence[BaseSynchroniser], x: Tensor, rounds: int) -> list[float]:
    """Return |X - mean| after every round, relative to its initial value; inf once it has grown 1000-fold.

    Args:
        syncs: one fresh synchroniser per replica.
        x: (replicas, ...), one parameter of any shape per replica.
    """
    shape = x.shape[1:]
    x = x.flatten(1)
    zeros = torch.zeros_like(x)
    for sync, start in zip(syncs, zeros, strict=True):
        sync.begin(start, (Part("x", shape, 0),))
    mix_all(syncs, list(zeros), 1)
    first = _spread(x)
    models = list(x)
    distances = list[float]()
    for step in range(2, rounds + 2):
        models = mix_all(syncs, models, step)
        distances.append(_spread(torch.stack(models)) / first)
        if not distances[-1] < DIVERGED:
            return distances[:-1] + [inf] * (rounds + 2 - step)
    return distances


def _spread(x: Tensor) -> float:
    return float((x - x.mean(0)).norm())


def mix_all(syncs: Sequence[BaseSynchroniser], models: Sequence[Tensor], step: int) -> list[Tensor]:
    """Return all replicas' weights after one `mix` at learning rate 0, without faults.

    The generators run in lockstep: at each turn they make the same kind of request, or have finished.
    """
    group = Group(step, tuple(range(len(models))))
    generators = [sync.mix(x, step, group, learning_rate=0.0) for sync, x in zip(syncs, models, strict=True)]
    mixed: dict[int, Tensor] = {}
    answers: dict[int, Any] = dict.fromkeys(group.members)
    while answers:
        requests: dict[int, Request] = {}
        for replica, answer in answers.items():
            try:
                requests[replica] = generators[replica].send(answer)
            except StopIteration as end:
                mixed[replica] = end.value
        answers = {replica: _reply(replica, requests, group) for replica in requests}
    return [mixed[replica] for replica in group.members]


def _reply(replica: int, requests: Mapping[int, Request], group: Group) -> Any:
    request = requests[replica]
    if isinstance(request, Locate):
        return ReplicaContext(0, replica, group.members)
    if isinstance(request, Average):
        return torch.stack([other.x for other in _requests_of(Average, requests, request.group.members)]).mean(0)
    if isinstance(request, Exchange):
        peers = list(request.payloads)
        return {
            p: other.payloads[replica] for p, other in zip(peers, _requests_of(Exchange, requests, peers), strict=True)
        }
    raise ValueError(f"{type(request).__name__}: step-size tuning supports only gossip requests")


def _requests_of[R](kind: type[R], requests: Mapping[int, Request], replicas: Sequence[int]) -> list[R]:
    """Return these replicas' requests, which must all be of this kind."""
    matching = [request for request in map(requests.get, replicas) if isinstance(request, kind)]
    assert len(matching) == len(replicas), "replicas make the same requests in lockstep"
    return matching


def proven_stepsize(matrix: Matrix, contraction: float) -> float:
    """Return the gamma at which CHOCO-Gossip provably converges; it is far below the best gamma in practice.

    Koloskova, Stich, Jaggi, ICML 2019, theorem 2, with the spectral gap d of W, b = |I - W|_2, and the compressor's
    contraction factor w:

        gamma = d^2 w / (16 d + d^2 + 4 b^2 + 2 d b^2 - 8 d w)        |X - mean|^2 <= (1 - d^2 w / 82)^rounds ...

    Args:
        matrix: W, symmetric.
        contraction: w.
    """
    d, b = spectrum(matrix)
    return d**2 * contraction / (16 * d + d**2 + 4 * b**2 + 2 * d * b**2 - 8 * d * contraction)


def spectrum(matrix: Matrix) -> tuple[float, float]:
    """Return the spectral gap of a symmetric mixing matrix W, 1 - |second eigenvalue|, and |I - W|_2."""
    dense = [[row.get(other, 0.0) for other in range(len(matrix))] for row in matrix]
    values = torch.linalg.eigvalsh(torch.tensor(dense, dtype=torch.float64))  # ascending; the last is 1
    return 1 - float(values[:-1].abs().max()), 1 - float(values[0])
