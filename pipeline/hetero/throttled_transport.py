"""Bandwidth limits on top of any transport: a message is delivered when its last byte would have arrived.

    stage 0    send A0, A1, compute ...             sending never blocks
    link       [ A0 ....... ][ A1 ....... ]         bytes / bandwidth each, one after another in each direction
    stage 1                  A0            A1       recv waits for that moment

Messages are sent at once, stamped with their due time, and the receiver waits until then. Delaying them in a sender
thread instead would call the inner transport concurrently with the stage's `recv`, which the MPI and Gloo transports do
not allow; a lock would block the very message that the peer waits for. Timestamps are wall-clock times: exact on one
host, and between hosts as accurate as their clocks' synchronisation.
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch

from pipeline.hetero.slowdowns import Slowdowns
from pipeline.placement import Place
from pipeline.transport.device_wait import DEFAULT_WAITER, DeviceWaiter
from pipeline.transport.protocol import HOST_CHANNELS, Tensors, Transport

HOST = torch.device("cpu")


class ThrottledTransport:
    """Wraps `inner`. Both ends of a limited link must be wrapped with the same limits.

    Args:
        stage: this worker's stage.
        limits: (source, to) -> bytes per second; other links are not limited.
        rate: (to, seconds since construction) -> bytes per second, for limits that vary.
        device: where `inner` expects its tensors.
        synchronize: waits until the tensors to send have been computed.

    Attributes:
        limited: whether new messages are delayed; False inside `unlimited`.
    """

    def __init__(
        self,
        inner: Transport,
        *,
        stage: int,
        limits: Mapping[tuple[int, int], float],
        device: torch.device | None = None,
        synchronize: Callable[[], object] = lambda: None,
        rate: Callable[[int, float], float] | None = None,
        now_ns: Callable[[], int] = time.time_ns,
        wait: Callable[[float], object] = time.sleep,
    ) -> None:
        self._inner = inner
        self._device = device or HOST
        self._outgoing = {to: rate for (source, to), rate in limits.items() if source == stage}
        self._incoming = frozenset(source for source, to in limits if to == stage)
        self._free_ns = dict.fromkeys(self._outgoing, 0)  # when each link's queue will be empty
        self._stamp_bytes = 0
        self._synchronize = synchronize
        self._now_ns = now_ns
        self._wait = wait
        self._rate = rate or (lambda to, at_s: self._outgoing[to])
        self._began_ns = now_ns()
        self.limited = True

    @property
    def bytes_sent(self) -> int:
        return self._inner.bytes_sent - self._stamp_bytes

    @bytes_sent.setter
    def bytes_sent(self, value: int) -> None:
        self._inner.bytes_sent = value + self._stamp_bytes

    def post(self, source: int, channel: str, microbatch: int) -> None:
        self._inner.post(source, channel, microbatch)

    def send(self, to: int, channel: str, microbatch: int, tensors: Tensors) -> None:
        if to in self._outgoing:
            self._synchronize()
            device = HOST if channel in HOST_CHANNELS else self._device
            tensors = (*tensors, self._stamp(to, sum(tensor.nbytes for tensor in tensors), device))
        self._inner.send(to, channel, microbatch, tensors)

    def _stamp(self, to: int, nbytes: int, device: torch.device) -> torch.Tensor:
        """Return the message's due time and delay in nanoseconds, as int64 of shape (2,)."""
        now_ns = self._now_ns()
        due_ns = now_ns
        if self.limited:
            rate = self._rate(to, (now_ns - self._began_ns) / 1e9)
            due_ns = max(now_ns, self._free_ns[to]) + round(1e9 * nbytes / rate)
            self._free_ns[to] = due_ns
        stamp = torch.tensor([due_ns, due_ns - now_ns], device=device)
        self._stamp_bytes += stamp.nbytes
        return stamp

    def recv(self, source: int, channel: str, microbatch: int) -> Tensors:
        tensors = self._inner.recv(source, channel, microbatch)
        if source not in self._incoming:
            return tensors
        due_ns, delay_ns = tensors[-1].tolist()
        self._wait_ns(min(due_ns - self._now_ns(), delay_ns))  # clock skew cannot make the wait longer than the delay
        return tensors[:-1]

    def _wait_ns(self, left_ns: int) -> None:
        if left_ns > 0:
            self._wait(left_ns / 1e9)

    def release(self, to: int, channel: str, *, keep: int) -> None:
        self._inner.release(to, channel, keep=keep)

    def exchange(self, peer: int, *, sends: bool, receives: bool) -> None:
        self._inner.exchange(peer, sends=sends, receives=receives)

    def settle(self) -> None:
        self._inner.settle()

    @contextmanager
    def unlimited(self) -> Iterator[None]:
        self.limited = False
        try:
            with self._inner.unlimited():
                yield
        finally:
            self.limited = True

    def flush(self) -> None:
        self._inner.flush()
        if self.limited:
            self._wait_ns(max(self._free_ns.values(), default=0) - self._now_ns())

    def close(self) -> None:
        self._inner.close()


def throttled(
    inner: Transport,
    profile: Slowdowns,
    row: Sequence[Place],
    *,
    stage: int,
    device: torch.device | None = None,
    waiter: DeviceWaiter = DEFAULT_WAITER,
) -> Transport:
    """Wrap `inner` with the profile's limits on this stage's links; without such limits, return `inner` itself.

    Args:
        row: the pipeline's stages in order; every stage passes the same list.
        device: the stage's device, where `inner` expects tensors.
    """
    limits = profile.edges(row)
    if not any(stage in edge for edge in limits):
        return inner
    options: dict[str, Any] = {}
    if any(link.spells is not None for link in profile.links):
        options["rate"] = lambda to, at_s: profile.bandwidth(row[stage], row[to], at_s)
    if device is not None and device.type == "cuda":
        stream = torch.cuda.current_stream(device)
        options |= {"device": device, "synchronize": lambda: waiter.wait_stream(stream, "a message for a slow link")}
    return ThrottledTransport(inner, stage=stage, limits=limits, **options)
