"""Run the rounds of a worker's sections (`core/sections.py`), each of which has its own partners.

    training thread    U ── ask for all groups ──┬─ section 0: wait for its group, average ─┬── F
    a thread for each                            ├─ section 1: ...                          ┤
    further section                              └─ section 2: ...                          ┘

A single thread could deadlock: partial reduce may hold a worker back at one section until a pipeline arrives that is
waiting for the same worker at another section. NCCL needs one order of launches on all ranks instead, so there the
sections take turns, last first, and each asks for its group only when its turn has come.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeVar

from pipeline.replicas.background import BackgroundRunner
from pipeline.replicas.mixers import Mixer, NullMixer
from pipeline.replicas.sync_driver import DEFERRED_ERRORS, MixStats
from pipeline.report.long_rounds import RoundCount
from pipeline.stage.protocols import Reducer
from pipeline.sync.protocol import BaseSynchroniser
from pipeline.transport.protocol import Tensors

S = TypeVar("S")
T = TypeVar("T")


class SectionThreads:
    """Runs a function for all sections of a worker at once; each section but the first needs one of the `runners`."""

    def __init__(self, runners: Sequence[BackgroundRunner] = ()) -> None:
        self._runners = runners

    def map(self, work: Callable[[S], T], sections: Sequence[S]) -> list[T]:
        """Return each section's result. After an error that the worker survives, no section is still at work."""
        results: dict[int, T] = {}

        def run(position: int) -> None:
            results[position] = work(sections[position])

        started = [self._runners[at - 1].start(partial(run, at)) for at in range(len(sections) - 1, 0, -1)]
        try:
            run(0)
            for future in started:
                future.result()
        except DEFERRED_ERRORS:
            for future in started:
                future.exception()
            raise
        return [results[position] for position in range(len(sections))]

    def close(self) -> None:
        for runner in self._runners:
            runner.close()


class UntimedStats:
    """A worker's `MixStats` for one of its sections, whose times overlap and so must not be added up."""

    def __init__(self, stats: MixStats) -> None:
        self._stats = stats

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stats, name)

    def add_time(self, *, waiting_s: float = 0.0, mixing_s: float = 0.0) -> None:
        return None


class SectionReducer:
    """The `Reducer` of a worker with several sections, given each section's reducer."""

    bytes_sent = 0  # the endpoints count the bytes

    def __init__(
        self, reducers: Sequence[Reducer], threads: SectionThreads, *, stats: MixStats, now: Callable[[], float]
    ) -> None:
        self._reducers = reducers
        self._threads = threads
        self._stats = stats
        self._now = now

    def share(self, counts: Tensors) -> Tensors:
        """Average over the last section, which every last stage holds."""
        started = self._now()
        shared = self._reducers[-1].share(counts)
        self._stats.add_time(waiting_s=self._now() - started)
        return shared

    def open(self) -> None:
        for reducer in self._reducers:
            reducer.open()

    def finish(self) -> None:
        started = self._now()
        self._threads.map(lambda reducer: reducer.finish(), self._reducers)
        self._stats.add_time(mixing_s=self._now() - started)


class SectionMixer:
    """The `WeightMixer` of a worker with several sections, given their mixers and one of their synchronisers.

    Args:
        in_turn: mix on the calling thread, last section first.
    """

    overlaps = False

    def __init__(
        self,
        mixers: Sequence[Mixer | NullMixer],
        sync: BaseSynchroniser,
        threads: SectionThreads,
        *,
        in_turn: bool,
        stats: MixStats,
        now: Callable[[], float],
    ) -> None:
        self._mixers = mixers
        self._last_first = mixers[::-1]
        self._sync = sync
        self._threads = threads
        self._in_turn = in_turn
        self._stats = stats
        self._now = now

    @property
    def step(self) -> int:
        return self._mixers[0].step

    @step.setter
    def step(self, step: int) -> None:
        for mixer in self._mixers:
            mixer.step = step

    @property
    def round_count(self) -> RoundCount:
        """The count of the section with the longest rounds."""
        counts = [mixer.round_count for mixer in self._mixers]
        return max(counts, key=lambda count: (count.is_too_long, count.updates_per_round))

    def wait_for_staleness(self, microbatch: int) -> None:
        self._wait_for(lambda mixer: mixer.wait_for_staleness(microbatch))

    def request(self, rate: float) -> None:
        for mixer in self._last_first:
            mixer.request(rate)

    def before_update(self) -> None:
        for mixer in self._mixers:
            mixer.before_update()

    def updated(self) -> None:
        for mixer in self._mixers:
            mixer.updated()

    def wait(self) -> None:
        """Do nothing: each section waits for its group in `mix`, so that a section without a group delays no other."""

    def mix(self) -> None:
        started = self._now()
        if self._in_turn or self._sync.timing != "blocking":  # non-blocking rounds have their own threads
            waits = [self._mix(mixer) for mixer in self._last_first]
        else:
            waits = self._threads.map(self._mix, self._mixers)
        self._stats.add_time(waiting_s=max(waits), mixing_s=self._now() - started - max(waits))

    def _mix(self, mixer: Mixer | NullMixer) -> float:
        """Mix one section, and return the seconds that it waited for its group."""
        started = self._now()
        mixer.wait()
        waited_s = self._now() - started
        mixer.mix()
        return waited_s

    def drain(self) -> None:
        self._wait_for(lambda mixer: mixer.drain())

    def _wait_for(self, work: Callable[[Mixer | NullMixer], None]) -> None:
        started = self._now()
        self._threads.map(work, self._mixers)
        self._stats.add_time(waiting_s=self._now() - started)

    def close(self) -> None:
        for mixer in self._mixers:
            mixer.close()
