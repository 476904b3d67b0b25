"""Time actions on a GPU with CUDA events, since the host only queues work and runs ahead of the device.

    host     F0 F1 B0 ...                        queued at once
    device   |   F0   |   F1   |    B0    |      an event in the compute stream after every action
             e0       e1       e2         e3     a span lasts from the previous event to its own

Device time is the host's time at e0 plus all spans since; `begin` aligns the two clocks while the device is idle. Only
`begin` and `settle` wait for the device.

Events cost the host time, which short steps cannot spare. While no timeline is wanted, only a sample of the steps is
timed, and each other step is assumed to be as busy as the last timed step.

Some kernels, such as cuDNN's channels-last BatchNorm, wait for a running all-reduce, and so for the slowest replica.
A backward that overlaps an all-reduce counts as computation only up to the usual multiple of its forward's time. If
every backward overlaps an all-reduce, an occasional update runs without the overlap, to renew that reference multiple.
"""

from collections import defaultdict, deque
from collections.abc import Callable
from functools import partial
from statistics import median_low
from time import perf_counter
from typing import Any, Protocol, TypeVar, override

import torch

from pipeline.core.actions import Action, Op
from pipeline.core.observers import Observer
from pipeline.transport.device_wait import DEFAULT_WAITER, DeviceWaiter

FIRST_TIMED_STEPS = 16  # always timed at a program's start, while the pipeline fills and kernels are selected
MAX_UNTIMED_STEPS = 6  # timing one step in seven stays out of phase with the usual mixing and logging intervals
MAX_UNTIMED_S = 1.0  # most untimed computation in a row, so that a slowdown shows soon
REFERENCE_BACKWARDS = 3
RENEWAL_GROWTH = 1.25  # ratio of the step numbers of two successive renewals of the reference
LEAST_RENEWAL_STEPS = 8  # fewest steps between two renewals
MOST_RENEWAL_STEPS = 200
RECENT_SPANS = 5  # an action that is still queued is expected to take the median of this many earlier spans
_PER_MICROBATCH = frozenset(op for op in Op if op.traits.slowed or op.traits.hop or op is Op.LOAD)

T = TypeVar("T")


class StreamEvent(Protocol):
    """The part of `torch.cuda.Event` that the timer uses."""

    def query(self) -> bool:
        """Return whether the device has reached the event."""

    def elapsed_time(self, end_event: Any, /) -> float:
        """Return the milliseconds from this event to `end_event`; both must be complete."""


class _BackwardTimes:
    """How long a backward takes while no all-reduce runs, as a multiple of its forward.

    A busy host only lengthens spans, so the multiple is the shortest recent backward over the shortest recent forward.
    """

    def __init__(self) -> None:
        self._forwards_s: dict[tuple[int | None, int], float] = {}  # this step's forwards, by stage and micro-batch
        self._last_forward_s: dict[int | None, float] = {}  # by stage: substitute for an earlier step's forward
        self._references_s: dict[int | None, deque[tuple[float, float]]] = {}  # by stage: (forward, backward)

    def computed_s(self, action: Action, span_s: float, *, overlaps_reduce: bool) -> float:
        """Take the span of an action that computes, and return that span without the wait for an all-reduce."""
        op, microbatch, stage = action
        if op is Op.FORWARD:
            self._forwards_s[stage, microbatch] = span_s
            self._last_forward_s[stage] = span_s
        forward_s = self._forwards_s.get((stage, microbatch), self._last_forward_s.get(stage))
        if not op.traits.ends_graph or not forward_s:
            return span_s
        references_s = self._references_s.setdefault(stage, deque(maxlen=REFERENCE_BACKWARDS))
        if not overlaps_reduce:
            references_s.append((forward_s, span_s))
        elif references_s:
            shortest_forward_s, shortest_backward_s = map(min, zip(*references_s, strict=True))
            return min(span_s, forward_s * shortest_backward_s / shortest_forward_s)
        return span_s

    def end_step(self) -> None:
        self._forwards_s.clear()


class CudaTimer(Observer):
    """Passes each action's device span to `record` once it is complete, and sums the compute time.

    Args:
        stamp: records an event in the compute stream.
        synchronize: waits until the device is idle.
        record: takes (action, start, end), in seconds on the clock of `now`.
        end_step: called for each `end_step()`, in order with the spans.
        reduced: takes the seconds for which each timed step has waited for the replicas' gradients.
        reduces_early: whether the reduction that has just been opened runs during the backward.
        delay_reduce: makes the next reduction wait until the backward ends; None if each update has other backwards.
        captures: returns how many forwards have captured CUDA graphs; such a forward counts as a usual one.
    """

    def __init__(
        self,
        *,
        stamp: Callable[[], StreamEvent],
        synchronize: Callable[[], object],
        record: Callable[[Action, float, float], object],
        end_step: Callable[[], object],
        reduced: Callable[[float], object] = lambda seconds: None,
        reduces_early: Callable[[], bool] = lambda: True,
        delay_reduce: Callable[[], object] | None = None,
        captures: Callable[[], int] = lambda: 0,
        now: Callable[[], float] = perf_counter,
    ) -> None:
        self._stamp = stamp
        self._synchronize = synchronize
        self._now = now
        self._record = record
        self._end_step = end_step
        self._reduced = reduced
        self._reduces_early = reduces_early
        self._delay_reduce = delay_reduce
        self._captures = captures
        self._seen_captures = 0
        self._all_steps = 0
        self._renewal_step = 1 + REFERENCE_BACKWARDS + LEAST_RENEWAL_STEPS
        self._is_reducing = False  # whether a reduction runs during the action being queued
        self._backwards = _BackwardTimes()
        self._waiting: deque[tuple[StreamEvent | None, Callable[[], None]]] = deque()  # what to do after each event
        self._last: StreamEvent | None = None
        self._time_s = 0.0  # device time at the event `_last`
        self._busy_s = 0.0
        self._busy_before_step_s = 0.0
        self._step_busy_s = 0.0  # busy time of the last step that was collected
        self._reduce_s = 0.0
        self._reduce_before_step_s = 0.0
        self._step_reduce_s = 0.0
        self._steps = 0  # steps since the sampling began
        self._steps_before_program = 0
        self._untimed_steps = 0  # consecutive untimed steps, including the step being queued
        self._is_recorded = True  # whether `record` gets the spans of the step being queued
        self._finished_steps = 0
        self._unfinished: deque[Action] = deque()  # the timed actions whose spans have not been collected
        self._exchanges_s = 0.0  # spans of NCCL's exchanges, which count towards the next action's recent span
        self._recent_spans_s = defaultdict[tuple[Op, int | None], tuple[float, ...]](tuple)  # by operation and stage

    @override
    def begin(self) -> None:
        """Realign the device's clock with the host's, so that idle time is not counted in the next span.

        The sampling restarts, except after a program of one step: a caller's loop runs such a program for each step.
        """
        self.settle()
        self._last = self._stamp()
        self._time_s = self._now()
        if self._steps != self._steps_before_program + 1:
            self._steps = 0
            self._untimed_steps = 0
            self._is_recorded = True
        self._steps_before_program = self._steps

    @override
    def after(self, action: Action) -> None:
        """Record an event after an action of a timed step."""
        has_captured = self._captures() != self._seen_captures
        self._seen_captures = self._captures()
        # Only a timeline is worth the events of NCCL's exchanges; otherwise they join the next action's span.
        if self._untimed_steps or (action.op.traits.is_exchange and not self._is_recorded):
            return
        event = self._stamp()
        take = partial(
            self._take,
            action,
            event,
            is_recorded=self._is_recorded,
            is_reducing=self._is_reducing,
            has_captured=has_captured,
        )
        self._waiting.append((event, take))
        self._unfinished.append(action)
        if action.op is Op.FORWARD:  # `queued_s` needs recent spans also within a long step
            self._collect()
        if action.op is Op.OPEN_REDUCE:
            self._is_reducing = self._reduces_early()

    def end_step(self, *, records_next: bool = True) -> None:
        """Mark the end of a step after the work queued so far, and collect the completed spans.

        Args:
            records_next: whether `record` needs the spans of the next step.
        """
        self._is_reducing = False
        was_timed = not self._untimed_steps
        self._waiting.append((None, partial(self._close_step, was_timed=was_timed)))
        self._collect()
        self._steps += 1
        self._is_recorded = records_next or self._steps < FIRST_TIMED_STEPS
        self._untimed_steps += 1
        is_due = self._untimed_steps > MAX_UNTIMED_STEPS or self._untimed_steps * self._step_busy_s > MAX_UNTIMED_S
        renews_reference = self._renew_reference()
        if self._is_recorded or is_due or renews_reference:
            self._untimed_steps = 0
            if not was_timed:
                start = self._stamp()
                self._waiting.append((start, partial(self._advance_to, start)))

    def _renew_reference(self) -> bool:
        """Keep the all-reduce out of the next step's backward if a renewal is due; return whether it is due."""
        self._all_steps += 1
        if self._delay_reduce is None or self._all_steps < self._renewal_step:
            return False
        gap = round((RENEWAL_GROWTH - 1) * self._all_steps)
        self._renewal_step += min(max(LEAST_RENEWAL_STEPS, gap), MOST_RENEWAL_STEPS)
        self._delay_reduce()
        return True

    def waiting_for_replicas(self, exchange: Callable[[], T]) -> T:
        """Return the result of an exchange inside an action that does not compute, and count its span as a wait."""
        if self._untimed_steps:
            return exchange()
        start = self._stamp()
        result = exchange()
        end = self._stamp()
        self._waiting.append((end, partial(self._add_wait, start, end)))
        return result

    def _add_wait(self, start: StreamEvent, end: StreamEvent) -> None:
        self._reduce_s += start.elapsed_time(end) / 1e3

    def busy_s(self) -> float:
        """Return the seconds of completed forwards, backwards and updates."""
        self._collect()
        return self._busy_s

    def reduce_s(self) -> float:
        """Return the seconds for which the device has waited for the mean of the replicas' counts and gradients."""
        self._collect()
        return self._reduce_s

    def finished(self) -> tuple[int, float]:
        """Return the number of steps that the device has finished, and their share of `busy_s`."""
        self._collect()
        return self._finished_steps, self._busy_before_step_s

    def queued_s(self) -> float:
        """Estimate how long the device needs for the timed actions that are queued; from any thread."""
        work_s = sum(self._usual_s(action.op, action.stage) for action in self._unfinished.copy())
        worked_s = max(0.0, self._now() - self._time_s)
        return max(0.0, work_s - worked_s)

    def microbatch_s(self) -> float:
        """Estimate the device's time per micro-batch, with its waits for data and other stages; from any thread."""
        recurring = [(op, stage) for op, stage in self._recent_spans_s.copy() if op in _PER_MICROBATCH]
        return sum(self._usual_s(op, stage) for op, stage in recurring)

    def _usual_s(self, op: Op, stage: int | None) -> float:
        return median_low(self._recent_spans_s.get((op, stage)) or [0.0])

    def settle(self) -> None:
        """Wait for the device, and collect all spans."""
        self._synchronize()
        self._collect()

    def _collect(self) -> None:
        waiting = self._waiting
        while waiting:
            event, account = waiting[0]
            if event is not None and not event.query():
                return
            waiting.popleft()
            account()

    def _advance_to(self, event: StreamEvent) -> None:
        assert self._last is not None, "begin() must be called before the first action"
        self._time_s += self._last.elapsed_time(event) / 1e3
        self._last = event

    def _take(
        self, action: Action, event: StreamEvent, *, is_recorded: bool, is_reducing: bool, has_captured: bool
    ) -> None:
        start = self._time_s
        self._advance_to(event)
        span_s = self._time_s - start
        if has_captured:
            span_s = min(span_s, self._usual_s(action.op, action.stage))
        self._unfinished.popleft()
        if action.op.traits.is_exchange:
            self._exchanges_s += span_s
        else:
            kind = action.op, action.stage
            self._recent_spans_s[kind] = (*self._recent_spans_s[kind], self._exchanges_s + span_s)[-RECENT_SPANS:]
            self._exchanges_s = 0.0
        if action.op.traits.computes:
            computed_s = self._backwards.computed_s(action, span_s, overlaps_reduce=is_reducing)
            self._busy_s += computed_s
            self._reduce_s += span_s - computed_s
        elif action.op is Op.REDUCE:
            self._reduce_s += span_s
        if is_recorded:
            self._record(action, start, self._time_s)

    def _close_step(self, *, was_timed: bool) -> None:
        if was_timed:
            self._step_busy_s = self._busy_s - self._busy_before_step_s
            self._step_reduce_s = self._reduce_s - self._reduce_before_step_s
            self._reduced(self._step_reduce_s)
            self._backwards.end_step()
        else:
            self._busy_s += self._step_busy_s
            self._reduce_s += self._step_reduce_s
        self._busy_before_step_s = self._busy_s
        self._reduce_before_step_s = self._reduce_s
        self._finished_steps += 1
        self._end_step()


def make_cuda_timer(
    device: torch.device,
    *,
    record: Callable[[Action, float, float], object],
    end_step: Callable[[], object],
    reduced: Callable[[float], object] = lambda seconds: None,
    reduces_early: Callable[[], bool] = lambda: True,
    delay_reduce: Callable[[], object] | None = None,
    captures: Callable[[], int] = lambda: 0,
    waiter: DeviceWaiter = DEFAULT_WAITER,
) -> CudaTimer:
    """Return a timer for the current stream of `device`, on which the stages compute."""
    make_event: Any = torch.cuda.Event  # typed in some versions of torch only
    stream = torch.cuda.current_stream(device)

    def stamp() -> Any:
        event = make_event(enable_timing=True)
        event.record(stream)
        return event

    return CudaTimer(
        stamp=stamp,
        synchronize=lambda: waiter.wait_stream(stream, "its queued steps"),
        record=record,
        end_step=end_step,
        reduced=reduced,
        reduces_early=reduces_early,
        delay_reduce=delay_reduce,
        captures=captures,
    )
