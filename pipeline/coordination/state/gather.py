"""Gathers: every worker of a scope contributes a value, and all receive one reduced result.

    fold "record"          2: [4]    3: [1]     5: [2]      ──► all: [7], as `core/agreement.py` folds it
    fold "rows to first"   2: 0.9    3: 0.8     (5 is lost) ──► 2: {2: 0.9, 3: 0.8}    the others: None

The members are the workers that are live at the first contribution. A member that is lost later is removed, and a
worker that joins later is not waited for. The result is computed once and cached for late requests.

There is no all-gather, which would pass N^2 values through one process. Memory is bounded: a gather is dropped when
nobody waits for it, and a first value when its segment ends.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from pipeline.coordination.state.membership import Requester
from pipeline.core.agreement import fold_records

HISTORY_SIZE = 256  # finished gathers that are cached; the oldest are dropped
MAX_WAITING = 64  # gathers that one worker may wait for at a time

Values = Mapping[int, Any]  # worker rank -> its contribution


class GatherKey(NamedTuple):
    """Identifies a gather; `place` is the scope's stage, or its pipeline and generation."""

    scope: str
    place: tuple[int, ...]
    key: str
    fold: str


class GatherResult(NamedTuple):
    """A finished gather: the value for all requesters, and the rows for its `receiver`, if the fold has one."""

    name: GatherKey
    value: Any
    receiver: int | None
    rows: Values
    requesters: tuple[tuple[Requester, int], ...]  # (requester, its rank)


def logging_rank(ranks: Iterable[int], stages: int) -> int:
    """Return the last stage of the first pipeline among `ranks`, or the lowest rank if there is no last stage."""
    ranks = sorted(ranks)
    return next((rank for rank in ranks if rank % stages == stages - 1), ranks[0])


def _fold_records(messages: list[Any]) -> list[Any] | None:
    """Return None for records that do not fit together, so that the workers fail and not the coordinator."""
    try:
        return fold_records(messages)
    except ValueError:
        return None


class Reduction(NamedTuple):
    """`value` computes the common result; `receiver(ranks, stages)` picks a rank to get all values."""

    value: Callable[[list[Any]], Any] = lambda values: None
    receiver: Callable[[Iterable[int], int], int] | None = None


FOLDS: Mapping[str, Reduction] = {
    "nothing": Reduction(),  # a barrier
    "record": Reduction(_fold_records),
    "given": Reduction(lambda values: next((value for value in values if value is not None), None)),  # a broadcast
    "rows to first": Reduction(receiver=lambda ranks, stages: min(ranks)),
    "rows to speaker": Reduction(receiver=logging_rank),
}


def rejection(fold: str, value: Any) -> str | None:
    """Return why `value` is invalid for this fold, or None."""
    if fold not in FOLDS:
        return f"a gather needs a fold of {', '.join(FOLDS)}"
    if fold == "record" and _fold_records([value]) is None:
        return "a record needs a fold for each field, and values that suit it"
    return None


@dataclass
class _OpenGather:
    members: set[int]
    missing: set[int]
    values: dict[int, Any] = field(default_factory=dict)
    requesters: dict[Requester, int] = field(default_factory=dict)


class Gathers:
    """The open and recently finished gathers of a job."""

    def __init__(self, stages: int) -> None:
        self._stages = stages
        self._open: dict[GatherKey, _OpenGather] = {}
        self._names: dict[Requester, GatherKey] = {}  # waiting request -> its gather
        self._finished: dict[GatherKey, Any] = {}

    def __len__(self) -> int:
        """Return the number of stored entries."""
        return len(self._open) + len(self._finished) + len(self._names)

    def ask(
        self, name: GatherKey, requester: Requester, rank: int, value: Any, members: Iterable[int]
    ) -> GatherResult | None:
        """Add the contribution of `rank`, and return the result if the gather is complete. Non-members only listen.

        Args:
            members: the live ranks of the scope; read only when the gather is new.
        """
        if name in self._finished:
            return GatherResult(name, self._finished[name], None, {}, ((requester, rank),))
        if name not in self._open:
            everybody = set(members)
            self._open[name] = _OpenGather(everybody, set(everybody))
        gather = self._open[name]
        gather.values[rank] = None if name.fold == "nothing" else value
        gather.requesters[requester] = rank
        self._names[requester] = name
        gather.missing.discard(rank)
        return None if gather.missing else self._finish(name)

    def withdraw(self, requester: Requester) -> None:
        """Remove a request that got an error reply, and its gather if nobody else waits for it."""
        name = self._names.pop(requester, None)
        if name is not None:
            requesters = self._open[name].requesters
            del requesters[requester]
            if not requesters:
                del self._open[name]

    def left(self, ranks: Iterable[int]) -> list[GatherResult]:
        """Remove departed ranks; return the gathers that are complete without them."""
        gone = set(ranks)
        for gather in self._open.values():
            gather.members -= gone
            gather.missing -= gone
        return [self._finish(name) for name in [name for name, gather in self._open.items() if not gather.missing]]

    def missing(self, name: GatherKey) -> list[int]:
        """Return the ranks that have not contributed to an open gather."""
        return sorted(self._open[name].missing) if name in self._open else []

    def _finish(self, name: GatherKey) -> GatherResult:
        gather = self._open.pop(name)
        for requester in gather.requesters:
            del self._names[requester]
        rows = {rank: gather.values[rank] for rank in sorted(gather.members)}
        fold = FOLDS[name.fold]
        value = fold.value(list(rows.values()))
        self._finished[name] = value
        if len(self._finished) > HISTORY_SIZE:
            del self._finished[next(iter(self._finished))]
        requesters = tuple(gather.requesters.items())
        if fold.receiver is None or not rows:
            return GatherResult(name, value, None, {}, requesters)
        return GatherResult(name, value, fold.receiver(rows, self._stages), rows, requesters)


class FirstValues:
    """Agreements on the first value proposed under a key, by segment (-1: the start of the job)."""

    def __init__(self) -> None:
        self._values: dict[int, dict[str, Any]] = {}

    def __len__(self) -> int:
        return sum(map(len, self._values.values()))

    def give(self, segment: int, key: str, value: Any) -> Any:
        """Propose a value, and return the first one proposed."""
        return self._values.setdefault(segment, {}).setdefault(key, value)

    def keep(self, segments: Iterable[int]) -> None:
        """Drop all segments but these and -1, which late joiners need."""
        retained = {-1, *segments}
        self._values = {segment: values for segment, values in self._values.items() if segment in retained}
