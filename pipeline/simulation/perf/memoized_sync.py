"""A synchroniser of a replica that is like all others of its group: what all make of the same, one works out for all.

replica 0   encode ── tell everybody ── add up a thousand payloads ── x
replica 1   encode ── tell everybody ────────────────────────────── the same, without the adding up
"""

from __future__ import annotations

from collections.abc import MutableMapping
from typing import Any, NamedTuple

from torch import Tensor

from pipeline.core.peers import Group
from pipeline.sync.comm_ops import Average, CommGenerator, Exchange, Join, Locate, Request
from pipeline.sync.protocol import FullSynchroniser


class CollectiveKey(NamedTuple):
    """A dialogue that every member of a group has, with the others."""

    stage: int
    round: int
    what: str


class MemoizedSynchroniser:
    """Any synchroniser for jobs in which weights are there to be sent, and stay what they are.

    said: talk -> after how many answers it ends, as soon as one member knows.
    """

    def __init__(self, sync: FullSynchroniser, stage: int, said: MutableMapping[CollectiveKey, int]) -> None:
        self._sync, self._stage, self._said = sync, stage, said

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sync, name)

    def mix(self, x: Tensor, step: int, group: Group | None, *, learning_rate: float = 1.0) -> CommGenerator[Tensor]:
        return self._once("mix", self._sync.mix(x, step, group, learning_rate=learning_rate), x, group)

    def combine(self, gradient: Tensor, step: int, group: Group | None) -> CommGenerator[Tensor]:
        return self._once("combine", self._sync.combine(gradient, step, group), gradient, group)

    def _once(
        self, what: str, dialogue: CommGenerator[Tensor], x: Tensor, group: Group | None
    ) -> CommGenerator[Tensor]:
        if group is None:
            return (yield from dialogue)
        talk, answers, alike = CollectiveKey(self._stage, group.round, what), 0, True
        try:
            request = next(dialogue)
            while True:
                alike = alike and _is_everybodys(request, group)
                answer = yield request
                answers += 1
                if alike and self._said.get(talk) == answers:
                    dialogue.close()
                    return x
                request = dialogue.send(answer)
        except StopIteration as end:
            if alike:
                self._said[talk] = answers
            result: Tensor = end.value
            return result


def _is_everybodys(request: Request, group: Group) -> bool:
    """Whether all members make this request, and no other."""
    if isinstance(request, Exchange):
        return len(request.payloads) == len(group.members) - 1
    return isinstance(request, Locate | Average | Join)
