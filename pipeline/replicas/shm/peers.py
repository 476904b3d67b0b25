"""Finds out which peers share memory with this member, and keeps their outboxes mapped while they live.

    member    ── request over TCP: the handle of its outbox ──►   peer, on a reader thread: tries to map it
              ◄── the peer's handle, if it has succeeded ──────

Two members are linked if each can map the other's outbox. Each asks for itself, once per pair of generations, and both
get the same answer, so a round that breaks in between cannot leave them in disagreement.
"""

import threading
from collections.abc import Callable, Collection

import msgspec
import torch

from pipeline.replicas.p2p.communicator import Communicator
from pipeline.replicas.p2p.frames import view_of
from pipeline.replicas.shm.outbox import Outbox, PeerOutbox
from pipeline.sync.comm_ops import Payload
from pipeline.transport.shared_memory import Handle, SharedMemoryUnavailable


class LocalPeers:
    """This member's outbox, and its links to the replicas on its host. Only `forget` may be called by any thread.

    Args:
        stream: names the requests; the same on all members.
        local: the other pipelines whose replica has this host's name.
        report: is called with the reason why shared memory cannot be used.

    Attributes:
        outbox: None if this member cannot use shared memory.
    """

    def __init__(self, p2p: Communicator, stream: str, local: Collection[int], report: Callable[[str], object]) -> None:
        self.local = frozenset(local)
        self._p2p = p2p
        self._stream = stream
        self._report = report
        self._lock = threading.Lock()  # guards the tables
        self._mapped: dict[int, tuple[Handle, PeerOutbox | str]] = {}  # the outbox, or why it cannot be mapped
        # peer -> ((its, our) generation, outbox)
        self._links: dict[int, tuple[tuple[int, int], PeerOutbox | None]] = {}
        self.outbox: Outbox | None = None
        self._unusable = ""
        try:
            self.outbox = Outbox(len(self.local), report)
        except SharedMemoryUnavailable as error:
            self._unusable = str(error)
        p2p.serve(stream, self._answer)

    def link(self, peer: int, generations: tuple[int, int]) -> PeerOutbox | None:
        """Return a peer's outbox, or None if the two must use TCP. `generations` are the peer's and this member's.

        Raises:
            GroupBroken: the peer is lost.
            PeerLost: the peer did not answer before the deadline.
        """
        if peer not in self.local:
            return None
        known = self._links.get(peer)
        if known is not None and known[0] == generations:
            return known[1]
        outcome = self._unusable if self.outbox is None else self._ask(peer, self.outbox.handle)
        if outcome and isinstance(outcome, str):
            self._report(outcome)
        outbox = None if isinstance(outcome, str) else outcome
        with self._lock:
            self._links[peer] = (generations, outbox)
        if self._p2p.is_gone(peer):  # the peer's loss may have been reported just before the entry was made
            self.forget(peer)
        return outbox

    def forget(self, peer: int) -> None:
        """Unmap the outbox of a lost peer, as soon as no round uses it."""
        with self._lock:
            self._mapped.pop(peer, None)
            self._links.pop(peer, None)

    def release(self) -> None:
        """Free this member's data segment, and unmap its peers' data segments."""
        if self.outbox is not None:
            self.outbox.release()
        with self._lock:
            for _, outbox in self._mapped.values():
                if not isinstance(outbox, str):
                    outbox.release()

    def close(self) -> None:
        """Release all segments."""
        with self._lock:
            self.outbox = None
            self._unusable = ""
            self._mapped.clear()
            self._links.clear()

    def _ask(self, peer: int, own_handle: Handle) -> PeerOutbox | str:
        """Swap handles with a peer; return its outbox, or why that failed ("" if that is not worth a warning)."""
        (reply,) = self._p2p.ask([(peer, _encode(own_handle))], self._stream)
        if reply is None:  # this member is fenced, as its round will find
            return ""
        answer = msgspec.msgpack.decode(view_of(reply[0]))
        return answer if isinstance(answer, str) else self._map(peer, Handle.parse(answer))

    def _answer(self, peer: int, payload: Payload) -> Payload:
        outbox = self.outbox
        if outbox is None or peer not in self.local:
            return _encode(self._unusable)
        theirs = self._map(peer, Handle.parse(msgspec.msgpack.decode(view_of(payload[0]))))
        return _encode(theirs if isinstance(theirs, str) else outbox.handle)

    def _map(self, peer: int, handle: Handle) -> PeerOutbox | str:
        """Map a peer's outbox. A failure is remembered, so that the requests of both sides get the same result."""
        with self._lock:
            if peer not in self._mapped or self._mapped[peer][0] != handle:
                try:
                    self._mapped[peer] = (handle, PeerOutbox(handle))
                except SharedMemoryUnavailable as error:
                    self._mapped[peer] = (handle, str(error) if handle.is_local else "")
            return self._mapped[peer][1]


def _encode(value: Handle | str) -> Payload:
    return (torch.frombuffer(bytearray(msgspec.msgpack.encode(value)), dtype=torch.uint8),)
