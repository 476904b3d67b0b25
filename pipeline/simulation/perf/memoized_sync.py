"""Skip the arithmetic that all members of a group would repeat on identical data.

replica 0   encode ── all-gather ── sum a thousand payloads ── x
replica 1   encode ── all-gather ──────────────────────────── x, without the sum
"""

from collections.abc import MutableMapping
from typing import Any, NamedTuple

from torch import Tensor

from pipeline.core.peers import Group
from pipeline.sync.comm_ops import Average, CommGenerator, Exchange, Join, Locate, Request
from pipeline.sync.protocol import BaseSynchroniser


class CollectiveKey(NamedTuple):
    """Identifies a round that every member of a group runs."""

    stage: int
    round: int
    what: str


class MemoizedSynchroniser:
    """Wraps a synchroniser in a job whose weights never change, so that only its communication matters.

    `memo` is shared by all workers: round -> the number of replies after which its generator ends.
    """

    def __init__(self, sync: BaseSynchroniser, stage: int, memo: MutableMapping[CollectiveKey, int]) -> None:
        self._sync = sync
        self._stage = stage
        self._memo = memo

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sync, name)

    def mix(self, x: Tensor, step: int, group: Group | None, *, learning_rate: float = 1.0) -> CommGenerator[Tensor]:
        return self._once("mix", self._sync.mix(x, step, group, learning_rate=learning_rate), x, group)

    def combine(self, gradient: Tensor, step: int, group: Group | None) -> CommGenerator[Tensor]:
        return self._once("combine", self._sync.combine(gradient, step, group), gradient, group)

    def _once(
        self, what: str, generator: CommGenerator[Tensor], x: Tensor, group: Group | None
    ) -> CommGenerator[Tensor]:
        if group is None:
            return (yield from generator)
        key = CollectiveKey(self._stage, group.round, what)
        replies = 0
        identical = True
        try:
            request = next(generator)
            while True:
                identical = identical and _is_collective(request, group)
                reply = yield request
                replies += 1
                if identical and self._memo.get(key) == replies:
                    generator.close()
                    return x
                request = generator.send(reply)
        except StopIteration as end:
            if identical:
                self._memo[key] = replies
            result: Tensor = end.value
            return result


def _is_collective(request: Request, group: Group) -> bool:
    """Return whether every member of the group makes this same request."""
    if isinstance(request, Exchange):
        return len(request.payloads) == len(group.members) - 1
    return isinstance(request, Locate | Average | Join)
