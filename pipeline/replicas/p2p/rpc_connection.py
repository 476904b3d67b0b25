"""Questions and answers on one connection, both ways at once: a thread sends what is long while answers are read.

caller     ask(5 questions) ──► answer 1, answer 2, ...
thread     question 1, 2, 3, 4, 5                          neither end's buffers can fill up with nobody reading
another    answer 1, 2, 3, 4, 5                            where the caller listens to other connections first
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from queue import SimpleQueue
from typing import Any

from torch import Tensor

from pipeline.replicas.p2p import frames
from pipeline.replicas.p2p.communicator import Pieces
from pipeline.replicas.p2p.flow_control import Credit
from pipeline.replicas.p2p.frames import Header, SentBytes


class SocketRpcConnection:
    """`talking.RpcConnection` over a connected socket that nobody else uses meanwhile.

    Args:
        blaming: what fails inside is the other end's fault. count: is told of bytes that were sent.
    """

    def __init__(
        self,
        sock: socket.socket,
        blaming: Callable[[], AbstractContextManager[None]],
        count: Callable[[SentBytes], None],
    ) -> None:
        self._sock, self._blaming, self._count = sock, blaming, count
        self._credit = Credit(frames.round_trip_s(sock))
        self._failure: Exception | None = None  # of the thread that sends
        self._came: SimpleQueue[tuple[int, Any] | Exception] | None = None  # of the one that reads

    def ask(self, header: Header, requests: Iterable[Pieces], *, in_background: bool) -> None:
        if in_background:
            threading.Thread(target=self._send_beside, args=(header, requests), daemon=True).start()
        else:
            with self._blaming():
                self._send(header, requests)

    def _send(self, header: Header, requests: Iterable[Pieces]) -> None:
        for question in requests:
            if not self._credit.take(sum(map(len, question))):
                return
            self._count(frames.send_frame(self._sock, header, *question))

    def _send_beside(self, header: Header, requests: Iterable[Pieces]) -> None:
        try:
            self._send(header, requests)
        except Exception as error:  # raised by whoever waits for the answer, which will not come
            self._failure = error
            frames.shutdown(self._sock)

    def read_ahead(self, answers: int, take: Callable[[int], Any]) -> None:
        self._came = SimpleQueue()
        threading.Thread(target=self._read_beside, args=(answers, take, self._came), daemon=True).start()

    def _read_beside(
        self, answers: int, take: Callable[[int], Any], came: SimpleQueue[tuple[int, Any] | Exception]
    ) -> None:
        try:
            for _ in range(answers):
                came.put(self._read(take))
        except Exception as error:  # raised by whoever waits for the answer
            came.put(error)

    def answer(self, take: Callable[[int], Any]) -> tuple[int, Any]:
        with self._blaming():
            answer = self._read(take) if self._came is None else self._came.get()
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
        """Questions that have not left yet stay here."""
        self._credit.close()
