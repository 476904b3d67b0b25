"""The carrier between the elastic replicas of one host: shared memory where it can be used, and otherwise TCP.

    average     on one host, by two members      each posts its tensor, and sums all of them in member order
                or of a small tensor
                otherwise                        as over TCP (`p2p/allreduce.py`), with this host's swaps in memory
    exchange    payloads pass through the outbox a window at a time, so that it holds no further copy of the weights

A group may mix members of this host with others, which need not use this carrier. See `round.py` for the protocol.

Results equal TCP's bit for bit. The average at a sync point, the state for a joining replica and asynchronous AD-PSGD's
swaps always use TCP. A member that freezes while it reads delays its partners' next round until it is declared lost.
"""

import struct
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import count

from torch import Tensor

from pipeline.core.peers import Peer
from pipeline.replicas.p2p.allreduce import mean_of
from pipeline.replicas.p2p.communicator import Communicator
from pipeline.replicas.p2p.frames import LOOPBACK_BUFFER_BYTES, View, stream_id, view_of
from pipeline.replicas.p2p.packing import unpack
from pipeline.replicas.p2p.routes import SMALL_BYTES
from pipeline.replicas.p2p.slices import SlicedVector, part_of_slice
from pipeline.replicas.shm.outbox import Pieces, copy_pieces
from pipeline.replicas.shm.peers import LocalPeers
from pipeline.replicas.shm.round import Reader, SharedRound, wait_for_readers
from pipeline.sync.comm_ops import Payload

SMALL_ON_HOST_BYTES = 4 << 20  # up to this size, reading every member's whole tensor is faster than two phases
WINDOW_BYTES = LOOPBACK_BUFFER_BYTES  # same size as the socket buffer that a window replaces
_TOTAL = struct.Struct("=Q")  # length prefix of an exchanged payload


class SharedMemoryCarrier:
    """A `Carrier` for one thread at a time. It must exist before a peer's first round with this member.

    Args:
        p2p: carries the handshakes, and whatever cannot go through shared memory.
        name: pairs this carrier with its counterparts, if a replica has several.
        local: the other pipelines whose replica has this host's name.
        report: is called with the reason for the first fallback to TCP.
    """

    def __init__(
        self, p2p: Communicator, name: str, local: Collection[int], *, report: Callable[[str], object]
    ) -> None:
        self._p2p = p2p
        self._report = report
        self._reported = False
        self._peers = LocalPeers(p2p, f"outbox of {name}", local, self._note)
        self._readers: dict[int, Reader] = {}

    # --- averages

    def average(
        self,
        x: Tensor,
        members: Sequence[int],
        round: int,
        *,
        part: int = 0,
        generations: Mapping[int, int] | None = None,
    ) -> Tensor:
        """Return the mean of the members' x as a new tensor, with the same bits as over TCP."""
        if x.dim() != 1 or not x.numel() or self._peers.local.isdisjoint(members):
            return self._p2p.average(x, members, round, part=part, generations=generations)
        (host,) = self._p2p.copier.to_host([x.detach()])
        vector = SlicedVector(host, self._p2p.memory)
        self.average_slices(vector, members, round, part=part, generations=generations)
        return self._p2p.copier.to_device(vector.result, x.device)

    def average_slices(
        self,
        vector: SlicedVector,
        members: Sequence[int],
        round: int,
        *,
        part: int = 0,
        generations: Mapping[int, int] | None = None,
    ) -> None:
        """Write what `average` returns to the vector."""
        with self._round(round, members, generations) as active:
            if not self._in_one_phase(vector.inputs[0], members):
                hosts = (tuple(members),) if self._are_local(members) else self._p2p.hosts_of(members)
                self._p2p.run_average(vector, hosts, active.tcp, active, part)
                return
            for number in range(len(vector)):
                active.tcp.restart_clock()
                terms = self._swap_whole(active, vector.read(number), part_of_slice(part, number))
                mean = mean_of(terms, vector.buffer(number))
                active.confirm()
                vector.write(number, mean)

    def _are_local(self, members: Sequence[int]) -> bool:
        """Whether all members are on this host, and so use a carrier like this one."""
        return len(self._peers.local.intersection(members)) == len(members) - 1

    def _in_one_phase(self, x: Tensor, members: Sequence[int]) -> bool:
        """Whether every member reads all of x; all members reach the same answer."""
        return self._are_local(members) and (len(members) == 2 or x.nbytes <= SMALL_ON_HOST_BYTES)

    def _swap_whole(self, active: SharedRound, x: Tensor, part: int) -> list[Tensor]:
        """Give x to all members, and return all their tensors in member order."""
        members = list(active.tcp.generations)
        others = [member for member in members if member != self._p2p.pipeline]
        counted = 1.0 if x.nbytes <= SMALL_BYTES else 2 / len(members)  # count only what a network would carry
        received = active.swap(dict.fromkeys(others, (view_of(x),)), 2 * part, counted=counted)
        return [active.tcp.as_values(received[member], member, x) if member in received else x for member in members]

    # --- broadcasts and exchanges

    def broadcast_from(
        self,
        x: Tensor,
        members: Sequence[int],
        round: int,
        root: int,
        *,
        part: int = 0,
        generations: Mapping[int, int] | None = None,
    ) -> Tensor:
        """Broadcast over TCP: it happens once in a run, and the root must not wait for its receivers."""
        return self._p2p.broadcast_from(x, members, round, root, part=part, generations=generations)

    def exchange(
        self,
        payloads: Mapping[Peer, Payload],
        stream: str,
        number: int | None = None,
        *,
        generations: Mapping[int, int] | None = None,
    ) -> Mapping[Peer, Payload | None]:
        """Exchange payloads; each pair chooses shared memory or TCP. Requests, which have no `number`, go over TCP."""
        if number is None or self._peers.local.isdisjoint(payloads):
            return self._p2p.exchange(payloads, stream, number, generations=generations)
        packed = self._p2p.pack_all(payloads)
        with self._round(number, sorted((self._p2p.pipeline, *payloads)), generations, stream_id(stream)) as active:
            remote = [peer for peer in payloads if peer not in active.linked]
            active.tcp.send_pieces({peer: packed[peer] for peer in remote}, 0)
            received = self._swap_in_windows(active, {peer: packed[peer] for peer in active.linked})
            received.update(zip(remote, active.tcp.collect_bytes(remote, 0), strict=True))
        return {peer: unpack(received[peer]) for peer in payloads}

    def _swap_in_windows(self, active: SharedRound, payloads: Mapping[Peer, Pieces]) -> dict[Peer, Tensor]:
        """Swap payloads of any lengths with linked peers, and return theirs in new memory."""
        lengths = {peer: sum(map(len, pieces)) for peer, pieces in payloads.items()}
        received: dict[Peer, Tensor] = {}
        peers = list(payloads)
        for number in count():
            if not peers:
                break
            start = number * WINDOW_BYTES
            windows = {id(payloads[peer]): _window(payloads[peer], start, lengths[peer]) for peer in peers}
            theirs = active.swap({peer: windows[id(payloads[peer])] for peer in peers}, number)
            views = {peer: view_of(memory) for peer, memory in theirs.items()}
            for peer in views.keys() - received.keys():
                (total,) = _TOTAL.unpack_from(views[peer])
                active.check(peer)  # a torn length must not be allocated
                received[peer] = self._p2p.memory.take(total)
            for peer, view in views.items():
                copy_pieces([view[_TOTAL.size :]], view_of(received[peer])[start:])
            active.confirm()
            peers = [peer for peer in peers if max(lengths[peer], received[peer].nbytes) > start + WINDOW_BYTES]
        return received

    # --- memory

    def forget(self, peer: Peer) -> None:
        """Unmap the segments of a lost peer; any thread may call it."""
        self._peers.forget(peer)
        self._readers.pop(peer, None)

    def release(self) -> None:
        """Free the memory for payloads until the next round, once the peers have read the last payload."""
        wait_for_readers(self._p2p, self._readers, self._p2p.now() + self._p2p.timeout_s)
        self._peers.release()

    def close(self) -> None:
        """Release all segments."""
        self._peers.close()
        self._readers.clear()

    @contextmanager
    def _round(
        self, number: int, members: Sequence[int], generations: Mapping[int, int] | None, stream: int = 0
    ) -> Iterator[SharedRound]:
        """Open a round. If it breaks, what this member has posted for it is withdrawn."""
        with self._p2p.open_round(number, members, generations, stream) as tcp:
            own_generation = tcp.generations[self._p2p.pipeline]
            links = {peer: self._peers.link(peer, (theirs, own_generation)) for peer, theirs in tcp.generations.items()}
            linked = {peer: outbox for peer, outbox in links.items() if outbox is not None}
            active = SharedRound(self._p2p, tcp, self._peers.outbox, linked, self._readers)
            try:
                yield active
            except BaseException:
                active.withdraw()
                raise
            finally:
                for peer in filter(self._p2p.is_gone, linked):  # the round may have recorded a lost peer again
                    self.forget(peer)

    def _note(self, problem: str) -> None:
        if not self._reported:
            self._reported = True
            self._report(problem)


def _window(pieces: Pieces, start: int, total: int) -> Pieces:
    """Return the payload's `total` length, followed by at most `WINDOW_BYTES` of it from byte `start`."""
    window: list[View | bytes] = [_TOTAL.pack(total)]
    for piece in pieces:
        if -WINDOW_BYTES < start < len(piece):
            window.append(piece[max(0, start) : start + WINDOW_BYTES])
        start -= len(piece)
    return window
