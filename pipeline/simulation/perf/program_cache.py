"""A program that many workers play from: written once, as far as anybody has come, however much each of them does.

without end    F0 F1 B0 | F2 B1 | F3 B2 | ...          | here it asks whether there is one more micro-batch
3 of them      F0 F1 B0 | F2 B1 | B2
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, count, islice

from pipeline.core.actions import Action
from pipeline.schedules.orders import Program


class CachedProgram:
    """What `write` makes of micro-batches from number `first` on."""

    def __init__(self, write: Callable[[Iterable[int]], Program], first: int) -> None:
        self._write, self._first = write, first
        self._actions: list[Action] = []
        self._asked: list[int] = []  # how many actions were written when the next micro-batch was asked for
        self._endings: dict[int, list[Action]] = {}  # by how many there are
        self._rest = write(self)

    def __iter__(self) -> Iterator[int]:
        """The feed that has no end."""
        for ahead in count():
            if ahead == len(self._asked):
                self._asked.append(len(self._actions))
            yield self._first + ahead

    def play(self, feed: Iterable[int], *, ahead: int = 0) -> Program:
        """The program for this feed, which is asked for every micro-batch when the program itself would ask.

        ahead: so many actions earlier, as by an executor that reads ahead.
        """
        return chain.from_iterable(self._stretches(iter(feed), ahead))

    def _stretches(self, numbers: Iterator[int], ahead: int) -> Iterator[list[Action]]:
        """The actions from one question to the next."""
        actions, asked, at = self._actions, self._asked, 0
        for known in count():
            while known == len(asked):
                actions.append(next(self._rest))
            if at < (until := asked[known] - ahead):
                yield actions[at:until]
                at = until
            if next(numbers, None) is None:
                yield actions[at : asked[known]] + self._ending(known, asked[known])
                return

    def _ending(self, known: int, at: int) -> list[Action]:
        if known not in self._endings:
            whole = self._write(range(self._first, self._first + known))
            self._endings[known] = list(islice(whole, at, None))
        return self._endings[known]
