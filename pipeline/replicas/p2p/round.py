"""The sends and receives of one member during one round."""

import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from typing import Protocol

from torch import Tensor

from pipeline.core.progress import ProgressDeadline
from pipeline.errors import PeerLost
from pipeline.replicas.p2p.frames import FrameKind, Header, View, view_of
from pipeline.replicas.p2p.mailbox import Mailbox, PartKey
from pipeline.transport.buffer_pool import BufferPool
from pipeline.transport.protocol import bytes_of

Payloads = Mapping[int, Sequence[View | bytes]]  # peer -> the pieces of its frame


class RoundSender(Protocol):
    """The part of a `Communicator` that a round uses."""

    pipeline: int
    memory: BufferPool
    timeout_s: float
    now: Callable[[], float]

    def send(self, peer: int, header: Header, *payload: View | bytes) -> None: ...
    def send_all(self, header: Header, payloads: Payloads) -> None: ...
    def start_sending(self, header: Header, payloads: Payloads) -> list[Future[None]]: ...
    def is_disconnected(self, peer: int) -> bool: ...


class Round:
    """One member's end of a round.

    Attributes:
        generations: the members, in order, with their generations when the group was formed.
        began: when the round was opened, or last made progress.
    """

    def __init__(
        self, p2p: RoundSender, mailbox: Mailbox, number: int, members: Mapping[int, int], *, stream: int = 0
    ) -> None:
        self._p2p = p2p
        self._mailbox = mailbox
        self.pipeline = p2p.pipeline
        self.memory = p2p.memory
        self.number = number
        self.stream = stream
        self.generations = members
        self._others = others_in_turn(tuple(members), p2p.pipeline)
        self._progress = ProgressDeadline(p2p.timeout_s)
        self.restart_clock()

    def restart_clock(self) -> None:
        """Renew the deadline: it bounds the wait for one slice, however long the whole vector takes."""
        self.began = self._p2p.now()
        self.deadline = self.began + self._p2p.timeout_s

    def renewed_deadline(self) -> float:
        """Return the deadline, which starts again if a rank has reported progress; a wait calls it regularly."""
        if self._progress.renew():
            self.restart_clock()
        return self.deadline

    def post(self, sender: int, part: int, target: Tensor) -> None:
        """Have a sender's part received straight into `target`, unless it has arrived already."""
        self._mailbox.post(PartKey(sender, self.number, part, self.stream), bytes_of(target))

    def send_to_others(self, x: Tensor, part: int) -> None:
        self.send_pieces(dict.fromkeys(self._others, (view_of(x),)), part)

    def send_pieces(self, payloads: Payloads, part: int) -> None:
        """Send each of these members its payload as part `part` of the round."""
        self._p2p.send_all(self._header(FrameKind.PART, part), payloads)

    def start_sending(self, payloads: Payloads, part: int) -> list[Future[None]]:
        """Like `send_pieces`, in the background. The payloads must not change until the futures are done."""
        return self._p2p.start_sending(self._header(FrameKind.PART, part), payloads)

    def swap(self, payloads: Payloads, part: int) -> dict[int, Tensor]:
        """Give each of these members its payload, and return theirs as (bytes,) uint8."""
        self.send_pieces(payloads, part)
        peers = list(payloads)
        return dict(zip(peers, self.collect_bytes(peers, part), strict=True))

    def confirm(self) -> None:
        """Do nothing: unlike shared memory, what `swap` has received cannot change."""

    def _header(self, kind: FrameKind, part: int) -> Header:
        generation = self._mailbox.generation
        return Header(kind, self.pipeline, generation, self.number, part, stream=self.stream)

    def collect_bytes(self, senders: Sequence[int], part: int) -> list[Tensor]:
        """Wait for a part from each sender, as (bytes,) uint8."""
        keys = [PartKey(sender, self.number, part, self.stream) for sender in senders]
        return self._mailbox.collect(
            keys, self.generations, deadline=self.deadline, probe=self._p2p.is_disconnected, renew=self.renewed_deadline
        )

    def as_values(self, memory: Tensor, sender: int, like: Tensor, numel: int | None = None) -> Tensor:
        """View the bytes from a sender with the dtype of `like`.

        Raises:
            ValueError: the bytes are not `numel` elements, by default as many as `like` has.
        """
        nbytes = like.nbytes if numel is None else numel * like.itemsize
        if memory.nbytes != nbytes:
            raise ValueError(
                f"pipeline {sender} sent {memory.nbytes} bytes in round {self.number}, expected {nbytes}: "
                "the replicas' models differ"
            )
        return memory.view(like.dtype)

    def peek(self, sender: int, part: int) -> Tensor | None:
        """Return a sender's part if it has arrived, leaving it for `collect_bytes`."""
        return self._mailbox.peek(PartKey(sender, self.number, part, self.stream))

    def check(self, senders: Iterable[int]) -> None:
        """Raise `GroupBroken` if one of these members is lost, or if a member has aborted the round."""
        self._mailbox.check([PartKey(sender, self.number, 0, self.stream) for sender in senders], self.generations)

    def abort_round(self, lost: int) -> None:
        """Tell the other members that pipeline `lost` broke the round, so that they stop waiting."""
        header = self._header(FrameKind.ABORT, lost)
        for member in self._others:
            if member != lost:
                with contextlib.suppress(PeerLost):
                    self._p2p.send(member, header)


def others_in_turn(members: Sequence[int], pipeline: int) -> tuple[int, ...]:
    """Return the other members, starting after `pipeline`, so that not all send to the same member first.

    >>> others_in_turn((0, 2, 5, 7), 5)
    (7, 0, 2)
    """
    place = members.index(pipeline)
    return (*members[place + 1 :], *members[:place])
