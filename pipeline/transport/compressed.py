"""Compression of activations and their gradients on top of any transport.

`CompressedTransport` wraps another transport, so schedules, stages and backends do not know of the compression.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Protocol

from pipeline.transport.protocol import NEIGHBOUR_CHANNELS, Tensors, Transport, split_host_data, with_host_data


class Codec(Protocol):
    """Compresses the tensors of a message, and decompresses them."""

    def encode(self, tensors: Tensors, *, gradients: bool, exact: int = 0) -> Tensors:
        """Return the message for `tensors`, of which the first `exact` are not compressed."""

    def decode(self, message: Tensors) -> Tensors: ...


class CompressedTransport:
    """Wraps `inner`. Tied parameters, their gradients, norms, batch indices and host data pass unchanged.

    Args:
        peers: the workers with which messages are compressed; they must wrap their transports too.
        exact_inputs: given a stage's outputs, returns how many leading tensors are data and must arrive exactly.
    """

    def __init__(
        self,
        inner: Transport,
        codec: Codec,
        *,
        peers: Collection[int],
        exact_inputs: Callable[[Tensors], int] = lambda tensors: 0,
    ) -> None:
        self._inner = inner
        self._codec = codec
        self._peers = peers
        self._exact_inputs = exact_inputs
        self._lossless = False

    @property
    def bytes_sent(self) -> int:
        return self._inner.bytes_sent

    @bytes_sent.setter
    def bytes_sent(self, value: int) -> None:
        self._inner.bytes_sent = value

    def post(self, source: int, channel: str, microbatch: int) -> None:
        self._inner.post(source, channel, microbatch)

    def send(self, to: int, channel: str, microbatch: int, tensors: Tensors) -> None:
        if self._is_encoded(to, channel):
            gradients = channel[0] == "G"
            if self._lossless or not tensors:
                exact = len(tensors)
            elif gradients:
                exact = 0
            else:
                exact = self._exact_inputs(tensors)
            tensors, host = split_host_data(tensors)
            exact -= sum(index < exact for index in host)
            tensors = with_host_data(self._codec.encode(tensors, gradients=gradients, exact=exact), host)
        self._inner.send(to, channel, microbatch, tensors)

    def recv(self, source: int, channel: str, microbatch: int) -> Tensors:
        message = self._inner.recv(source, channel, microbatch)
        if not self._is_encoded(source, channel):
            return message
        message, host = split_host_data(message)  # encoding shortens no message, so the positions still hold
        return with_host_data(self._codec.decode(message), host)

    def _is_encoded(self, peer: int, channel: str) -> bool:
        return peer in self._peers and channel[0] in NEIGHBOUR_CHANNELS

    def release(self, to: int, channel: str, *, keep: int) -> None:
        self._inner.release(to, channel, keep=keep)

    def exchange(self, peer: int, *, sends: bool, receives: bool) -> None:
        self._inner.exchange(peer, sends=sends, receives=receives)

    def settle(self) -> None:
        self._inner.settle()

    @contextmanager
    def unlimited(self) -> Iterator[None]:
        self._lossless = True
        try:
            with self._inner.unlimited():
                yield
        finally:
            self._lossless = False

    def flush(self) -> None:
        self._inner.flush()

    def close(self) -> None:
        self._inner.close()
