"""Choose the number of data loader processes, and warn when loading limits training."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from time import perf_counter
from typing import TypeVar

from pipeline.core.log import get_logger

logger = get_logger(__name__)
T = TypeVar("T")

MIN_DECODING_WORKERS = 2
MAX_DECODING_WORKERS = 16  # each holds two micro-batches in shared memory
MAX_AUGMENTING_WORKERS = 4  # small images that are in memory already
MAX_ELASTIC_WORKERS = 8
ELASTIC_MICROBATCHES_PER_WORKER = 40  # a worker prefetches two, so at most 5 % of an epoch is taken in advance
WINDOW_S, WINDOW_MICROBATCHES = 10.0, 20  # the shortest stretch of training that is judged


def default_loader_workers(
    *, on_gpu: bool, decodes: bool, augments: bool, spare_cores: int, elastic_microbatches: int | None = None
) -> int:
    """Return the number of loader processes of a rank that reads inputs, where `--workers` is not given.

    Args:
        on_gpu: on CPUs the cores are needed for computing, and the number does not grow with them.
        decodes: samples are image files.
        augments: samples are built-in images. Other data sets may not survive a fork, and get no process unasked.
        spare_cores: this rank's share of the host's cores that no worker occupies.
        elastic_microbatches: a pipeline's micro-batches per epoch if batches are dispatched on demand. Prefetching
            claims them early, and the other pipelines cannot take over what a straggler has claimed.
    """
    fewest = MIN_DECODING_WORKERS if decodes else 0
    if not on_gpu or not (decodes or augments):
        return fewest
    most = MAX_DECODING_WORKERS if decodes else MAX_AUGMENTING_WORKERS
    if elastic_microbatches is not None:
        most = min(most, MAX_ELASTIC_WORKERS, elastic_microbatches // ELASTIC_MICROBATCHES_PER_WORKER)
    return max(fewest, min(most, spare_cores))


class LoadingMonitor:
    """Warns once if a rank waits for its inputs for more than half of the time, and longer than it computes.

    Args:
        busy_s: returns the seconds computed so far. A GPU may be busy while its host loads the next micro-batch.
    """

    def __init__(self, *, workers: int, busy_s: Callable[[], float], now: Callable[[], float] = perf_counter) -> None:
        self._workers = workers
        self._busy_s = busy_s
        self._now = now
        self._warned = False
        self._start_s = self._start_busy_s = self._waited_s = 0.0
        self._count = 0

    def watch(self, feed: Iterator[T]) -> Iterator[T]:
        """Yield the items of `feed`, timing the wait for each but the first, which includes starting the processes."""
        asked_s = None
        for item in feed:
            if asked_s is None:
                self._start_window()
            elif not self._warned:
                self._add_wait(self._now() - asked_s)
            yield item
            asked_s = self._now()

    def _start_window(self) -> None:
        self._start_s, self._start_busy_s = self._now(), self._busy_s()
        self._waited_s = 0.0
        self._count = 0

    def _add_wait(self, seconds: float) -> None:
        self._waited_s += seconds
        self._count += 1
        elapsed_s = self._now() - self._start_s
        if elapsed_s < WINDOW_S or self._count < WINDOW_MICROBATCHES:
            return
        if self._waited_s > max(elapsed_s / 2, self._busy_s() - self._start_busy_s):
            self._warned = True
            logger.warning(
                "warning: data loading dominates: the first stage waits for its inputs %.0f %% of the time, with %d "
                "loader process(es); raise --workers if cores are free, or use faster storage or smaller image files",
                100 * self._waited_s / elapsed_s,
                self._workers,
            )
        self._start_window()
