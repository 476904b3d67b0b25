"""Sends GPU tensors over a CPU transport (MPI or Gloo) through pinned host memory, as for ranks that share a GPU.

A send copies to the host on a side stream. A sender thread passes the message on as soon as that copy is done, whatever
the stage does meanwhile. A receive first waits for that thread, so the inner transport is never used by two threads at
once, and no message is held back while the stage waits for its peer.
"""

import threading
from collections import deque
from concurrent.futures import Future
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, override

import torch

from pipeline.transport.device_wait import DEFAULT_WAITER, DeviceWaiter
from pipeline.transport.protocol import (
    CHANNELS,
    HOST_CHANNELS,
    BaseTransport,
    Tensors,
    Transport,
    dense,
    split_host_data,
    with_host_data,
)
from pipeline.transport.sender_thread import SenderThread


class StagedTransport(BaseTransport):
    """Wraps `inner`, a transport for host tensors, and returns received tensors on `device`."""

    def __init__(self, inner: Transport, device: torch.device, waiter: DeviceWaiter = DEFAULT_WAITER) -> None:
        self._inner = inner
        self._device = device
        self._stream: Any = _stream(device)  # copies to the host
        self._inbound: Any = _stream(device)  # copies to the device; separate, so that the two directions overlap
        self._waiter = waiter
        self._sender = SenderThread("staged-sender")
        self._sends: deque[Future[None]] = deque()
        self._lock = threading.Lock()  # `inner` is not thread-safe
        self._closed = False

    @property
    def bytes_sent(self) -> int:
        return self._inner.bytes_sent

    @bytes_sent.setter
    def bytes_sent(self, value: int) -> None:
        self._inner.bytes_sent = value

    def post(self, source: int, channel: str, microbatch: int) -> None:
        with self._lock:
            self._inner.post(source, channel, microbatch)

    def send(self, to: int, channel: str, microbatch: int, tensors: Tensors) -> None:
        while self._sends and self._sends[0].done():
            self._sends.popleft().result()
        if channel in HOST_CHANNELS:  # no copy to wait for
            self._send_when_copied(to, channel, microbatch, tensors, None)
            return
        tensors, host = split_host_data(tensors)
        copies, event = self._to_host(tensors)
        copies = with_host_data(copies, host)
        self._sends.append(self._sender.submit(partial(self._send_when_copied, to, channel, microbatch, copies, event)))

    def _send_when_copied(self, to: int, channel: str, microbatch: int, tensors: Tensors, event: Any) -> None:
        if event is not None:
            self._waiter.wait_event(event, f"{CHANNELS[channel[0]]} {microbatch} for worker {to}")
        with self._lock:
            if not self._closed:
                self._inner.send(to, channel, microbatch, tensors)

    def _to_host(self, tensors: Tensors) -> tuple[Tensors, Any]:
        if self._stream is None:
            return tuple(tensor.to("cpu") for tensor in tensors), None
        tensors = tuple(map(dense, tensors))  # `copy_` cannot write to a buffer with an expanded tensor's strides
        self._stream.wait_stream(torch.cuda.current_stream(self._device))
        copies = []
        with torch.cuda.stream(self._stream):
            for tensor in tensors:
                host = torch.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype, pin_memory=True)
                copies.append(host.copy_(tensor, non_blocking=True))
                if tensor.is_cuda:
                    tensor.record_stream(self._stream)
            event = torch.cuda.Event()  # type: ignore[no-untyped-call]
            event.record(self._stream)
        return tuple(copies), event

    def _finish_sends(self) -> None:
        """Wait until the sender thread is idle, and raise its first error."""
        while self._sends:
            self._sends.popleft().result()

    def recv(self, source: int, channel: str, microbatch: int) -> Tensors:
        self._finish_sends()
        tensors = self._inner.recv(source, channel, microbatch)
        if channel in HOST_CHANNELS:
            return tensors
        tensors, host = split_host_data(tensors)
        return with_host_data(self._to_device(tensors), host)

    def _to_device(self, tensors: Tensors) -> Tensors:
        """Copy on a side stream; the compute stream waits for the copy, and the host does not."""
        if self._inbound is None:
            return tuple(tensor.to(self._device) for tensor in tensors)
        current = torch.cuda.current_stream(self._device)
        received = []
        with torch.cuda.stream(self._inbound):
            for tensor in tensors:
                host = torch.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype, pin_memory=True)
                received.append(host.copy_(tensor).to(self._device, non_blocking=True))
                received[-1].record_stream(current)
        current.wait_stream(self._inbound)
        return tuple(received)

    @override
    def release(self, to: int, channel: str, *, keep: int) -> None:
        with self._lock:
            self._inner.release(to, channel, keep=keep)

    @override
    def unlimited(self) -> AbstractContextManager[object]:
        return self._inner.unlimited()

    def flush(self) -> None:
        self._finish_sends()
        self._inner.flush()

    def close(self) -> None:
        while self._sends:
            self._sends.pop().cancel()
        self._sender.close()
        with self._lock:
            self._closed = True
            self._inner.close()


def _stream(device: torch.device) -> Any:
    """Return a side stream for copies, or None on a CPU."""
    return torch.cuda.Stream(device) if device.type == "cuda" else None  # type: ignore[no-untyped-call]
