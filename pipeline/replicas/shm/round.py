"""The transfers of one member in one round: through outboxes with linked peers, and over TCP with the others.

    swap       wait until the last readers have finished ── post ── wait for the peers' postings ── views of them
    (the caller reads the views)
    confirm    are the postings and their writers' generations unchanged? If not, the round is broken

A member waits only for live peers. A peer that was declared lost while it was frozen may wake up to read an outbox that
is being overwritten, and then fails to confirm.
"""

from collections.abc import Mapping
from typing import NamedTuple

from torch import Tensor

from pipeline.errors import GroupBroken, PeerOverdue
from pipeline.replicas.p2p.communicator import Communicator
from pipeline.replicas.p2p.frames import tensor_bytes
from pipeline.replicas.p2p.round import Round
from pipeline.replicas.shm.outbox import PHASES, POSTED, Label, Notice, Outbox, PeerOutbox, Pieces, Posting
from pipeline.transport.shared_memory import SharedMemoryUnavailable

CHECK_S = 0.01  # interval at which a wait checks the membership


class Reader(NamedTuple):
    """A peer that may be reading this member's outbox for as long as its own outbox has this state."""

    generation: int
    outbox: PeerOutbox
    state: int


def wait_for_readers(p2p: Communicator, readers: dict[int, Reader], deadline: float) -> None:
    """Wait until each reader has finished or is lost, and empty `readers`; other threads may remove entries.

    Raises:
        PeerOverdue: the deadline passed.
    """
    for peer, (generation, outbox, state) in readers.copy().items():
        while outbox.state.load() == state:
            if p2p.is_gone(peer) or p2p.is_gone(p2p.pipeline) or p2p.generation_of(peer) != generation:
                break
            if p2p.now() >= deadline:
                raise PeerOverdue(
                    f"pipeline {p2p.pipeline} waited {p2p.timeout_s:g} s for pipeline {peer} to read its weights"
                )
            outbox.state.wait(state, CHECK_S)
    readers.clear()


class SharedRound:
    """One round of one member.

    Args:
        tcp: the same round on TCP, which also knows of lost members.
        outbox: this member's outbox; None only if no peer is linked.
        linked: the outboxes of the members that share memory with this member.
        readers: the peers that may be reading `outbox`; this dict is kept from round to round.
    """

    def __init__(
        self,
        p2p: Communicator,
        tcp: Round,
        outbox: Outbox | None,
        linked: Mapping[int, PeerOutbox],
        readers: dict[int, Reader],
    ) -> None:
        self.tcp = tcp
        self.linked = linked
        self._p2p = p2p
        self._outbox = outbox
        self._readers = readers
        self._posted: Notice | None = None  # notice of what the latest swap has posted
        self._postings: dict[int, Posting] = {}

    def swap(self, payloads: Mapping[int, Pieces], part: int, *, counted: float = 1.0) -> dict[int, Tensor]:
        """Give each peer its payload, and return theirs as (bytes,) uint8: read-only, and unreliable until `confirm`.

        Args:
            counted: the fraction of the bytes in the outbox that counts as traffic.

        Raises:
            GroupBroken: a member was lost.
            PeerOverdue: the deadline passed.
        """
        shared = {peer: pieces for peer, pieces in payloads.items() if peer in self.linked}
        self._posted = self._post(shared, part, counted) if shared else None
        self._postings = {}
        served = shared if self._posted is not None and self._posted.data is not None else {}
        if len(served) < len(payloads):
            self.tcp.send_pieces({peer: pieces for peer, pieces in payloads.items() if peer not in served}, part)
        received = {peer: payload for peer in shared if (payload := self._receive(peer, part)) is not None}
        if len(received) < len(payloads):
            senders = [peer for peer in payloads if peer not in received]
            received.update(zip(senders, self.tcp.collect_bytes(senders, part), strict=True))
        return received

    def confirm(self) -> None:
        """Check that what the latest swap returned has been valid until now, and let the peers overwrite it.

        Raises:
            GroupBroken: a peer has overwritten or withdrawn its payload, or has been declared lost.
        """
        if self._outbox is None or self._posted is None:
            return
        for peer in self._postings:
            self.check(peer)
        self._outbox.finish()
        for peer, posting in self._postings.items():
            if posting.state % PHASES == POSTED:
                self._readers[peer] = Reader(self.tcp.generations[peer], self.linked[peer], posting.state)
        self._posted = None

    def check(self, peer: int) -> None:
        """Raise `GroupBroken` unless what the latest swap returned from a linked peer has been valid until now."""
        stands = self.linked[peer].stands(self._postings[peer].state)
        if not stands or self._p2p.generation_of(peer) != self.tcp.generations[peer]:
            raise GroupBroken(peer)

    def withdraw(self) -> None:
        """Take back an unconfirmed payload, since the round is broken. Its peers need not finish reading it."""
        if self._outbox is not None and self._posted is not None:
            self._outbox.withdraw()

    def _label(self, writer: int, part: int) -> Label:
        return Label(self.tcp.stream, self.tcp.number, part, self.tcp.generations[writer])

    def _post(self, payloads: Mapping[int, Pieces], part: int, counted: float) -> Notice:
        assert self._outbox is not None, "a member without an outbox has no links"
        wait_for_readers(self._p2p, self._readers, self.tcp.deadline)
        notice = self._outbox.post(self._label(self._p2p.pipeline, part), payloads)
        if notice.data is not None:
            tensors = sum(map(tensor_bytes, payloads.values()))
            total = sum(n for _, n in notice.extents.values())
            self._p2p.count_sent(round(counted * tensors), metadata=total - tensors)
        return notice

    def _receive(self, peer: int, part: int) -> Tensor | None:
        """Wait for a linked peer's posting, and return its payload; None if that comes over TCP."""
        outbox = self.linked[peer]
        label = self._label(peer, part)
        problem = ""
        while True:
            state = outbox.state.load()
            if (posting := outbox.posting(state, label)) is not None:
                self._postings[peer] = posting
                try:
                    return None if posting.notice.data is None else outbox.payload(posting.notice, self._p2p.pipeline)
                except SharedMemoryUnavailable as error:  # the check below finds that the peer died or aborted
                    problem = f": {error}"
            self.tcp.check([peer])
            if self._p2p.now() >= self.tcp.renewed_deadline():
                raise PeerOverdue(
                    f"pipeline {self._p2p.pipeline} waited {self._p2p.timeout_s:g} s for the weights of "
                    f"pipeline {peer} in round {self.tcp.number}{problem}"
                )
            outbox.state.wait(state, CHECK_S)
