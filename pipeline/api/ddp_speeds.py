"""Warns once if a rank of stock DDP is persistently slower than the others, and suggests suitable shares.

    | DDP's broadcast of buffers | forward, loss, backward | wait for the others |
                                 '-------- timed ----------'

A pass with a collective of its own, such as SyncBatchNorm's, is not counted, since its time includes waiting.
Passes are timed in windows of updates, at growing intervals. Each rank leaves a window's summary in the store, and
rank 0 compares the summaries once all have arrived. So no rank waits for another rank, and no host waits for its GPU.
"""

import itertools
import json
import socket
import statistics
import time
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any, ClassVar, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed import GradBucket  # type: ignore[attr-defined]
from torch.nn.parallel import DistributedDataParallel

from pipeline.api.ddp_buckets import is_capturing
from pipeline.api.ddp_sampler import divide_batch
from pipeline.api.ddp_wrappers import may_join
from pipeline.core.log import get_logger
from pipeline.torch_internals import count_collectives, default_store, private, tree_leaves

logger = get_logger(__name__)

WARM_UP = 3  # untimed first updates, in which DDP rebuilds its buckets
WINDOW = 12  # updates per window
MIN_FACTOR = 1.25
MIN_DIFFERENCE_S = 0.001
MIN_DURATION_S = 2.0  # shortest slowdown to report; it must also show in two windows in a row

_Mark = Any  # a CUDA event, or a time of the host


class Summary(NamedTuple):
    """One rank's passes in one window.

    Attributes:
        low_s, median_s, high_s: the quartiles of the passes' times.
        batch_size: the median length of the model's first input; 0 if it gets no tensor.
        began_s, ended_s: the window's start and end, on that rank's clock.
    """

    place: str
    low_s: float
    median_s: float
    high_s: float
    batch_size: int
    began_s: float
    ended_s: float


class Slowdowns:
    """Compares the ranks, window after window."""

    def __init__(self) -> None:
        self._since_s: dict[int, float] = {}  # when each rank that was slow in the last window became slow

    def judge(self, summaries: Sequence[Summary]) -> str | None:
        """Return the line for the user, if a rank has been slow for long enough."""
        fastest = min(summaries, key=lambda summary: summary.median_s)
        limit_s = max(MIN_FACTOR * fastest.median_s, fastest.median_s + MIN_DIFFERENCE_S)
        earlier = self._since_s
        self._since_s = {}
        lasting = []
        for rank, summary in enumerate(summaries):
            if summary.median_s > limit_s and summary.low_s > fastest.high_s:
                self._since_s[rank] = earlier.get(rank, summary.began_s)
                if rank in earlier and summary.ended_s - earlier[rank] >= MIN_DURATION_S:
                    lasting.append(rank)
        if not lasting:
            return None

        rank = max(lasting, key=lambda each: summaries[each].median_s)
        factor = summaries[rank].median_s / fastest.median_s
        others = f" and is the slowest of {len(lasting)} slow ranks" if len(lasting) > 1 else ""
        return (
            f"warning: rank {rank} ({summaries[rank].place}) takes {factor:.1f} times as long to compute as rank "
            f"{summaries.index(fastest)}{others}; {_suitable_shares(summaries)} would balance them, using "
            "heturun.ddp.ShareSampler"
        )


def _suitable_shares(summaries: Sequence[Summary]) -> str:
    sizes = [summary.batch_size for summary in summaries]
    if all(sizes):
        shares = divide_batch(sum(sizes), [summary.batch_size / summary.median_s for summary in summaries])
        if list(shares) != sizes:
            return f"batch sizes of {list(shares)} instead of {sizes}"
    mean_speed = statistics.mean(1 / summary.median_s for summary in summaries)
    factors = [round(1 / summary.median_s / mean_speed, 2) for summary in summaries]
    return f"{factors} times the current batch sizes"


class _Window:
    """The passes of one window that have been launched."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.first_update = WARM_UP + WINDOW * number * (number + 1) // 2
        self.passes: list[tuple[_Mark, _Mark]] = []
        self.batch_sizes: list[int] = []
        self.began_s = 0.0


class SpeedReport:
    """Times the passes of one model. All ranks must create their reports in the same order."""

    _numbers: ClassVar[Iterator[int]] = itertools.count()
    _has_reported: ClassVar[bool] = False

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._prefix = f"heturun/speeds/{next(self._numbers)}"
        self._updates = 0
        self._window = _Window(0)
        self._unpublished: deque[_Window] = deque()  # windows that the GPU may not have finished
        self._unjudged: deque[int] = deque()  # windows that other ranks may not have published
        self._slowdowns = Slowdowns()
        self._start: _Mark | None = None  # start of the current pass
        self._collectives: int | None = None  # number of collectives before that pass

    def before_forward(self, wrapper: DistributedDataParallel, inputs: Any) -> None:
        """Start the clock, if this update is timed. Of an update's several forward passes, the last one counts."""
        is_timed = self._updates >= self._window.first_update and self._device.type in ("cpu", "cuda")
        if not is_timed or may_join(wrapper) or is_capturing(self._device):
            return
        if private(wrapper, "_check_sync_bufs_pre_fwd")():
            # DDP would do this next, and the time would include a wait for rank 0.
            private(wrapper, "_sync_buffers")()
            wrapper.require_forward_param_sync = False
        tensors = (each for each in tree_leaves(inputs) if isinstance(each, torch.Tensor) and not each.is_nested)
        sizes = (tensor.shape[wrapper.dim] for tensor in tensors if tensor.dim() > wrapper.dim)
        self._window.batch_sizes.append(next(sizes, 0))
        self._window.began_s = self._window.began_s or time.monotonic()
        self._collectives = count_collectives(dist.group.WORLD, self._device)
        self._start = self._mark()

    def on_bucket(self, bucket: GradBucket) -> None:
        """Stop the clock at the last bucket. Call this before the bucket is exchanged."""
        is_first_timed = self._start is not None and bucket.index() == 0
        if is_first_timed and count_collectives(dist.group.WORLD, self._device) != self._collectives:
            self._start = None
        if not bucket.is_last() or is_capturing(self._device):
            return
        if self._start is not None:
            self._window.passes.append((self._start, self._mark()))
            self._start = None
        self._updates += 1
        if self._updates == self._window.first_update + WINDOW:
            self._unpublished.append(self._window)
            self._window = _Window(self._window.number + 1)
        if self._unpublished and self._has_finished(self._unpublished[0]):
            self._publish(self._unpublished.popleft())
        if self._unjudged:
            self._judge()

    def _mark(self) -> _Mark:
        if self._device.type == "cpu":
            return time.perf_counter()
        event: Any = torch.cuda.Event(enable_timing=True)  # type: ignore[no-untyped-call]
        event.record(torch.cuda.current_stream(self._device))
        return event

    def _has_finished(self, window: _Window) -> bool:
        return self._device.type == "cpu" or all(end.query() for _, end in reversed(window.passes))

    def _publish(self, window: _Window) -> None:
        summary = self._summarise(window) if len(window.passes) >= WINDOW // 2 else None
        default_store().set(f"{self._prefix}/{window.number}/{dist.get_rank()}", json.dumps(summary))
        if dist.get_rank() == 0 and not SpeedReport._has_reported:
            self._unjudged.append(window.number)

    def _summarise(self, window: _Window) -> Summary:
        if self._device.type == "cpu":
            device = "CPU"
            times_s = [end - start for start, end in window.passes]
        else:
            device = f"GPU {self._device.index}, {torch.cuda.get_device_name(self._device)}"
            times_s = [start.elapsed_time(end) / 1000 for start, end in window.passes]
        low_s, median_s, high_s = statistics.quantiles(times_s, n=4)
        batch_size = statistics.median_low(window.batch_sizes)
        place = f"host {socket.gethostname()}, {device}"
        return Summary(place, low_s, median_s, high_s, batch_size, window.began_s, time.monotonic())

    def _judge(self) -> None:
        keys = [f"{self._prefix}/{self._unjudged[0]}/{rank}" for rank in range(dist.get_world_size())]
        if not default_store().check(keys):
            return
        self._unjudged.popleft()
        summaries = [json.loads(text) for text in default_store().multi_get(keys)]
        if not all(summaries) or SpeedReport._has_reported:
            return
        if line := self._slowdowns.judge([Summary(*values) for values in summaries]):
            SpeedReport._has_reported = True
            logger.warning(line)
