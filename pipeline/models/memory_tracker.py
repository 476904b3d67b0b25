"""How many bytes of tensors a piece of code has made and still needs, on any device, "meta" among them.

with LiveBytes(x, *module.parameters()) as live:      what was there before does not count
    y = module(x)                                     live.now: y, and what autograd keeps for the backward
    y.sum().backward()                                live.most: at the worst moment since

The most bytes that a piece of code takes from a device's allocator, what kernels need inside themselves included.

A convolution on a CPU lays its weights out anew, and one of cuDNN has a workspace; neither returns that as a tensor, so
that `live_bytes.py` does not see it, and shapes do not tell it.
"""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Callable, Iterable, Mapping
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves


class LiveBytes(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Sees every tensor that torch returns, and counts the memory behind it once until it is freed.

    Attributes:
        now: bytes that are alive. most: the most that were at one time.
    """

    def __init__(self, *before: Tensor) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.now = self.most = 0
        self._known: set[int] = set()
        for tensor in before:
            self._see(tensor, size=0)

    def __torch_dispatch__(
        self, func: Any, types: Any, args: Iterable[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        for leaf in tree_leaves(result):
            if isinstance(leaf, Tensor):
                self._see(leaf, size=leaf.untyped_storage().nbytes())
        return result

    def _see(self, tensor: Tensor, *, size: int) -> None:
        storage = tensor.untyped_storage()
        key = storage._cdata
        if key in self._known:
            return
        self._known.add(key)
        self.now += size
        self.most = max(self.most, self.now)
        weakref.finalize(storage, self._forget, key, size).atexit = False

    def _forget(self, key: int, size: int) -> None:
        self._known.discard(key)
        self.now -= size


NO_LOG_LINES = (
    "6"  # a level of the profiler's log; else it tells of every start and stop, and of GPUs that are not there
)


def peak_allocated_bytes(act: Callable[[], object], device: torch.device) -> int:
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
    os.environ.setdefault("KINETO_LOG_LEVEL", NO_LOG_LINES)
    with torch.autograd.profiler.profile(profile_memory=True) as seen:
        act()
    changes = (event for event in seen.kineto_results.events() if event.name() == "[memory]")
    in_order = sorted(changes, key=lambda event: event.start_ns())
    return max(accumulate((int(event.nbytes()) for event in in_order), initial=0))
