"""Measure the memory that a piece of code uses.

`LiveBytes` counts the tensors that the code creates, on any device including "meta":

    with LiveBytes(x, *module.parameters()) as live:      existing tensors do not count
        y = module(x)                                     live.now: y, and what autograd saves for the backward
        y.sum().backward()                                live.most: the peak so far

`peak_allocated_bytes` asks the allocator instead, so it also sees the internal memory of kernels, such as a CPU
convolution's reordered weights or cuDNN's workspace.
"""

import os
import threading
import weakref
from collections.abc import Callable, Iterable, Mapping
from itertools import accumulate
from typing import Any, override

import torch
from torch import Tensor

from pipeline.models.tensor_subclasses import flattened
from pipeline.torch_internals import TorchDispatchMode, tree_leaves

# An attribute of a meta tensor: the `stored_bytes` of the real tensor that it stands for.
STORED_BYTES = "_stored_bytes"


def stored_bytes(tensor: Tensor) -> int:
    """Return the bytes of a tensor's values as they are stored, which for a quantised subclass is not `nbytes`."""
    known: int | None = getattr(tensor, STORED_BYTES, None)
    return sum(plain.numel() * plain.element_size() for plain in _plain_tensors(tensor)) if known is None else known


def _plain_tensors(tensor: Tensor) -> Iterable[Tensor]:
    if tensor.is_sparse:
        return tensor._indices(), tensor._values()
    return flattened({"": tensor}).values()


class LiveBytes(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Dispatch mode that counts the storage of every tensor that torch returns, until it is freed.

    Attributes:
        now: bytes currently alive.
        most: the peak of `now`.
        history: `now` after each operation.
    """

    supports_higher_order_operators = True  # such as flex_attention

    def __init__(self, *before: Tensor) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.now = self.most = 0
        self.history: list[int] = []
        self._known: set[int] = set()
        for tensor in before:
            self._see(tensor, counts=False)

    @override
    def __torch_dispatch__(
        self, func: Any, types: Any, args: Iterable[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        for leaf in tree_leaves(result):
            if isinstance(leaf, Tensor):
                self._see(leaf, counts=True)
        self.history.append(self.now)
        return result

    def _see(self, tensor: Tensor, *, counts: bool) -> None:
        for plain in _plain_tensors(tensor):
            self._see_storage(plain.untyped_storage(), counts=counts)

    def _see_storage(self, storage: torch.UntypedStorage, *, counts: bool) -> None:
        key = storage._cdata
        size = storage.nbytes() * counts
        if key in self._known:
            return
        self._known.add(key)
        self.now += size
        self.most = max(self.most, self.now)
        weakref.finalize(storage, self._forget, key, size).atexit = False

    def _forget(self, key: int, size: int) -> None:
        self._known.discard(key)
        self.now -= size


_KINETO_SILENT = "6"  # at lower log levels the profiler reports every start and stop, and missing GPUs


def peak_allocated_bytes(act: Callable[[], object], device: torch.device) -> int:
    """Return the peak bytes that `act` allocates in addition to existing memory.

    On a CPU outside the main thread the result is 0, because a process can run only one profiler.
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
    os.environ.setdefault("KINETO_LOG_LEVEL", _KINETO_SILENT)
    with torch.autograd.profiler.profile(profile_memory=True) as seen:
        act()
    changes = (event for event in seen.kineto_results.events() if event.name() == "[memory]")
    in_order = sorted(changes, key=lambda event: event.start_ns())
    return max(accumulate((int(event.nbytes()) for event in in_order), initial=0))
