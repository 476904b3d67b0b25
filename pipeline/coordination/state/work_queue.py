"""Batch assignment: each batch of a segment goes to one pipeline, on demand, so that fast pipelines train more.

batches      0  1  2  3  4  5  6  7  8  9 | the segment's end
pipeline 0   0     2     4  5     7     9        fast
pipeline 1      1                 6              slow: the others would finish batch 8 sooner,
pipeline 2            3              8           so its share ends here

All pipelines wait at a segment's end for the batches that a straggler holds. If rounds run in the background, no batch
is therefore granted in advance near the end. A pipeline is then also judged by its latest batch, as long as the job's
slowdowns have tended to last; a pause for garbage collection or a long sequence says nothing about the next batch.
Under blocking rounds the median always counts, since a batch's time includes the waits for a straggler.
A GPU's host reports batches when it launches them, and so in a burst whenever it refills the GPU's queue. A time far
below every pipeline's recent mean therefore proves no speed, and the pipeline's own mean replaces it.

A pipeline that reads ahead gets a forecast of its next batches. The forecast is not binding: a cut ignores it, and a
faster pipeline may take those batches over.

A pipeline may be lost after the others' shares have ended. They then reopen the segment, and train what it held.
Replicas in lockstep do so after every fault, which pauses the segment, so that they can heal (`replicas/healing.py`).
"""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import islice
from math import ceil, inf
from statistics import fmean, median_high

from pipeline.coordination.rpc.messages import NEAR_END, SegmentProgress

HISTORY_SIZE = 8  # batch times kept per pipeline
MIN_SAMPLES = 4  # batch times needed to trust a speed: two batches reported together seem instant
MAX_PER_REPORT = 2  # most batch times kept per report, or one early report of an update's batches outvotes the rest
MAX_GRANT = 4  # the most batches granted per request
SPARE = 8  # batches that must remain, per pipeline, for each one granted in advance
SCANNED_PER_GRANT = 16  # shares scanned per grant, on average, to find the first unfinished batch
SLOWDOWN = 2.0  # a batch counts as slow if it takes over this many times its pipeline's median
MAX_RISE = 3.0  # the largest factor over the median that one slow batch proves; it may have been a long pause
MAX_EVIDENCE = 4  # slow batches that are remembered; older ones no longer decide whether slowdowns last
BURST = 0.5  # a time below this fraction of the fastest pipeline's mean comes from a burst of reports
MARGIN = 0.9  # the others count as sooner if they need less than this fraction of the time


@dataclass(eq=False, slots=True)
class _Share:
    """One team's share of the current segment."""

    live: bool = True
    is_waiting: bool = False  # the team has joined replicas in lockstep, and gets no batch until they have healed
    next_k: int = 0
    first_k: int = 0  # the team's first k in this segment
    end: int | None = None  # the k at which the share ends
    batch_indices: dict[int, int] = field(default_factory=dict)  # k -> global batch index, in this segment
    in_flight: dict[int, int] = field(default_factory=dict)  # the entries of `batch_indices` that are unfinished
    reserved: deque[int] = field(default_factory=deque)  # batches dealt to the team, under even shares
    prefetched: deque[int] = field(default_factory=deque)  # batches of the team's forecast, without even shares
    recent_s: deque[float] = field(default_factory=lambda: deque(maxlen=HISTORY_SIZE))
    last_done: float | None = None
    batch_s: float | None = None  # typical time from one batch to the next
    rose_from_s: float | None = None  # the typical time before the latest batch, if that batch was slow

    def learn(self, batches: int, now: float) -> int:
        """Note finished batches. Return 1 if they continue a slowdown, -1 if they end one, and else 0."""
        last_done = self.last_done
        self.last_done = now
        if last_done is None:
            return 0
        latest_s = max(now - last_done, 1e-9) / batches
        evidence = 0
        if self.rose_from_s is not None:
            evidence = 1 if latest_s > SLOWDOWN * self.rose_from_s else -1
        is_slow = self.batch_s is not None and latest_s > SLOWDOWN * self.batch_s
        self.rose_from_s = self.batch_s if is_slow else None
        self.recent_s.extend([latest_s] * min(batches, MAX_PER_REPORT))
        self.batch_s = median_high(self.recent_s)
        return evidence


class WorkQueue:
    """Hands out the global batch indices of the current segment, by default first come, first served.

    Args:
        even: deal the batches round-robin to the pipelines that are live at the start (batch first + i * P + p), as
            all-reduce would. A lost pipeline's batches go to whoever asks, and one that joins gets an equal part of the
            rest.
        fixed: with `even`, each pipeline trains only its own share; a lost one's share is skipped until it rejoins.
        team: this many neighbouring pipelines get the same batches, split each between them, and are lost together.
        lockstep: the batches per update if all replicas apply the same updates, else 0.
    """

    def __init__(self, pipelines: int, *, even: bool, fixed: bool = False, team: int = 1, lockstep: int = 0) -> None:
        self.segment = -1
        self.skipped: list[int] = []  # batches skipped in the whole job
        self._even = even
        self._fixed = even and fixed
        self._team = team
        self._shares = [_Share() for _ in range(pipelines // team)]
        self._open = set(self._shares)  # the shares that are live and have no end yet
        # The range of batches not yet assigned or reserved.
        self._next = 0
        self._stop = 0
        self._first = self.end = 0  # the range of the whole segment
        self._granted = 0  # the batches from this index on have never been granted
        self._returned: list[int] = []  # heap of the batches that were handed back
        self._prefetched = 0  # the number of prefetched batches in all shares
        self._least_s = inf  # the shortest typical batch time seen
        self._done_before = 0
        self._scan_credit = 0
        self._lockstep = lockstep
        self._in_background = False
        self._lasting = 0  # recent slow batches that were followed by another slow one, minus those that were not
        self._pause_after: int | None = None  # number of batches after which every share ends
        self._pauses_next_shares = False
        self._has_ever_paused = False
        self._progress: SegmentProgress | None = None  # set once all pipelines have drained

    @property
    def over(self) -> bool:
        """Whether all batches of the segment have been assigned."""
        return self._left() == 0 and not any(share.reserved for share in self._shares if share.live)

    @property
    def undone(self) -> tuple[int, ...]:
        """The unfinished batches of the segment; at its end, those that were handed back, or lost with a pipeline."""
        assigned = [
            batch_index
            for share in self._shares
            for batch_index in (*share.in_flight.values(), *share.reserved, *share.prefetched)
        ]
        return tuple(sorted((*assigned, *self._returned, *range(self._next, self._stop))))

    @property
    def owed(self) -> tuple[int, ...]:
        """The `undone` batches, without the fixed shares of lost pipelines."""
        skipped = {batch_index for share in self._shares if not share.live for batch_index in share.reserved}
        return tuple(batch_index for batch_index in self.undone if batch_index not in skipped)

    def first_owed(self) -> int:
        """Return the first batch that is `owed`, or else the end of the segment."""
        candidates = [self._next, *self._returned[:1]]
        for share in self._shares:
            if share.live:
                candidates += [*share.in_flight.values(), *islice(share.reserved, 1), *share.prefetched]
        return min(candidates)

    def done_before(self) -> int:
        """Return a recent `first_owed`, at a cost that does not grow with the number of pipelines."""
        self._scan_credit += SCANNED_PER_GRANT
        if self._scan_credit >= len(self._shares):
            self._scan_credit = 0
            self._done_before = self.first_owed()
        return self._done_before

    def pause(self) -> None:
        """In lockstep, end all shares after the first update that covers the batches granted so far."""
        if not self._lockstep:
            return
        self._has_ever_paused = True
        if self._progress is not None or self.segment < 0:
            self._pauses_next_shares = True
        elif self._pause_after is None:
            granted = max((share.next_k - share.first_k for share in self._open), default=0)
            self._pause_after = ceil(granted / self._lockstep) * self._lockstep

    def progress(self) -> SegmentProgress:
        """Return the segment's progress once all pipelines have drained; it is fixed until new shares are opened."""
        if self._progress is not None:
            return self._progress
        if self._fixed:
            for share in self._shares:
                if share.is_waiting:
                    self._catch_up(share)
            position = self.first_owed()
            stride = len(self._shares)
        else:
            position = self.end - len(self.owed)
            stride = sum(share.live for share in self._shares)
        is_paused = self._pause_after is not None
        self._progress = SegmentProgress(position < self.end, position, stride, is_paused, self._has_ever_paused)
        return self._progress

    def next_k(self, pipeline: int) -> int:
        """Return the number of the first batch that this pipeline's team has not requested."""
        return self._of(pipeline).next_k

    def _of(self, pipeline: int) -> _Share:
        return self._shares[pipeline // self._team]

    def begin(self, segment: int, first: int, stop: int, in_background: bool = False) -> None:
        """Start a segment, as in `BeginSegment`, unless it has begun already."""
        if segment == self.segment:
            return
        self._in_background = in_background
        self.segment = segment
        self._next = first
        self._stop = stop
        self._returned = []
        self._first = first
        self._granted = first
        self.end = stop
        self._open_shares()
        takers = [share for share in self._shares if share.live or self._fixed]
        if self._even and takers:
            for turn, share in enumerate(takers):
                share.reserved.extend(range(first + turn, stop, len(takers)))
            self._next = stop

    def reopen(self) -> None:
        """Give the live pipelines, which have all drained, new shares of the batches that are `owed`."""
        if self._fixed and self._lockstep:
            reserved = [share.reserved for share in self._shares]
            self._open_shares()
            for share, batch_indices in zip(self._shares, reserved, strict=True):
                share.reserved = batch_indices
            return
        self._returned = list(self.owed)
        self._next = self._stop
        self._open_shares()
        if self._even:
            self._deal_anew()

    def _open_shares(self) -> None:
        self._pause_after = 0 if self._pauses_next_shares else None
        self._pauses_next_shares = False
        self._progress = None
        for share in self._shares:
            share.is_waiting = False
            share.first_k = share.next_k
            share.last_done = None
            share.end = None if share.live else share.next_k
            share.batch_indices = {}
            share.in_flight = {}
            share.reserved = deque()
            share.prefetched = deque()
        self._prefetched = 0
        self._open = {share for share in self._shares if share.live}

    def cut(self, stride: int) -> None:
        """End the segment after the fewest multiples of `stride` batches, at least one, that cover those granted.

        The segment is not cut with less than a stride left. An epoch's last update may have some batches more than a
        stride, and the step schedule has no position among them.
        """
        strides = max(1, ceil((self._granted - self._first) / stride))
        end = self._first + strides * stride
        if end + stride > self.end:
            return
        self.end = end
        self._next = min(self._next, end)
        self._stop = min(self._stop, end)
        self._returned = sorted(batch_index for batch_index in self._returned if batch_index < end)
        for share in self._shares:
            share.reserved = deque(batch_index for batch_index in share.reserved if batch_index < end)
            share.prefetched = deque(batch_index for batch_index in share.prefetched if batch_index < end)
        self._prefetched = sum(len(share.prefetched) for share in self._shares)

    def ask(self, pipeline: int, k: int, now: float) -> int | None:
        """Return the global index of a pipeline's batch `k`, the same for all its stages, or None if its share ends.

        Raises:
            ValueError: no segment has begun, or a batch before `k` was not requested.
        """
        share = self._of(pipeline)
        if self.segment < 0:
            raise ValueError(f"pipeline {pipeline} requested batch {k}, but no segment has started")
        if not share.first_k <= k <= share.next_k:
            expected = f"from {share.first_k} to {share.next_k}"
            raise ValueError(
                f"pipeline {pipeline} requested batch {k} of segment {self.segment}; expected a number {expected}"
            )
        if k in share.batch_indices:
            return share.batch_indices[k]
        if share.end is None:
            batch_index = self._grant(share)
            if batch_index is not None:
                return batch_index
            share.end = k
            self._return_prefetched(share)
            self._open.discard(share)
        return None

    def ahead(self, pipeline: int, k: int) -> list[int]:
        """Grant batches after `k` in advance, unless few are left or the pipeline's speed is unknown."""
        share = self._of(pipeline)
        if k + 1 != share.next_k or share.end is not None or share.batch_s is None:
            return []
        left, takers = (len(share.reserved), 1) if self._even else (self._left(), len(self._open))
        most = left // ((NEAR_END if self._in_background else SPARE) * takers)
        batch_indices = list[int]()
        while len(batch_indices) < min(MAX_GRANT - 1, most):
            batch_index = self._grant(share)
            if batch_index is None:
                break
            batch_indices.append(batch_index)
        return batch_indices

    def forecast(self, pipeline: int, k: int, count: int) -> list[int]:
        """Return the likely global indices of at most `count` next batches of a pipeline, from `k` on."""
        share = self._of(pipeline)
        if not share.first_k <= k <= share.next_k:
            return []
        granted = [share.batch_indices[number] for number in range(k, min(k + count, share.next_k))]
        wanted = count - len(granted)
        if share.end is not None:
            return granted
        if self._even:
            return [*granted, *islice(share.reserved, wanted)]
        while len(share.prefetched) < wanted and self._may_prefetch(share):
            share.prefetched.append(self._take())
            self._prefetched += 1
        return [*granted, *islice(share.prefetched, wanted)]

    def _may_prefetch(self, share: _Share) -> bool:
        """Return whether a batch is free, or this share would finish one sooner than the share that has it."""
        if self._free():
            return True
        if not self._prefetched:
            return False
        return self._backlog_s(share, more=1) < MARGIN * self._backlog_s(self._furthest_behind())

    def _furthest_behind(self) -> _Share:
        return max((share for share in self._shares if share.prefetched), key=self._backlog_s)

    def _backlog_s(self, share: _Share, *, more: int = 0) -> float:
        """Return the time for a share's prefetched batches and `more`; an unknown speed counts as the best."""
        batch_s = share.batch_s or self._least_s
        if batch_s == inf:  # no speed is known, so any common value will do
            batch_s = 1.0
        return (len(share.prefetched) + more) * batch_s

    def _return_prefetched(self, share: _Share) -> None:
        self._return(share.prefetched)
        self._prefetched -= len(share.prefetched)
        share.prefetched.clear()

    def _grant(self, share: _Share) -> int | None:
        """Assign the share's next batch, if there is one."""
        batch_index = self._give(share)
        if batch_index is not None:
            share.batch_indices[share.next_k] = share.in_flight[share.next_k] = batch_index
            share.next_k += 1
            self._granted = max(self._granted, batch_index + 1)
        return batch_index

    def _give(self, share: _Share) -> int | None:
        if self._pause_after is not None and share.next_k - share.first_k >= self._pause_after:
            return None
        if share.reserved and self._returned and self._returned[0] < share.reserved[0]:
            return heappop(self._returned)  # in order, since the learning rate and a resume depend on the position
        if share.reserved:
            return share.reserved.popleft()
        if not self._left() or self._others_are_sooner(share):
            return None
        if share.prefetched:
            self._prefetched -= 1
            return share.prefetched.popleft()
        return self._take()

    def _take(self) -> int:
        """Remove and return the first free batch, or else the prefetched one that would be trained last."""
        if not self._free():
            self._prefetched -= 1
            return self._furthest_behind().prefetched.pop()
        if self._returned:
            return heappop(self._returned)
        self._next += 1
        return self._next - 1

    def _left(self) -> int:
        return self._free() + self._prefetched

    def _free(self) -> int:
        return len(self._returned) + self._stop - self._next

    def _others_are_sooner(self, share: _Share) -> bool:
        """Return whether other shares would finish all remaining batches clearly before this one finished another."""
        if share.batch_s is None:
            return False
        batches = len(share.in_flight) + 1
        left = self._left()
        if left > len(self._shares) * ceil(batches * max(share.recent_s) / self._least_s):
            return False  # not even if all shares were as fast as the fastest so far
        measured = [other for other in self._shares if len(other.recent_s) >= MIN_SAMPLES]
        burst_s = BURST * min((fmean(other.recent_s) for other in measured), default=0.0)
        time_s = MARGIN * batches * self._expected_s(share, burst_s)
        for other in self._open.intersection(measured):
            batch_s = self._expected_s(other, burst_s)
            if time_s / batch_s > len(other.in_flight) + 1:
                # counts only batches that end strictly before `time_s`, so none of this share's
                left -= ceil(time_s / batch_s) - 1 - len(other.in_flight)
                if left <= 0:
                    return True
        return False

    def _expected_s(self, share: _Share, burst_s: float) -> float:
        """Return the time per batch of a share whose speed is known; a time below `burst_s` is not believed."""
        assert share.batch_s is not None
        if not self._in_background:
            return share.batch_s
        expected_s = share.batch_s
        if self._lasting > 0:
            expected_s = min(share.recent_s[-1], MAX_RISE * share.batch_s)
        return fmean(share.recent_s) if expected_s < burst_s else expected_s

    def done(self, pipeline: int, k: int, now: float) -> None:
        """Record that a pipeline has finished its batches up to `k`, ignoring those that it no longer holds."""
        share = self._of(pipeline)
        finished = [number for number in share.in_flight if number <= k]
        for number in finished:
            del share.in_flight[number]
        if finished:
            evidence = share.learn(len(finished), now)
            self._lasting = min(max(self._lasting + evidence, -MAX_EVIDENCE), MAX_EVIDENCE)
            self._least_s = min(self._least_s, share.batch_s or inf)

    def skip(self, pipeline: int) -> None:
        """Discard the batches that a pipeline holds, and add them to `skipped`."""
        share = self._of(pipeline)
        self.skipped += share.in_flight.values()
        share.in_flight = {}

    def left(self, pipeline: int) -> None:
        """Requeue a pipeline's unfinished batches, and end its share unless it rejoins."""
        share = self._of(pipeline)
        if self._fixed:
            share.reserved.extendleft(sorted(share.in_flight.values(), reverse=True))
        else:
            self._return(share.in_flight.values())
            self._return(share.reserved)
            self._return_prefetched(share)
            share.reserved = deque()
        share.live = False
        share.end = share.next_k
        share.last_done = None
        share.in_flight = {}
        self._open.discard(share)
        self.pause()

    def _return(self, batch_indices: Iterable[int]) -> None:
        for batch_index in batch_indices:
            heappush(self._returned, batch_index)

    def joined(self, pipeline: int, k: int) -> None:
        """Let a pipeline take part from its batch `k` on."""
        share = self._of(pipeline)
        share.live = True
        share.end = None
        share.last_done = None
        self._open.add(share)
        share.next_k = share.first_k = k
        share.batch_indices = {}
        share.in_flight = {}
        share.recent_s.clear()
        share.batch_s = None
        share.rose_from_s = None
        if self._lockstep:
            share.is_waiting = True
            share.end = k
            self._open.discard(share)
            self.pause()
        elif self._fixed:
            self._catch_up(share)
        elif self._even:
            self._deal_anew()

    def _catch_up(self, share: _Share) -> None:
        """Skip reserved batches until the share has no more left than the others."""
        training = [other for other in self._shares if other.live and not other.is_waiting]
        others = [len(other.reserved) for other in training if other is not share]
        while others and len(share.reserved) > max(others):
            share.reserved.popleft()

    def _deal_anew(self) -> None:
        """Deal all unstarted batches again, round-robin."""
        shares = [share for share in self._shares if share in self._open]
        rest = sorted((*self._returned, *(batch_index for share in shares for batch_index in share.reserved)))
        self._returned = []
        for turn, share in enumerate(shares):
            share.reserved = deque(rest[turn :: len(shares)])
