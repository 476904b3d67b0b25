"""The most bytes that a piece of code takes from a device's allocator, what kernels need inside themselves included.

A convolution on a CPU lays its weights out anew, and one of cuDNN has a workspace; neither returns that as a tensor, so
that `live_bytes.py` does not see it, and shapes do not tell it.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from itertools import accumulate

import torch

SILENT = "6"  # a level of the profiler's log; else it tells of every start and stop, and of GPUs that are not there


def most_allocated(act: Callable[[], object], device: torch.device) -> int:
    """Bytes at the worst moment of `act`, above what was there before; 0 where nobody can tell.

    That is on a CPU outside the main thread: a process has one profiler, which complains of every other.
    """
    if device.type == "cuda":
        return _on_gpu(act, device)
    return _on_cpu(act) if threading.current_thread() is threading.main_thread() else 0


def _on_gpu(act: Callable[[], object], device: torch.device) -> int:
    torch.cuda.reset_peak_memory_stats(device)
    before = torch.cuda.memory_allocated(device)
    act()
    return torch.cuda.max_memory_allocated(device) - before


def _on_cpu(act: Callable[[], object]) -> int:
    os.environ.setdefault("KINETO_LOG_LEVEL", SILENT)
    with torch.autograd.profiler.profile(profile_memory=True) as seen:
        act()
    changes = (event for event in seen.kineto_results.events() if event.name() == "[memory]")
    in_order = sorted(changes, key=lambda event: event.start_ns())
    return max(accumulate((int(event.nbytes()) for event in in_order), initial=0))
