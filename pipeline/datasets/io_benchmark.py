"""Measure the read throughput of a data set without training (`--test-io 1`)."""

import time
from collections.abc import Callable

from pipeline.core.log import get_logger
from pipeline.datasets.base import Split
from pipeline.loading.loader import MicrobatchFeed
from pipeline.loading.sampler import TrainSampler, sequential_order

logger = get_logger(__name__)


def test_io(
    split: Split,
    *,
    batch_size: int,
    workers: int = 0,
    disp_batches: int = 20,
    seconds: float = 10.0,
    say: Callable[[str], None] = logger.info,
    now: Callable[[], float] = time.perf_counter,
) -> float:
    r"""Read for `seconds`, report `Batch [i]\\tSpeed: x samples/sec` every `disp_batches`, and return samples/s.

    Both inputs and targets are read. Timing starts after the first batch.
    """
    order = sequential_order if split.places else split.shard_shuffle
    plan = TrainSampler(size=split.size, batch_size=min(batch_size, split.size), order=order)
    feed = iter(MicrobatchFeed(split.inputs, plan, workers=workers, targets=split.targets))
    next(feed)
    begin = last = time_s = now()
    total = since = 0
    for batch, tensors in feed:
        total = total + len(tensors[0])
        since = since + len(tensors[0])
        time_s = now()
        if batch % disp_batches == 0:
            say(f"Batch [{batch}]\tSpeed: {since / max(time_s - last, 1e-9):.2f} samples/sec")
            last = time_s
            since = 0
        if time_s - begin >= seconds:
            break
    speed = total / max(time_s - begin, 1e-9)
    say(f"Read {total} samples in {time_s - begin:.1f} s with {workers} workers: {speed:.2f} samples/sec")
    return speed


test_io.__test__ = False  # type: ignore[attr-defined]  # its name is the option's; pytest would run it
