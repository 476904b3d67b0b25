"""A program generated once, lazily, and replayed by many workers with feeds of different lengths.

endless feed      F0 F1 B0 | F2 B1 | F3 B2 | ...          | the program asks for another micro-batch
3 micro-batches   F0 F1 B0 | F2 B1 | B2
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, count, islice

from pipeline.core.actions import Action
from pipeline.schedules.orders import Program


class CachedProgram:
    """The cached output of `write` for the micro-batches from `first` on."""

    def __init__(self, write: Callable[[Iterable[int]], Program], first: int) -> None:
        self._write = write
        self._first = first
        self._actions: list[Action] = []
        self._asked: list[int] = []  # how many actions were written when the next micro-batch was asked for
        self._endings: dict[int, list[Action]] = {}  # number of micro-batches -> the program's last actions
        self._rest = write(self)

    def __iter__(self) -> Iterator[int]:
        """Yield an endless feed, recording where the program asks for each micro-batch."""
        for ahead in count():
            if ahead == len(self._asked):
                self._asked.append(len(self._actions))
            yield self._first + ahead

    def play(self, feed: Iterable[int], *, ahead: int = 0) -> Program:
        """Replay the program, pulling from `feed` where the original would, or `ahead` actions earlier."""
        return chain.from_iterable(self._stretches(iter(feed), ahead))

    def _stretches(self, numbers: Iterator[int], ahead: int) -> Iterator[list[Action]]:
        """Yield the actions between two pulls from the feed."""
        actions = self._actions
        asked = self._asked
        at = 0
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
