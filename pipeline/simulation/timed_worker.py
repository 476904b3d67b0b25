"""A process of a timed job: work lasts as long as its profile says, and what it did when is noted."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import cycle, repeat
from types import SimpleNamespace
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from pipeline.core.actions import Action, Handlers, Op
from pipeline.data.work import Work
from pipeline.schedules.orders import Program
from pipeline.schedules.own import schedule_of
from pipeline.schedules.program import worth_recomputing
from pipeline.schedules.shape import Shape
from pipeline.simulation.alike import Alike
from pipeline.simulation.numbers import FewNumbers
from pipeline.simulation.profile import SLOWED
from pipeline.simulation.shared_program import SharedProgram
from pipeline.simulation.straggler import Straggler, slowed
from pipeline.simulation.timed_job import TimedJob
from pipeline.simulation.worker import VirtualClock, VirtualWorker
from pipeline.sync.protocol import Part, Synchroniser

if TYPE_CHECKING:
    from pipeline.simulation.timed import TimedRun


class StillNumbers(FewNumbers):
    """Weights that stay what they are: what counts is how long it takes to send them."""

    COUNT = 1024
    parts = (Part("weight", torch.Size([COUNT]), 0),)
    updates = 0

    def __init__(self, vectors: int) -> None:
        self.size, self.vectors = self.COUNT * vectors, vectors
        self.x = torch.linspace(-1.0, 1.0, self.size)
        self.weights = SimpleNamespace(slots=(), gradients=[])
        self.borrowed = [SimpleNamespace(take_gradient=lambda: self.x[:1], receive=lambda value: None)]
        self.in_flight = []

    def read_into(self, x: Tensor) -> None:
        """What was read once has not changed."""

    def write(self, x: Tensor) -> None:
        return None

    def add(self, delta: Tensor) -> None:
        return None

    def update(self, rate: float) -> None:
        return None

    def joined(self, parts: Mapping[str, Tensor]) -> Tensor:
        """The gradients: any numbers will do."""
        return self.read()[: self.count]

    def parameters(self, flat: Tensor) -> dict[str, Tensor]:
        return {}

    def value_of(self, name: str) -> Tensor:
        return self.x[:1]

    def gradient_squares(self) -> Tensor:
        return self.x[:1]

    def apply_norm(self, squares: float) -> bool:
        return True


def _in_turn(seconds: float | Sequence[float]) -> Iterator[float]:
    return cycle(seconds) if isinstance(seconds, Sequence) else repeat(seconds)


def _together(seconds: Iterable[float | Sequence[float]]) -> Iterator[float]:
    return (sum(parts) for parts in zip(*map(_in_turn, seconds), strict=True))


class TimedWorker(VirtualWorker):
    """A process, and when it did what.

    Attributes:
        began, stopped: the stretch of training. first, last: when it began to compute, and when it ended.
        busy_s: of forwards, backwards and updates, with all that slows them down. batches: that it did.
    """

    run: TimedRun
    job: TimedJob
    began = stopped = first = last = busy_s = 0.0
    batches = 0
    waited_before_s = 0.0

    def go_on_from(self, earlier: TimedWorker) -> None:
        """What its machine did until it was taken away."""
        self.began, self.stopped, self.first, self.last = earlier.began, earlier.stopped, earlier.first, earlier.last
        self.busy_s, self.batches, self.waited_before_s = earlier.busy_s, earlier.batches, earlier.waited_s

    def _make_numbers(self) -> FewNumbers:
        return StillNumbers(self.job.vectors)

    def _make_sync(self) -> Synchroniser:
        sync = super()._make_sync()
        return Alike(sync, self.place.stage, self.run.said) if self.job.alike else sync

    def _timed(self, handlers: Handlers) -> Handlers:
        seconds = self._seconds()
        timed = handlers | {op: self._lasting(handlers[op], seconds[op]) for op in seconds}
        if self.job.hetero.slows(self.place):
            clock = VirtualClock(self.run.engine)
            timed = slowed(timed, Straggler(self.job.hetero, self.place, seed=self.job.seed, clock=clock))
        return self.run.watched(self.place, timed | {op: self._noted(timed[op]) for op in seconds})

    def _seconds(self) -> dict[Op, list[Iterator[float]]]:
        """Of the operations that take time, by stage of the model: those of one after another."""
        job, worker = self.job, self.place.stage
        stages = job.of_places.get((self.place.pipeline, worker), job.seconds.get(self.place.host, ()))
        found = {op: [_in_turn(stage[op]) for stage in stages] for op in SLOWED}
        for again in worth_recomputing(schedule_of(job.schedule), self.shape, worker) if job.recompute else ():
            found[Op.BACKWARD][again] = _together([stages[again][Op.FORWARD], stages[again][Op.BACKWARD]])
        updates = [stages[held].get(Op.UPDATE, 0.0) for held in self.shape.stages_of(worker).values()]
        return found | ({Op.UPDATE: [_together(updates)] * len(stages)} if any(updates) else {})

    def _lasting(
        self, handler: Callable[[Action], object], seconds: Sequence[Iterator[float]]
    ) -> Callable[[Action], object]:
        sleep, worker = self.run.engine.sleep, self.place.stage

        def act(action: Action) -> None:
            handler(action)
            sleep(next(seconds[action.stage_on(worker)]))

        return act

    def _noted(self, handler: Callable[[Action], object]) -> Callable[[Action], object]:
        engine = self.run.engine

        def act(action: Action) -> None:
            began = engine.now
            if not self.busy_s:
                self.first = began
            handler(action)
            self.last = engine.now
            self.busy_s += self.last - began

        return act

    def _program(self, shape: Shape, feed: Iterable[int]) -> Program:
        programs, first = self.run.programs, self.work.first * self.job.microbatches
        key = (self.place.stage, first, shape)
        if key not in programs:
            programs[key] = SharedProgram(partial(super()._program, shape), first)
        return programs[key].play(feed)

    def execute(self, work: Work) -> None:
        self.began = self.began or self.run.engine.now
        self.run.begin()
        super().execute(work)

    def _updated(self, microbatch: int) -> None:
        self.replicas.updated(self.work, microbatch)
        made = microbatch // self.job.microbatches + 1
        self.batches, self.counted = self.batches + made - self.counted, made

    def stop(self, segment: int) -> None:
        self.stopped = self.run.engine.now
        self.replicas.shares()

    @property
    def waited_s(self) -> float:
        """For other replicas, the making of averages included."""
        return self.waited_before_s + self.assembly.stats.now().for_replicas_s
