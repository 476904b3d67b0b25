"""Transport between workers that are threads of one process: one queue per directed edge and channel."""

from collections.abc import Sequence
from queue import Empty, Queue

import torch
from torch import Tensor

from pipeline.core.host_data import is_host_data
from pipeline.core.progress import ProgressDeadline
from pipeline.transport.protocol import HOST_CHANNELS, BaseTransport, Tensors, WorkerId, channels_of

Queues = dict[tuple[int, int, str], "Queue[tuple[int, Tensors]]"]


class LocalTransport(BaseTransport):
    """One worker's endpoint. It copies tensors, since the sender's autograd graph still refers to the originals.

    Args:
        device: where received tensors are put; None leaves them on the sender's device.
    """

    def __init__(self, who: WorkerId, queues: Queues, *, timeout_s: float, device: torch.device | None = None) -> None:
        self._who = who
        self._device = device
        self._queues = queues
        self._timeout_s = timeout_s
        self.bytes_sent = 0

    def post(self, source: int, channel: str, microbatch: int) -> None:
        return None

    def send(self, to: int, channel: str, microbatch: int, tensors: Tensors) -> None:
        self.bytes_sent += sum(tensor.nbytes for tensor in tensors)
        self._queues[self._who.stage, to, channel].put((microbatch, tuple(map(_copy, tensors))))

    def recv(self, source: int, channel: str, microbatch: int) -> Tensors:
        queue = self._queues[source, self._who.stage, channel]
        deadline = ProgressDeadline(self._timeout_s)
        while True:
            try:
                number, tensors = queue.get(timeout=deadline.poll_s)
                break
            except Empty:
                if deadline.expired():
                    raise self._who.lost(source, channel, microbatch, self._timeout_s) from None
        if number != microbatch:
            raise self._who.wrong(source, channel, microbatch, number)
        if self._device is None or channel in HOST_CHANNELS:
            return tensors
        return tuple(tensor if is_host_data(tensor) else tensor.to(self._device) for tensor in tensors)

    def flush(self) -> None:
        return None

    def close(self) -> None:
        return None


def _copy(tensor: Tensor) -> Tensor:
    return tensor.detach().clone()


def local_transports(
    workers: int,
    *,
    pipeline: int = 0,
    hosts: tuple[str, ...] = (),
    stages_per_worker: int = 1,
    timeout_s: float = 300.0,
    devices: Sequence[torch.device] = (),
) -> list[LocalTransport]:
    """Create one connected transport per worker.

    Args:
        stages_per_worker: the number of virtual stages on each worker.
        devices: each worker's device; without them, tensors stay on the sender's device.
    """
    ranks = range(workers)
    queues: Queues = {
        (source, to, channel): Queue() for source in ranks for to in ranks for channel in channels_of(stages_per_worker)
    }
    return [
        LocalTransport(
            WorkerId(worker, pipeline, hosts, stages_per_worker),
            queues,
            timeout_s=timeout_s,
            device=devices[worker] if devices else None,
        )
        for worker in ranks
    ]
