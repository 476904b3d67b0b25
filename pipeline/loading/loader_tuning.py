"""Choose the number of data loader processes, and warn when loading limits training."""

from collections.abc import Callable, Iterator
from math import ceil
from time import perf_counter
from typing import Literal, TypeVar

from pipeline.core.io.formatting import plural
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.loading.loader import Samples

logger = get_logger(__name__)
T = TypeVar("T")

MIN_DECODING_WORKERS = 2
DECODING_WORKERS_PER_STAGE = 16  # if nothing is measured; a GPU trains about as many images as 7 to 17 cores decode
TIMED_SAMPLES = 16
# Factor over the measured need: a process is slower on a busy host, and waits for files that are not cached.
HEADROOM = 3
MAX_DECODING_WORKERS = 64  # each worker holds two micro-batches in shared memory
MAX_AUGMENTING_WORKERS = 4  # limit for small images that are in memory already
MICROBATCHES_PER_WORKER = 10  # fewest micro-batches per worker in an epoch
WINDOW_S = 10.0  # the shortest stretch of training that is judged
WINDOW_MICROBATCHES = 20
SLOW_SHARE = 0.1  # warn if more than this share of the time is lost waiting for data


def default_loader_workers(
    *,
    on_gpu: bool,
    decodes: bool,
    augments: bool,
    spare_cores: int,
    stages: int,
    microbatches: int,
    busy_cores: float | None = None,
    is_text: bool = False,
) -> int:
    """Return the number of loader processes of a rank that reads inputs, where `--workers` is not given.

    The number is the same under every synchroniser, so that their speeds can be compared.

    Args:
        on_gpu: whether the rank trains on a GPU. CPU training needs the cores, so the number does not grow with them.
        decodes: samples are image files.
        augments: samples are built-in images. A user's data sets may not survive a fork, and get no process unasked.
        spare_cores: this rank's share of the host's cores that no worker occupies.
        stages: the number of devices in the rank's pipeline, which trains that many times as fast as one device.
        microbatches: the pipeline's micro-batches in an epoch. Each process reads two in advance, and what other
            pipelines take over from a straggler is read again.
        busy_cores: the cores that decoding occupies at the pipeline's measured speed; if given, it replaces `stages`.
        is_text: samples are BERT's built-in ones. Each further process would decompress the same blocks again.
    """
    if is_text:
        return 1 if on_gpu and spare_cores > 0 else 0
    fewest = MIN_DECODING_WORKERS if decodes else 0
    if not on_gpu or not (decodes or augments):
        return fewest
    most = MAX_AUGMENTING_WORKERS
    if decodes:
        needed = DECODING_WORKERS_PER_STAGE * stages
        if busy_cores is not None:
            needed = ceil(HEADROOM * busy_cores)
        most = min(MAX_DECODING_WORKERS, needed)
    return max(fewest, min(most, spare_cores, microbatches // MICROBATCHES_PER_WORKER))


def seconds_per_sample(samples: Samples, *, now: Callable[[], float] = perf_counter) -> float | None:
    """Return the mean time of reading a sample, or None if one of the first few cannot be read."""
    count = min(TIMED_SAMPLES, len(samples))
    try:
        samples[0]  # opens files and loads the decoder
        began = now()
        for index in range(count):
            samples[index]
    except UserError, OSError:  # the loader deals with the sample when training reaches it
        return None
    return (now() - began) / count


class LoadingMonitor:
    """Warns once if a rank is idle for more than a tenth of the time because it waits for inputs or labels.

    Args:
        busy_s: returns the seconds computed so far. A GPU may be busy while its host loads the next micro-batch.
        stages: the number of stages in the rank's pipeline.
        is_stream: whether the inputs come from an iterable data set.
    """

    def __init__(
        self,
        *,
        workers: int,
        busy_s: Callable[[], float],
        stages: int = 1,
        is_stream: bool = False,
        now: Callable[[], float] = perf_counter,
    ) -> None:
        self._workers = workers
        self._stages = stages
        self._is_stream = is_stream
        self._busy_s = busy_s
        self._now = now
        self._warned = False
        self._start_s = 0.0
        self._start_busy_s = 0.0
        self._waited_s = {"inputs": 0.0, "labels": 0.0}
        self._count = 0

    def watch(self, feed: Iterator[T], what: Literal["inputs", "labels"] = "inputs") -> Iterator[T]:
        """Yield the items of `feed`, timing the wait for each but the first, which includes starting the processes."""
        asked_s = None
        for item in feed:
            if asked_s is None:
                self._start_window()
            elif not self._warned:
                self._waited_s[what] += self._now() - asked_s
                self._judge()
            yield item
            asked_s = self._now()

    def _start_window(self) -> None:
        self._start_s = self._now()
        self._start_busy_s = self._busy_s()
        self._waited_s = dict.fromkeys(self._waited_s, 0.0)
        self._count = 0

    def _judge(self) -> None:
        self._count += 1
        elapsed_s = self._now() - self._start_s
        if elapsed_s < WINDOW_S or self._count < WINDOW_MICROBATCHES:
            return
        idle_s = elapsed_s - (self._busy_s() - self._start_busy_s)
        lost_share = min(sum(self._waited_s.values()), idle_s) / elapsed_s
        if lost_share > SLOW_SHARE:
            self._warned = True
            logger.warning(f"warning: data loading is slowing down training: {self._describe(lost_share)}")
        self._start_window()

    def _describe(self, lost_share: float) -> str:
        percent = f"{100 * lost_share:.0f} % of the time"
        first, last = ("the first stage", "the last stage") if self._stages > 1 else ("a worker", "a worker")
        if self._waited_s["labels"] > self._waited_s["inputs"]:
            return (
                f"{last} waits for its labels {percent}; it reads them without loader processes, so use faster storage"
            )
        waits = f"{first} waits for its inputs {percent}, with {plural(self._workers, 'loader process')}"
        if not self._is_stream:
            return f"{waits}; raise --workers if cores are free, or use faster storage or smaller files"
        if self._workers:  # the workers run a `collate`, which may be what is slow
            waits += "; raise --workers if cores are free and collate is slow"
        return (
            f"{waits}; every pipeline reads the whole stream in its training process, so decode the samples in "
            "heturun.fit's collate=, which runs in the loader processes (--workers), or use heturun.Pipeline with a "
            "loader that is sharded by pipe.pipeline, e.g. with split_dataset_by_node"
        )
