"""Pipelined requests and replies on one socket. Sending and reading overlap, so neither buffer can fill up unread.

caller           ask(5 requests) ──► reply 1, reply 2, ...
sender thread    request 1, 2, 3, 4, 5
reader thread    reply 1, 2, 3, 4, 5        only while the caller reads from other connections first
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from queue import SimpleQueue
from typing import Any

from torch import Tensor

from pipeline.core.device_thread import DeviceThread
from pipeline.replicas.p2p import frames
from pipeline.replicas.p2p.communicator import Pieces
from pipeline.replicas.p2p.flow_control import Credit
from pipeline.replicas.p2p.frames import Header, SentBytes


class SocketRpcConnection:
    """An `RpcConnection` on a connected socket, of which it has exclusive use.

    Args:
        blaming: returns a context that turns socket errors into errors that name the peer.
        count: called with the bytes sent.
    """

    def __init__(
        self,
        sock: socket.socket,
        blaming: Callable[[], AbstractContextManager[None]],
        count: Callable[[SentBytes], None],
    ) -> None:
        self._sock, self._blaming, self._count = sock, blaming, count
        self._credit = Credit(frames.round_trip_s(sock))
        self._failure: Exception | None = None  # from the sender thread
        self._replies: SimpleQueue[tuple[int, Any] | Exception] | None = None  # filled by the reader thread

    def ask(self, header: Header, requests: Iterable[Pieces], *, in_background: bool) -> None:
        if in_background:
            DeviceThread(target=self._send_in_background, args=(header, requests)).start()
        else:
            with self._blaming():
                self._send(header, requests)

    def _send(self, header: Header, requests: Iterable[Pieces]) -> None:
        for request in requests:
            if not self._credit.take(sum(map(len, request))):
                return
            self._count(frames.send_frame(self._sock, header, *request))

    def _send_in_background(self, header: Header, requests: Iterable[Pieces]) -> None:
        try:
            self._send(header, requests)
        except Exception as error:  # re-raised by the wait for the reply
            self._failure = error
            frames.shutdown(self._sock)

    def read_ahead(self, num_replies: int, take: Callable[[int], Any]) -> None:
        self._replies = SimpleQueue()
        DeviceThread(target=self._read_in_background, args=(num_replies, take, self._replies)).start()

    def _read_in_background(
        self, num_replies: int, take: Callable[[int], Any], replies: SimpleQueue[tuple[int, Any] | Exception]
    ) -> None:
        try:
            for _ in range(num_replies):
                replies.put(self._read(take))
        except Exception as error:  # re-raised by the wait for the reply
            replies.put(error)

    def answer(self, take: Callable[[int], Any]) -> tuple[int, Any]:
        with self._blaming():
            answer = self._read(take) if self._replies is None else self._replies.get()
            if isinstance(answer, Exception):
                raise answer
        return answer

    def _read(self, take: Callable[[int], Any]) -> tuple[int, Any]:
        try:
            head = frames.receive_header(self._sock)
            memory = take(head.nbytes)
            view = frames.view_of(memory) if isinstance(memory, Tensor) else memoryview(memory)
            frames.receive_into(self._sock, view)
        except (OSError, EOFError):
            if self._failure is not None:
                raise self._failure from None
            raise
        self._credit.answered()
        return head.kind, memory

    def close(self) -> None:
        """Drop the requests that have not been sent."""
        self._credit.close()
