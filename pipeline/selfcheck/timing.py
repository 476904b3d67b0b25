"""Time a stage's forwards on its device's own clock, without making the host wait."""

from collections import deque
from time import perf_counter
from typing import Any

import torch

TIMED_STEPS = 10
# when this rank's latest forwards began; global, since the model must keep no state
_forward_times = deque[Any](maxlen=TIMED_STEPS + 1)


def now(device: torch.device) -> Any:
    """Return the present moment on the device's clock: an event on a GPU, else seconds."""
    if device.type != "cuda":
        return perf_counter()
    make_event: Any = torch.cuda.Event  # typed in some versions of torch only
    return torch.cuda.current_stream(device).record_event(make_event(enable_timing=True))


def seconds_between(start: Any, end: Any) -> float:
    """Return the time between two results of `now`."""
    if isinstance(start, float):
        return float(end - start)
    end.synchronize()
    return float(start.elapsed_time(end)) / 1e3


def note_forward(device: torch.device) -> None:
    """Note that a forward of this rank's stage begins."""
    _forward_times.append(now(device))


def seconds_per_forward() -> float:
    """Return the mean time from one forward to the next, over the last `TIMED_STEPS`."""
    return seconds_between(_forward_times[0], _forward_times[-1]) / TIMED_STEPS
