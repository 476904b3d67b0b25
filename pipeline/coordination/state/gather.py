"""Gathers: every member of a scope gives a value under a key; the members get one small answer, or one gets the values.

    fold "all"             2: True   3: False   5: True    ──► everybody: False
    fold "rows to first"   2: 0.9    3: 0.8     (5 is lost) ──► 2: {2: 0.9, 3: 0.8}    the others: nothing

The members are those who were live when the first one asked; who is lost later is struck out, and who joins later is
not waited for. The answer is decided once: whoever asks for it soon afterwards is told the same.

All values of N workers in N answers would be N^2 of them through one process, so there is no such fold. And all books
are bounded: a gather is forgotten when nobody waits for it any more, a first value when its segment is over.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from pipeline.coordination.state.membership import Requester

HISTORY_SIZE = 256  # finished gathers; the oldest are forgotten
WAITING = 64  # gathers that one worker may wait for at a time
MOST = 1 << 1000  # a whole number far beyond that is no float

Values = Mapping[int, Any]  # worker rank -> what it gave


class GatherKey(NamedTuple):
    """What tells gathers apart: `place` is the stage or the pipeline (and its generation) that the scope speaks of."""

    scope: str
    place: tuple[int, ...]
    key: str
    fold: str


class GatherResult(NamedTuple):
    """The answer to all who asked, and the values for the one who receives them: None where the fold has none."""

    name: GatherKey
    value: Any
    receiver: int | None
    rows: Values
    requesters: tuple[tuple[Requester, int], ...]  # with their ranks


def add_up(values: Iterable[Mapping[str, float]]) -> dict[str, float]:
    """The sum under each name, in the order of the values; a missing one counts as 0."""
    sums: dict[str, float] = {}
    for row in values:
        for name, value in row.items():
            sums[name] = sums.get(name, 0.0) + value
    return sums


def logging_rank(ranks: Iterable[int], stages: int) -> int:
    """The last stage of the first pipeline that is there; without any last stage the first rank."""
    ranks = sorted(ranks)
    return next((rank for rank in ranks if rank % stages == stages - 1), ranks[0])


class Fold(NamedTuple):
    """What the values (by rank) come to for everybody; and who, of the ranks and stages, receives them all, if any."""

    value: Callable[[list[Any]], Any] = lambda values: None
    receiver: Callable[[Iterable[int], int], int] | None = None


FOLDS: Mapping[str, Fold] = {
    "nothing": Fold(),  # all have come
    "all": Fold(all),
    "any": Fold(any),
    "alike": Fold(lambda values: all(value is not None and value == values[0] for value in values)),
    "sum": Fold(add_up),
    "given": Fold(lambda values: next((value for value in values if value is not None), None)),  # the lowest rank's
    "rows to first": Fold(receiver=lambda ranks, stages: min(ranks)),
    "rows to speaker": Fold(receiver=logging_rank),
}


def rejection(fold: str, value: Any) -> str | None:
    """Why a value cannot be folded so, if it cannot."""
    if fold not in FOLDS:
        return f"a gather needs a fold of {', '.join(FOLDS)}"
    if fold == "sum" and not (isinstance(value, dict) and all(map(_adds_up, value.values()))):
        return "a sum needs numbers by their names"
    return None


def _adds_up(value: Any) -> bool:
    return type(value) is float or (type(value) is int and abs(value) < MOST)


@dataclass
class _Open:
    members: set[int]
    missing: set[int]
    values: dict[int, Any] = field(default_factory=dict)
    requesters: dict[Requester, int] = field(default_factory=dict)


class Gathers:
    """All gathers of a job of so many stages."""

    def __init__(self, stages: int) -> None:
        self._stages = stages
        self._open: dict[GatherKey, _Open] = {}
        self._names: dict[Requester, GatherKey] = {}  # of those who wait
        self._finished: dict[GatherKey, Any] = {}

    def __len__(self) -> int:
        """How many are remembered, in any way."""
        return len(self._open) + len(self._finished) + len(self._names)

    def ask(
        self, name: GatherKey, requester: Requester, rank: int, value: Any, members: Iterable[int]
    ) -> GatherResult | None:
        """Notes what `rank` gives (who need not be a member: then it only listens); the answers, if there are any.

        Args:
            members: the live ranks of the scope; read when this gather is new.
        """
        if name in self._finished:
            return GatherResult(name, self._finished[name], None, {}, ((requester, rank),))
        if name not in self._open:
            everybody = set(members)
            self._open[name] = _Open(everybody, set(everybody))
        gather = self._open[name]
        gather.values[rank] = None if name.fold == "nothing" else value
        gather.requesters[requester] = rank
        self._names[requester] = name
        gather.missing.discard(rank)
        return None if gather.missing else self._finish(name)

    def withdraw(self, requester: Requester) -> None:
        """A question has been answered otherwise: what nobody waits for any more is forgotten."""
        name = self._names.pop(requester, None)
        if name is not None:
            requesters = self._open[name].requesters
            del requesters[requester]
            if not requesters:
                del self._open[name]

    def left(self, ranks: Iterable[int]) -> list[GatherResult]:
        """Strikes out members who are gone; the gathers that are complete without them."""
        gone = set(ranks)
        for gather in self._open.values():
            gather.members -= gone
            gather.missing -= gone
        return [self._finish(name) for name in [name for name, gather in self._open.items() if not gather.missing]]

    def missing(self, name: GatherKey) -> list[int]:
        """Who has not given a value to an open gather."""
        return sorted(self._open[name].missing) if name in self._open else []

    def _finish(self, name: GatherKey) -> GatherResult:
        gather = self._open.pop(name)
        for requester in gather.requesters:
            del self._names[requester]
        rows = {rank: gather.values[rank] for rank in sorted(gather.members)}
        fold = FOLDS[name.fold]
        value = self._finished[name] = fold.value(list(rows.values()))
        if len(self._finished) > HISTORY_SIZE:
            del self._finished[next(iter(self._finished))]
        requesters = tuple(gather.requesters.items())
        if fold.receiver is None or not rows:
            return GatherResult(name, value, None, {}, requesters)
        return GatherResult(name, value, fold.receiver(rows, self._stages), rows, requesters)


class FirstValues:
    """Whose value came first under a key is everybody's: agreements, each of a segment (-1: of the start)."""

    def __init__(self) -> None:
        self._values: dict[int, dict[str, Any]] = {}

    def __len__(self) -> int:
        return sum(map(len, self._values.values()))

    def give(self, segment: int, key: str, value: Any) -> Any:
        """The value of whoever was first."""
        return self._values.setdefault(segment, {}).setdefault(key, value)

    def keep(self, segments: Iterable[int]) -> None:
        """Forgets all segments but these, and the start, which who comes late asks for."""
        kept = {-1, *segments}
        self._values = {segment: values for segment, values in self._values.items() if segment in kept}
