"""Who does which batch: every ticket of a segment goes to one pipeline, on demand, so that fast ones do more.

tickets      0  1  2  3  4  5  6  7  8  9 | the segment's end
pipeline 0   0     2     4  5     7     9        fast
pipeline 1      1                 6              slow: ticket 8 would be through later with it than with
pipeline 2            3              8           the others, so it gets none and has finished its share
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from heapq import heappop, heappush
from math import ceil, inf
from statistics import median_high

HISTORY_SIZE = 8  # times per batch, of each pipeline
ENOUGH = 4  # of them show that it is fast: two batches whose news came together seem to have taken no time
AT_ONCE = 4  # tickets that a pipeline gets for one question, while there are
SPARE = 8  # for each pipeline and ticket ahead
CLEARLY = 0.9  # the others are sooner if they need less than this part of the time


@dataclass(eq=False, slots=True)
class _Share:
    """One team's part of the segment."""

    live: bool = True
    next_k: int = 0
    first_k: int = 0  # of this segment
    end: int | None = None  # the k from which on it gets nothing more
    batch_indices: dict[int, int] = field(default_factory=dict)  # k -> ticket, of this segment
    in_flight: dict[int, int] = field(default_factory=dict)  # those of them that are not done
    own: deque[int] = field(default_factory=deque)  # reserved for it (even shares)
    recent_s: deque[float] = field(default_factory=lambda: deque(maxlen=HISTORY_SIZE))
    last_done: float | None = None
    batch_s: float | None = None  # typical time from one batch to the next

    def learn(self, batches: int, now: float) -> None:
        if self.last_done is not None:
            self.recent_s.extend([max(now - self.last_done, 1e-9) / batches] * batches)
            self.batch_s = median_high(self.recent_s)
        self.last_done = now


class WorkQueue:
    """The tickets of one segment after another.

    even: the pipelines that are live at the beginning take turns (ticket first + i * P + p), as all-reduce would;
    what is left over because somebody was lost goes to whoever asks, and who joins later gets as much of the rest as
    the others. Otherwise first come, first served.
    fixed: of these even shares everybody only does its own; that of a lost one is left out until it returns.
    team: neighbours that get the same tickets, of which each does a part, and are lost and come back together.
    """

    def __init__(self, pipelines: int, *, even: bool, fixed: bool = False, team: int = 1) -> None:
        self.segment = -1
        self._even, self._fixed, self._team = even, even and fixed, team
        self._shares = [_Share() for _ in range(pipelines // team)]
        self._open = set(self._shares)  # those that are live and have no end yet
        self._next, self._stop = 0, 0  # tickets that nobody was given or promised
        self._returned: list[int] = []  # a heap
        self._least_s = inf  # that a batch has taken anybody, typically

    @property
    def over(self) -> bool:
        """Whether all tickets of the segment are handed out."""
        return self._left() == 0 and not any(share.own for share in self._shares if share.live)

    @property
    def undone(self) -> tuple[int, ...]:
        """Tickets of the segment that are not through: at its end, those that were lost with the last to hold them."""
        held = [batch_index for share in self._shares for batch_index in (*share.in_flight.values(), *share.own)]
        return tuple(sorted((*held, *self._returned, *range(self._next, self._stop))))

    def next_k(self, pipeline: int) -> int:
        """The number of the first batch that this pipeline, or a mate of it, has not asked for."""
        return self._of(pipeline).next_k

    def _of(self, pipeline: int) -> _Share:
        return self._shares[pipeline // self._team]

    def begin(self, segment: int, first: int, stop: int) -> None:
        """From now on tickets [first, stop) are handed out; nothing happens if the segment has begun already."""
        if segment == self.segment:
            return
        self.segment = segment
        self._next, self._stop, self._returned = first, stop, []
        for share in self._shares:
            share.first_k, share.last_done = share.next_k, None
            share.end = None if share.live else share.next_k
            share.batch_indices, share.in_flight, share.own = {}, {}, deque()
        self._open = {share for share in self._shares if share.live}
        takers = [share for share in self._shares if share.live or self._fixed]
        if self._even and takers:
            for turn, share in enumerate(takers):
                share.own.extend(range(first + turn, stop, len(takers)))
            self._next = stop

    def ask(self, pipeline: int, k: int, now: float) -> int | None:
        """The ticket of a pipeline's batch `k`, the same for all its stages; None: its share of the segment ends there.

        Raises:
            ValueError: no segment has begun, or a batch before `k` was not asked for.
        """
        share = self._of(pipeline)
        if self.segment < 0:
            raise ValueError(f"pipeline {pipeline} asks for batch {k}, and no segment has begun")
        if not share.first_k <= k <= share.next_k:
            expected = f"from {share.first_k} to {share.next_k}"
            raise ValueError(
                f"pipeline {pipeline} asks for batch {k} of segment {self.segment}; expected one {expected}"
            )
        if k in share.batch_indices:
            return share.batch_indices[k]
        if share.end is None:
            batch_index = self._grant(share)
            if batch_index is not None:
                return batch_index
            share.end = k
            self._open.discard(share)
        return None

    def ahead(self, pipeline: int, k: int) -> list[int]:
        """Tickets for its batches after `k`, the last it asked for; none where few are left, or its pace is unknown."""
        share = self._of(pipeline)
        if k + 1 != share.next_k or share.end is not None or share.batch_s is None:
            return []
        left, takers = (len(share.own), 1) if self._even else (self._left(), len(self._open))
        most, batch_indices = left // (SPARE * takers), list[int]()
        while len(batch_indices) < min(AT_ONCE - 1, most):
            batch_index = self._grant(share)
            if batch_index is None:
                break
            batch_indices.append(batch_index)
        return batch_indices

    def _grant(self, share: _Share) -> int | None:
        """A ticket for its next batch."""
        batch_index = self._give(share)
        if batch_index is not None:
            share.batch_indices[share.next_k] = share.in_flight[share.next_k] = batch_index
            share.next_k += 1
        return batch_index

    def _give(self, share: _Share) -> int | None:
        if share.own:
            return share.own.popleft()
        if not self._left() or self._others_are_sooner(share):
            return None
        if self._returned:
            return heappop(self._returned)
        self._next += 1
        return self._next - 1

    def _left(self) -> int:
        return len(self._returned) + self._stop - self._next

    def _others_are_sooner(self, share: _Share) -> bool:
        """Whether the others would have done all that is left clearly before this one had done one more."""
        if share.batch_s is None:
            return False
        time_s = CLEARLY * (len(share.in_flight) + 1) * share.batch_s
        left = self._left()
        if left > len(self._shares) * ceil(time_s / self._least_s):
            return False  # however many there are, and as fast as anybody ever was
        for other in self._open:
            batch_s = other.batch_s
            if batch_s and time_s / batch_s > len(other.in_flight) + 1 and len(other.recent_s) >= ENOUGH:
                left -= ceil(time_s / batch_s) - 1 - len(other.in_flight)  # strictly before, so never this one
                if left <= 0:
                    return True
        return False

    def done(self, pipeline: int, k: int, now: float) -> None:
        """A pipeline's batches up to `k` are through. Nothing happens if it does not have them any more."""
        share = self._of(pipeline)
        through = [held for held in share.in_flight if held <= k]
        for held in through:
            del share.in_flight[held]
        if through:
            share.learn(len(through), now)
            self._least_s = min(self._least_s, share.batch_s or inf)

    def left(self, pipeline: int) -> None:
        """What this pipeline has not done is handed out again; it gets nothing more of this segment unless it joins."""
        share = self._of(pipeline)
        if self._fixed:
            share.own.extendleft(sorted(share.in_flight.values(), reverse=True))
        else:
            self._return(share.in_flight.values())
            self._return(share.own)
            share.own = deque()
        share.live, share.end, share.last_done, share.in_flight = False, share.next_k, None, {}
        self._open.discard(share)

    def _return(self, batch_indices: Iterable[int]) -> None:
        for batch_index in batch_indices:
            heappush(self._returned, batch_index)

    def joined(self, pipeline: int, k: int) -> None:
        """This pipeline takes part from its batch `k` on."""
        share = self._of(pipeline)
        share.live, share.end, share.last_done = True, None, None
        self._open.add(share)
        share.next_k = share.first_k = k
        share.batch_indices, share.in_flight = {}, {}
        share.recent_s.clear()
        share.batch_s = None
        if self._fixed:
            self._catch_up(share)
        elif self._even:
            self._deal_anew()

    def _catch_up(self, share: _Share) -> None:
        """It has as much before it as the others, if there are any."""
        others = [len(other.own) for other in self._shares if other is not share and other.live]
        while others and len(share.own) > max(others):
            share.own.popleft()

    def _deal_anew(self) -> None:
        """All that nobody has begun, in turns."""
        shares = [share for share in self._shares if share in self._open]
        rest = sorted((*self._returned, *(batch_index for share in shares for batch_index in share.own)))
        self._returned = []
        for turn, share in enumerate(shares):
            share.own = deque(rest[turn :: len(shares)])
