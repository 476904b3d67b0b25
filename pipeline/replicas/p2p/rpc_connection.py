"""Pipelined requests and replies on one socket. Sending and reading overlap, so neither buffer can fill up unread.

caller           ask(5 requests) ──► reply 1, reply 2, ...
sender thread    request 1, 2, 3, 4, 5
reader thread    reply 1, 2, 3, 4, 5        only while the caller reads from other connections first
"""

import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from queue import SimpleQueue
from threading import Condition
from typing import Any

from torch import Tensor

from pipeline.cluster.secure.pending_connections import hang_up
from pipeline.core.device_thread import DeviceThread
from pipeline.core.replica_link import LinkQueue
from pipeline.replicas.p2p import frames
from pipeline.replicas.p2p.communicator import Pieces
from pipeline.replicas.p2p.frames import Header, SentBytes
from pipeline.replicas.p2p.wire import Wire

MIN_REQUESTS = 3  # requests allowed at any size: one in transit, one being served, one whose reply is in transit
MIN_WINDOW_BYTES = 256 << 10
MAX_BYTES_PER_S = 1.25e9  # 10 Gbit/s: links up to this speed stay busy at any latency


# Credit-based flow control: enough unanswered requests to keep a link busy, but too few to fill its queue.
#
#     all at once    requests ████████████ ack ──►     TCP's ACKs for the replies queue behind all requests,
#     on credit      requests ███ ack ███ ack ──►      which would leave the return direction idle
#
# After Peng et al., "A Generic Communication Scheduler for Distributed DNN Training Acceleration", SOSP 2019.


class Credit:
    """The send window of one connection, shared by the threads that send requests and read replies.

    Args:
        round_trip_s: the idle connection's round-trip time; inf (unknown) disables the limit.
    """

    def __init__(self, round_trip_s: float) -> None:
        self._left = MIN_WINDOW_BYTES + round_trip_s * MAX_BYTES_PER_S
        self._unanswered: deque[int] = deque()  # bytes of each unanswered request
        self._changed = Condition()
        self._closed = False

    @property
    def exhausted(self) -> bool:
        return len(self._unanswered) >= MIN_REQUESTS and self._left <= 0

    def take(self, nbytes: int) -> bool:
        """Block until a request of this size may be sent; returns False after `close`. The reader has the deadline."""
        with self._changed:
            while self.exhausted and not self._closed:
                self._changed.wait()
            self._unanswered.append(nbytes)
            self._left -= nbytes
            return not self._closed

    def answered(self) -> None:
        """Return the credit of the oldest request, whose reply has arrived."""
        with self._changed:
            self._left += self._unanswered.popleft() if self._unanswered else 0
            self._changed.notify()

    def close(self) -> None:
        """Unblock the sender, because no more replies will be read."""
        with self._changed:
            self._closed = True
            self._changed.notify()


class SocketRpcConnection:
    """An `RpcConnection` on a connected socket, of which it has exclusive use.

    Args:
        blaming: returns a context that turns socket errors into errors that name the peer.
        count: called with the bytes sent.
        reply_link: the emulated link that delays the replies, if their sender does not.
    """

    def __init__(
        self,
        wire: Wire,
        blaming: Callable[[], AbstractContextManager[None]],
        count: Callable[[SentBytes], None],
        reply_link: LinkQueue | None = None,
    ) -> None:
        self._reply_link = reply_link
        self._wire = wire
        self._blaming = blaming
        self._count = count
        self._credit = Credit(frames.round_trip_s(wire.sock))
        self._failure: Exception | None = None  # error of the sender thread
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
            self._count(frames.send_frame(self._wire, header, *request))

    def _send_in_background(self, header: Header, requests: Iterable[Pieces]) -> None:
        try:
            self._send(header, requests)
        except Exception as error:  # re-raised by the wait for the reply
            self._failure = error
            hang_up(self._wire.sock)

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
            head = frames.receive_header(self._wire)
            memory = take(head.nbytes)
            view = frames.view_of(memory) if isinstance(memory, Tensor) else memoryview(memory)
            self._wire.receive_into(view)
        except OSError, EOFError:
            if self._failure is not None:
                raise self._failure from None
            raise
        if self._reply_link is not None:
            time.sleep(self._reply_link.enqueue(head.nbytes))
        self._credit.answered()
        return head.kind, memory

    def close(self) -> None:
        """Drop the requests that have not been sent."""
        self._credit.close()
