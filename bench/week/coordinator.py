"""The coordinator's part in a simulated week: its rule for silence, and its work queue."""

from collections.abc import Collection, Sequence

from bench.week.events import TIMEOUT_S
from pipeline.coordination.rpc.messages import BeginSegment, Hello, JobRules
from pipeline.coordination.state.job import JobState
from pipeline.coordination.state.work_queue import WorkQueue

SEGMENT_BATCHES = 40


def survives_silence(pipelines: int, seconds: float) -> bool:
    """Return whether a coordinator lets a job go on whose pipelines are all silent for this long."""
    rules = JobRules(stages=1, pipelines=pipelines)
    job = JobState(rules)
    for pipeline in range(pipelines):
        job.hello(bytes([pipeline]), 0, Hello(0, pipeline, 0, f"host:{pipeline}", TIMEOUT_S, rules), 0.0)
    job.begin(BeginSegment(segment=0, first=0, stop=SEGMENT_BATCHES))
    while job.stopped is None and job.next_wake < seconds:
        job.tick(job.next_wake)
    return job.stopped is None


class Batches:
    """One attempt's work queue, with a short segment around each change of its pipelines.

    The changes come at a segment's start, and in turn at its end, when the survivors' shares have ended.

    Attributes:
        wrong: the batches of finished segments that were not trained exactly once.
        reassigned: those that a lost pipeline has held.
    """

    def __init__(self, pipelines: int) -> None:
        self._queue = WorkQueue(pipelines, even=False)
        for pipeline in range(pipelines):
            self._queue.left(pipeline)
        self._queue.begin(0, 0, SEGMENT_BATCHES)
        self._held: dict[int, int | None] = {}  # by live pipeline
        self._trained: list[int] = []
        self._rounds = 0
        self.wrong = 0
        self.reassigned = 0

    def train_on(self, live: Sequence[int]) -> None:
        """If the live pipelines have changed, let them finish the segment, and take a batch of the next."""
        if set(live) == self._held.keys():
            return
        lost = self._held.keys() - set(live)
        if self._queue.segment % 2:
            self._drain(self._held.keys() - lost)
        for pipeline in lost:
            self._queue.left(pipeline)
            self.reassigned += self._held.pop(pipeline) is not None
        for pipeline in set(live) - self._held.keys():
            self._queue.joined(pipeline, self._queue.next_k(pipeline))
            self._held[pipeline] = None
        if not live:
            return
        self._drain(live)
        if self._queue.owed:
            self._queue.reopen()
            self._drain(live)
        self.wrong += sum(self._trained.count(batch) != 1 for batch in range(SEGMENT_BATCHES))
        self._trained = []
        self._queue.begin(self._queue.segment + 1, 0, SEGMENT_BATCHES)
        self._round(live)

    def _drain(self, pipelines: Collection[int]) -> None:
        self._round(pipelines)
        while any(self._held[pipeline] is not None for pipeline in pipelines):
            self._round(pipelines)

    def _round(self, pipelines: Collection[int]) -> None:
        self._rounds += 1
        for pipeline in pipelines:
            batch = self._held[pipeline]
            k = self._queue.next_k(pipeline)
            if batch is not None:
                self._trained.append(batch)
                self._queue.done(pipeline, k - 1, self._rounds)
            self._held[pipeline] = self._queue.ask(pipeline, k, self._rounds)
