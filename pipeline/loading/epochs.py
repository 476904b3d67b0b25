"""The step schedule: after which batches a run updates, ends an epoch, validates and checkpoints.

    batch        0   1   2   3   4 | 5   6   7   8   9 |      5 batches per epoch, an update every 2 and at its end
    update           1       2   3       4       5   6
    sync point                   ^                   ^

The pipeline is drained only at sync points, where the weights are needed: for validation, a checkpoint or the end.

A run that resumes mid-epoch with another number of pipelines numbers its batches so that the epoch ends where it
normally would. Resumed after 5 updates with 3 of 5 batches left, it starts with batch 2 and update 6:

    batch                2   3   4 | 5   6   7   8   9 |
    update                   6   7       8       9  10

A segment is the stretch between two sync points. Dispatched batches have global indices:

    batch of each of 3 pipelines    0       1       2       3  |
    global batch index              0 1 2   3 4 5   6 7 8   9  | 10     an epoch of 10 batches: the last row is short
"""

import math
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple


class DataPosition(NamedTuple):
    """A run's progress through the data for any number of pipelines: whole epochs, and samples of the next one.

    Attributes:
        handed_back: ranges [start, stop) of the epoch's order that a stop has left untrained, between trained ranges.
            They take the next places, after which the order continues as usual.

    With 0, 1, 4 and 5 trained:

    >>> DataPosition(0, 4, ((2, 4),)).ranges(4, 9)
    [(2, 4), (6, 9)]
    """

    epoch: int = 0
    samples: int = 0
    handed_back: tuple[tuple[int, int], ...] = ()

    @classmethod
    def of(cls, epoch: int, samples: int, handed_back: Iterable[Sequence[int]] = ()) -> DataPosition:
        """Return a position from JSON values."""
        return cls(epoch, samples, tuple((start, stop) for start, stop in handed_back))

    def to_values(self) -> dict[str, Any]:
        values = self._asdict()
        if not self.handed_back:
            del values["handed_back"]
        return values

    def ranges(self, first: int, end: int) -> list[tuple[int, int]]:
        """Return the ranges of the epoch's order that take the places [first, end), which are not before `samples`."""
        ranges = []
        place = self.samples
        for start, stop in self.handed_back:
            ranges.append((max(start, start + first - place), min(stop, start + end - place)))
            place += stop - start
        ranges.append((max(first, place), end))
        return [(start, stop) for start, stop in ranges if start < stop]

    def advanced(self, end: int, *, without: Iterable[tuple[int, int]] = ()) -> DataPosition:
        """Return the position once all places before `end` are trained, except the ranges of places in `without`."""
        missing = [part for first, stop in without for part in self.ranges(first, stop)]
        samples = end - _size(missing)
        missing += self.ranges(end, self.samples + _size(self.handed_back))
        usual_from = samples + _size(missing)
        while missing and missing[-1][1] == usual_from:  # that range is in its usual place
            usual_from, _ = missing.pop()
        return DataPosition(self.epoch, samples, tuple(missing))


def _size(ranges: Iterable[tuple[int, int]]) -> int:
    return sum(stop - start for start, stop in ranges)


START_OF_DATA = DataPosition()


@dataclass(frozen=True, kw_only=True)
class StepSchedule:
    """Converts between batches, updates and epochs, and says when to validate and checkpoint.

    Attributes:
        max_updates: ends the run early.
        validate_every: epochs between validations; 0 for none.
        validate_steps: updates between validations, in place of epochs; below 1, a fraction of the run.
        pause_every: an epoch's batches between sync points that only let callbacks act, as its end does; 0 for none.
        cuts_on_request: whether a callback may end a segment early, in place of such pauses.
        checkpoint_every: updates between checkpoints, in addition to one per epoch; None if none are written.
        syncs_at_epoch_end: replicas synchronise after every epoch, which makes its end a sync point.
        start, made: the first batch of a resumed run, and the number of updates before it.
    """

    batches_per_epoch: int
    epochs: int
    accumulate: int = 1
    max_updates: int | None = None
    validate_every: int = 1
    validate_steps: float | None = None
    pause_every: int = 0
    cuts_on_request: bool = False
    checkpoint_every: int | None = None
    syncs_at_epoch_end: bool = False
    start: int = 0
    made: int = 0

    @cached_property
    def updates_per_epoch(self) -> int:
        return math.ceil(self.batches_per_epoch / self.accumulate)

    @cached_property
    def shift(self) -> int:
        """The updates made before `start`, minus those that this schedule would have made by then."""
        return self.made - self._unshifted_updates(self.start)

    @cached_property
    def total_updates(self) -> int:
        planned = self.epochs * self.updates_per_epoch + self.shift
        return max(self.made, planned if self.max_updates is None else min(planned, self.max_updates))

    @cached_property
    def total_batches(self) -> int:
        return self.batch_after(self.total_updates)

    @cached_property
    def _validation_interval(self) -> int:
        """The number of updates between two validations; 0 if validations follow epochs."""
        steps = self.validate_steps or 0
        return int(steps) if steps >= 1 else math.ceil(round(steps * self.total_updates, 6))

    def batch_after(self, updates: int) -> int:
        """Return the first batch after `updates` updates."""
        epoch, rest = divmod(updates - self.shift, self.updates_per_epoch)
        first = epoch * self.batches_per_epoch
        if epoch == self._resumed_epoch:
            first = self.start
            rest = updates - self.made
        return min(first + rest * self.accumulate, (epoch + 1) * self.batches_per_epoch)

    def updates_after(self, batches: int) -> int:
        """Return the number of updates after `batches` batches, which must end an update."""
        return self._unshifted_updates(batches) + self.shift

    def _unshifted_updates(self, batches: int) -> int:
        """Count updates as if this schedule had run from the start; in the resumed epoch, backwards from its end."""
        epoch, within = divmod(batches, self.batches_per_epoch)
        if epoch == self._resumed_epoch:
            batches_left_at_start = (epoch + 1) * self.batches_per_epoch - self.start
            updates_left_at_start = math.ceil(batches_left_at_start / self.accumulate)
            updates_at_start = (epoch + 1) * self.updates_per_epoch - updates_left_at_start
            return updates_at_start + math.ceil((batches - self.start) / self.accumulate)
        return epoch * self.updates_per_epoch + math.ceil(within / self.accumulate)

    @cached_property
    def _resumed_epoch(self) -> int:
        return self.start // self.batches_per_epoch

    def ends_epoch(self, batches: int) -> bool:
        return batches > 0 and batches % self.batches_per_epoch == 0

    def validates(self, batches: int) -> bool:
        """Whether validation follows after `batches` batches: periodically, and at the end of the run."""
        return self.validation_due(batches) or (self.validate_every > 0 and batches == self.total_batches)

    def validation_due(self, batches: int) -> bool:
        """Whether a periodic validation follows after `batches` batches."""
        if not self.validate_every:
            return False
        if self._validation_interval:
            return self._ends_interval(batches, self._validation_interval)
        return self.ends_epoch(batches) and (batches // self.batches_per_epoch) % self.validate_every == 0

    def checkpoints(self, batches: int) -> bool:
        """Whether a checkpoint is written after `batches` batches."""
        if self.checkpoint_every is None or batches == 0:
            return False
        if self.ends_epoch(batches) or batches == self.total_batches:
            return True
        return self.checkpoint_every > 0 and self._ends_interval(batches, self.checkpoint_every)

    def _ends_interval(self, batches: int, every: int) -> bool:
        updates = self.updates_after(batches)
        return updates > 0 and updates % every == 0 and self.batch_after(updates) == batches

    def _next_pause(self, batches: int) -> int:
        """Return the number of updates at the first pause after `batches`."""
        within = batches % self.batches_per_epoch
        ahead = min(self.pause_every - within % self.pause_every, self.batches_per_epoch - within)
        return self.updates_after(batches + ahead)

    def next_sync_point(self, batches: int) -> int:
        """Return the first batch count after `batches` at which the pipeline must be drained."""
        updates = self.updates_after(batches)
        shift = self.shift
        total = self.total_updates
        pause = self._next_pause(batches) if self.pause_every else total
        intervals = [every for every in (self.checkpoint_every, self._validation_interval) if every]
        while updates < total:
            end_of_epoch = ((updates - shift) // self.updates_per_epoch + 1) * self.updates_per_epoch + shift
            updates = min(total, pause, end_of_epoch, *((updates // every + 1) * every for every in intervals))
            stop = self.batch_after(updates)
            syncs = updates == pause or (self.syncs_at_epoch_end and self.ends_epoch(stop))
            if syncs or self.validates(stop) or self.checkpoints(stop):
                return stop
        return self.total_batches


@dataclass(kw_only=True)
class Segments:
    """A run divided at its sync points, in global batch indices. The segments, perhaps millions, are found lazily.

    Attributes:
        global_batches_per_epoch: batches of an epoch, over all pipelines.
        first_batch_index: the global index of the schedule's first batch.
    """

    step_schedule: StepSchedule
    pipelines: int
    global_batches_per_epoch: int
    first_batch_index: int = 0
    _ends: list[int] = field(default_factory=list, init=False)  # ends of the segments found so far
    _has_stopped: bool = field(default=False, init=False)

    def has(self, segment: int) -> bool:
        """Whether the run continues to this segment."""
        self._find_ends(through=segment)
        return segment < len(self._ends)

    def _find_ends(self, *, through: int) -> None:
        """Extend the known ends to include the end of segment `through`, or to the end of the run."""
        schedule = self.step_schedule
        ends = self._ends
        while len(ends) <= through and not self._has_stopped:
            start = self.start(len(ends))
            if start >= schedule.total_batches:
                break
            ends.append(schedule.next_sync_point(start))

    def start(self, segment: int) -> int:
        """Return the batch count, per pipeline, at which a segment starts."""
        return self.end(segment - 1) if segment else self.step_schedule.start

    def end(self, segment: int) -> int:
        """Return the batch count, per pipeline, at which a segment ends."""
        if segment >= len(self._ends) and not self.has(segment):
            raise IndexError(f"the run ends before segment {segment}")
        return self._ends[segment]

    @property
    def sync_points(self) -> tuple[int, ...]:
        """The ends of all segments."""
        self._find_ends(through=sys.maxsize)
        return tuple(self._ends)

    @property
    def after_last(self) -> int:
        """The segment number under which replicas make their requests after training."""
        return len(self.sync_points)

    def updates_before(self, segment: int) -> int:
        """Return the updates of the whole run, including those before a resume, at the start of a segment."""
        return self.step_schedule.updates_after(self.start(segment))

    def ends_epoch(self, updates: int) -> bool:
        """Whether an epoch is known to end after this many updates."""
        return self.step_schedule.ends_epoch(self.step_schedule.batch_after(updates))

    def end_early(self, segment: int, batches: int) -> None:
        """End a segment after `batches` batches, for an unscheduled checkpoint; the rest becomes the next segment.

        A rank that has missed earlier cuts gets the right ranges from the next segment on.
        """
        self._find_ends(through=segment)
        before = self._ends[:segment]
        before += [batches] * (segment - len(before))  # empty segments stand for the cuts that this rank has missed
        self._ends = [*before, batches]

    def stop_before(self, segment: int) -> None:
        """End the run where a segment would start."""
        self._find_ends(through=segment)
        self._ends = self._ends[:segment]
        self._has_stopped = True

    def checkpoints(self, segment: int) -> bool:
        """Whether a checkpoint follows a segment: by the schedule, or because it was ended early for a checkpoint."""
        schedule = self.step_schedule
        end = self.end(segment)
        return schedule.checkpoints(end) or end < schedule.next_sync_point(self.start(segment))

    def batch_indices(self, segment: int) -> tuple[int, int]:
        """Return the half-open range of a segment's global batch indices."""
        return self.batch_index(self.start(segment)), self.batch_index(self.end(segment))

    def batch_index(self, batch: int) -> int:
        """Return the first global index that belongs to a batch of the schedule."""
        epoch, within = divmod(batch, self.step_schedule.batches_per_epoch)
        first = epoch * self.global_batches_per_epoch
        if epoch == self._resumed_epoch:
            first = self._first
            within = batch - self.step_schedule.start
        return min(first + within * self.pipelines, (epoch + 1) * self.global_batches_per_epoch)

    def batch(self, batch_index: int) -> int:
        """Return the batch of the schedule that a global index belongs to."""
        epoch, within = divmod(batch_index, self.global_batches_per_epoch)
        first = epoch * self.step_schedule.batches_per_epoch
        per_epoch = self.step_schedule.batches_per_epoch
        if epoch == self._resumed_epoch:
            first = self.step_schedule.start
            within = batch_index - self._first
        return min(first + within // self.pipelines, (epoch + 1) * per_epoch - 1)

    @property
    def _first(self) -> int:
        """`first_batch_index`, unless the rest of its epoch is too short to give every pipeline a batch."""
        return max(self.first_batch_index, self._resumed_epoch * self.global_batches_per_epoch)

    @property
    def _resumed_epoch(self) -> int:
        return self.step_schedule.start // self.step_schedule.batches_per_epoch

    def update(self, batch_index: int) -> int:
        """Return the zero-based update that a global batch contributes to, which decides its learning rate."""
        return self.step_schedule.updates_after(self.batch(batch_index) + 1) - 1


class OpenSegments:
    """The segments of a caller's loop, which are added as they begin. The methods mirror those of `Segments`."""

    def __init__(self) -> None:
        self._updates_before = [0]  # updates before each segment, and before the next one
        self._newest = (0, 0)

    def add(self, first: int, stop: int, *, steps: int) -> None:
        """Add the segment of the global batches [first, stop), after which the job has made `steps` steps."""
        self._updates_before.append(steps)
        self._newest = (first, stop)

    def has(self, segment: int) -> bool:
        """Always true: another segment may always follow."""
        return True

    @property
    def after_last(self) -> int:
        return len(self._updates_before)

    def updates_before(self, segment: int) -> int:
        return self._updates_before[segment]

    def ends_epoch(self, updates: int) -> bool:
        return False

    def checkpoints(self, segment: int) -> bool:
        return False

    def batch_indices(self, segment: int) -> tuple[int, int]:
        """Return the range of the newest segment, the only one that replicas ask for."""
        return self._newest
