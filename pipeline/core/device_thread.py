"""A thread that works on the GPU of the thread that created it."""

import sys
import threading
from collections.abc import Callable, Mapping
from typing import Any, override


class DeviceThread(threading.Thread):
    """A daemon thread with its creator's current CUDA device. Does not import torch.

    A plain thread starts on GPU 0, where its first CUDA call would create a context of some 500 MiB.
    """

    def __init__(
        self,
        *,
        target: Callable[..., object],
        name: str | None = None,
        args: tuple[Any, ...] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> None:
        super().__init__(target=target, name=name, args=args, kwargs=kwargs, daemon=True)
        cuda = sys.modules.get("torch.cuda")
        self._device = cuda.current_device() if cuda is not None and cuda.is_initialized() else 0

    @override
    def run(self) -> None:
        if self._device:  # selecting GPU 0 would create a context for a worker on CPUs
            sys.modules["torch.cuda"].set_device(self._device)
        super().run()
