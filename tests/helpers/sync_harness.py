"""Drive the communication generators of several replicas in one thread, without I/O.

Each generator runs until it yields a request that needs other replicas. Once all have, they are answered together:

    pipeline 0   scope(1) ----.                  Average ----.
    pipeline 1   scope(1) -----+- groups(...) -> Average -----+- mean -> x
    pipeline 2   scope(1) ----'                  Average ----'
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from pipeline.core.peers import Group
from pipeline.core.stateless_rng import draw, shuffled
from pipeline.errors import GroupBroken
from pipeline.sync.comm_ops import Average, Broadcast, CommGenerator, Exchange, Locate, ReplicaContext, Request
from pipeline.sync.protocol import BaseSynchroniser

Grouping = Callable[[Sequence[int], int], "list[tuple[int, ...]]"]


def everyone(waiting: Sequence[int], step: int) -> list[tuple[int, ...]]:
    return [tuple(waiting)]


def pairs(waiting: Sequence[int], step: int) -> list[tuple[int, ...]]:
    """A random perfect matching; an odd one stays alone."""
    order = shuffled(waiting, step)
    return [tuple(sorted(order[at : at + 2])) for at in range(0, len(order), 2)]


def ragged(waiting: Sequence[int], step: int) -> list[tuple[int, ...]]:
    """Two random groups of uneven sizes."""
    order = shuffled(waiting, step)
    cut = 1 + draw(step) % len(order)
    return [tuple(sorted(part)) for part in (order[:cut], order[cut:]) if part]


class Replicas:
    """The flat weights of one stage's replicas, with their hosts and grouping.

    Args:
        models: (n,) each. A one-sided exchange changes the passive replica's weights at once.
        hosts: the host of each pipeline, for groups of scope "host".
        lost: pipelines whose groups break.
    """

    def __init__(
        self,
        models: Sequence[Tensor],
        *,
        groups: Grouping = everyone,
        hosts: Sequence[str] | None = None,
        lost: Collection[int] = (),
    ) -> None:
        self.models = dict(enumerate(models))
        self.groups = groups
        self.lost = lost
        self.hosts = hosts or [""] * len(models)
        self._given = dict(self.models)
        self.rounds: list[tuple[str, tuple[int, ...]]] = []  # (scope, members) of every group, in order

    def mix(self, syncs: BaseSynchroniser | Sequence[BaseSynchroniser], step: int, rate: float = 0.1) -> None:
        """Mix all replicas' weights. Where they changed meanwhile, the result is applied as a correction."""
        self._given = dict(self.models)
        self._syncs = dict(enumerate(syncs)) if isinstance(syncs, Sequence) else dict.fromkeys(self.models, syncs)
        scopes = {pipeline: self._syncs[pipeline].scope(step) for pipeline in self.models}
        meeting = {p: scope for p, scope in scopes.items() if scope is not None and self._syncs[p].partners != "none"}
        groups = {pipeline: group for group in self._form(meeting, step) for pipeline in group.members}
        generators = {
            pipeline: self._syncs[pipeline].mix(x, step, groups.get(pipeline), learning_rate=rate)
            for pipeline, x in self.models.items()
            if scopes[pipeline] is not None
        }
        self._drive(generators, self._adopt)

    def combine(self, syncs: Sequence[BaseSynchroniser], gradients: Sequence[Tensor], step: int) -> list[Tensor]:
        """Return each replica's combined gradient, with all replicas in one group."""
        (group,) = self._form(dict.fromkeys(self.models, ""), step)
        generators = {p: syncs[p].combine(gradient, step, group) for p, gradient in enumerate(gradients)}
        combined: dict[int, Tensor] = {}
        self._drive(generators, combined.__setitem__)
        return [combined[pipeline] for pipeline in self.models]

    def settle(self, syncs: Sequence[BaseSynchroniser]) -> list[Tensor]:
        """Return the weights that each replica would adopt at a sync point, with all replicas in one group."""
        (group,) = self._form(dict.fromkeys(self.models, ""), 0)
        settled: dict[int, Tensor] = {}
        self._drive({p: syncs[p].final_average(x, group) for p, x in self.models.items()}, settled.__setitem__)
        return [settled[pipeline] for pipeline in self.models]

    def _drive(self, generators: Mapping[int, CommGenerator[Tensor]], end: Callable[[int, Tensor], None]) -> None:
        """Run the generators to completion, and pass each result to `end`."""
        requests: dict[int, Request] = {}

        def advance(pipeline: int, answer: Any, method: str = "send") -> None:
            try:
                requests[pipeline] = getattr(generators[pipeline], method)(answer)
            except StopIteration as stop:
                end(pipeline, stop.value)

        for pipeline in generators:
            advance(pipeline, None)
        while requests:
            for pipeline, (method, answer) in self._replies(requests).items():
                del requests[pipeline]
                advance(pipeline, answer, method)

    def _adopt(self, pipeline: int, result: Tensor) -> None:
        given = self._given[pipeline]
        now = self.models[pipeline]
        self.models[pipeline] = result if now is given else now + (result - given)

    def _replies(self, requests: Mapping[int, Request]) -> dict[int, tuple[str, Any]]:
        """Return the reply to one one-sided request if there is any, else the replies to all collectives."""
        for pipeline, request in requests.items():
            if isinstance(request, Locate):
                return {pipeline: ("send", ReplicaContext(0, pipeline, tuple(self.models)))}
            if isinstance(request, Exchange) and request.number is None:
                return {pipeline: self._exchange(request)}
        return {p: self._collective(p, requests) for p in requests}

    def _exchange(self, request: Exchange) -> tuple[str, Any]:
        """Answer a one-sided exchange, whose peers reply at any time."""
        theirs = {}
        for peer, payload in request.payloads.items():
            if peer in self.lost:
                return "throw", GroupBroken(peer)
            theirs[peer], delta = self._syncs[peer].answer(self.models[peer], payload, request.stream)
            self.models[peer] = self.models[peer] + delta
        return "send", theirs

    def _two_sided_exchange(self, pipeline: int, request: Exchange, requests: Mapping[int, Request]) -> tuple[str, Any]:
        """Answer a two-sided exchange, whose peers make the request with the same number."""
        gone = [peer for peer in (pipeline, *request.payloads) if peer in self.lost]
        if gone:
            return "throw", GroupBroken(gone[0])
        theirs = {}
        for peer in request.payloads:
            other = requests[peer]
            assert isinstance(other, Exchange) and other[1:] == request[1:]
            theirs[peer] = other.payloads[pipeline]
        return "send", theirs

    def _form(self, meeting: Mapping[int, str], step: int) -> list[Group]:
        formed = []
        kinds = sorted({(scope, self.hosts[p] if scope else "") for p, scope in meeting.items()})
        for scope, host in kinds:
            waiting = [p for p, other in meeting.items() if (other, self.hosts[p] if other else "") == (scope, host)]
            for members in self.groups(waiting, step):
                formed.append(Group(len(self.rounds) + 1, members, "test"))
                self.rounds.append((scope, members))
        return formed

    def _collective(self, pipeline: int, requests: Mapping[int, Request]) -> tuple[str, Any]:
        request = requests[pipeline]
        if isinstance(request, Exchange):
            return self._two_sided_exchange(pipeline, request, requests)
        assert isinstance(request, Average | Broadcast)
        gone = [member for member in request.group.members if member in self.lost]
        if gone:
            return "throw", GroupBroken(gone[0])
        if isinstance(request, Broadcast):
            root = requests[request.root]
            assert isinstance(root, Broadcast)
            return "send", root.x.clone()
        offered = [requests[member] for member in request.group.members]
        assert all(isinstance(other, Average) and other.group == request.group for other in offered)
        return "send", torch.stack([other.x for other in offered if isinstance(other, Average)]).mean(0)

    @property
    def mean(self) -> Tensor:
        return torch.stack(list(self.models.values())).mean(0)

    @property
    def equal(self) -> bool:
        """Whether all replicas' weights are bit-identical."""
        return all(torch.equal(x, self.models[0]) for x in self.models.values())

    @property
    def disagreement(self) -> float:
        """The mean squared distance of the models to their mean."""
        return float(torch.stack([(x - self.mean).square().sum() for x in self.models.values()]).mean())
