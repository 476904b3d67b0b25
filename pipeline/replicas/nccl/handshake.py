"""The protocol by which the members of a round use NCCL together, or fall back together.

    hello      to every peer: can I use NCCL with you, on whose GPU, do I still hold our communicator, what will I send?
    connect    pairs that lack a communicator build one
    transfer   launched pair by pair in ascending order, which is one order for all; the host polls
    verdict    to every peer: were all my transfers completed, and was I stalled?

Hello, connect and verdict are small messages over TCP. An aborted transfer leaves partial data and raises nothing,
so data counts, and a communicator is kept, only if both ends report success.

A pair that fails stays on TCP. But a frozen process makes healthy communicators time out too, so a failure in a round
with a stalled member costs only that round, unless the pair's previous attempt has failed as well.
"""

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import count
from typing import Any, NamedTuple

from torch import Tensor

from pipeline.cluster.hardware.devices import gpu_vendor
from pipeline.core.log import get_logger
from pipeline.errors import first_line
from pipeline.replicas.nccl.pair import PairCommunicator, PairTransfer
from pipeline.replicas.p2p.communicator import Communicator
from pipeline.replicas.p2p.frames import view_of
from pipeline.replicas.p2p.round import Round

logger = get_logger(__name__)

# Control messages share the stream of the TCP round that they replace, so that an abort ends both.
FIRST_PART = 1 << 20
PARTS = 4
HELLO = 0
CONNECT = 1  # alternates with the next part
VERDICT = 3
# Shares of the timeout: peers must still be waiting when this replica falls back.
CONNECT_SHARE = 1 / 4
TRANSFER_SHARE = 1 / 2
STALL_SHARE = 1 / 8  # a member that has not polled for this long was frozen, or kept waiting by another
MIN_POLL_S = 5e-5
MAX_POLL_S = 5e-3

MakePair = Callable[[int], PairCommunicator]  # takes this replica's rank in the pair


class PairKey(NamedTuple):
    """A peer, with its generation and this replica's generation."""

    peer: int
    generation: int
    own_generation: int


class PairTable:
    """The communicators of one replica, and the pairs that cannot use NCCL.

    Args:
        unusable: why this replica cannot use NCCL at all; "" if it can.
    """

    def __init__(self, make_pair: MakePair, unusable: str = "") -> None:
        self.make_pair = make_pair
        self._unusable = unusable
        self.held: dict[PairKey, PairCommunicator] = {}
        self._failed: dict[PairKey, str] = {}
        self._retried: set[PairKey] = set()  # the pairs that have failed once since their last success

    def problem(self, keys: Iterable[PairKey]) -> str:
        """Return why NCCL cannot serve all of these pairs; "" if there is no known problem."""
        return self._unusable or next((self._failed[key] for key in keys if key in self._failed), "")

    def record_success(self, key: PairKey) -> None:
        self._retried.discard(key)

    def record_failure(self, key: PairKey, error: str, *, stalled: bool) -> None:
        """Disable NCCL for a pair, or give the pair one more attempt if a member of the round was `stalled`."""
        if stalled and key not in self._retried:
            self._retried.add(key)
            logger.warning("warning: %s while a replica was stalled; falling back to TCP for one round", error)
        else:
            self._failed[key] = error

    def abort(self, peers: Iterable[int]) -> None:
        """Abort the communicators with these peers together, and forget them."""
        gone = set(peers)
        pairs = [self.held.pop(key) for key in list(self.held) if key.peer in gone]
        for pair in pairs:
            pair.begin_abort()
        for pair in pairs:
            pair.finish_abort()


class NcclRound:
    """One member's side of the protocol; every method may raise `GroupBroken` or `PeerLost`, as a TCP round does.

    Attributes:
        completed: whether everything has succeeded here so far.
        launched: whether a communicator has been used, so that a broken round must abort the communicators.
    """

    def __init__(
        self, p2p: Communicator, tcp_round: Round, table: PairTable, keys: Mapping[int, PairKey], part: int
    ) -> None:
        self._p2p = p2p
        self._tcp_round = tcp_round
        self._table = table
        self._keys = keys
        self._first_part = FIRST_PART + PARTS * part
        self._hellos: Mapping[int, Any] = {}
        self._errors: dict[int, str] = {}
        self._polled_at = p2p.now()
        self._stalled = False
        self.completed = True
        self.launched = False

    def hello(self, contents: Mapping[int, Any], *, all_or_none: bool) -> tuple[dict[int, Any], dict[int, str]]:
        """Tell each peer what it will be sent. Returns what the peers will send, and the problem of each pair.

        With `all_or_none`, a problem of any pair is told to all peers.
        """
        table = self._table
        keys = self._keys
        own_problems = {peer: table.problem(keys.values() if all_or_none else [key]) for peer, key in keys.items()}
        vendor = gpu_vendor()
        messages = {
            peer: {
                "problem": own_problems[peer],
                "vendor": vendor,
                "held": key in table.held,
                "content": contents[peer],
            }
            for peer, key in keys.items()
        }
        self._hellos = self._swap_messages(messages, HELLO)
        problems = {peer: own_problems[peer] or hello["problem"] for peer, hello in self._hellos.items()}
        # In a group with two GPU vendors, every member has a peer of the other vendor, so all find this problem.
        for peer, hello in self._hellos.items():
            if not problems[peer] and hello["vendor"] != vendor:
                problems[peer] = (
                    f"NCCL cannot connect the NVIDIA and AMD GPUs of pipelines {self._p2p.pipeline} and {peer}"
                )
        return {peer: hello["content"] for peer, hello in self._hellos.items()}, problems

    def connect(self, peers: Sequence[int]) -> None:
        """Build the communicators that either end lacks, one at a time."""
        self.launched = True
        missing = [peer for peer in peers if self._keys[peer] not in self._table.held or not self._hellos[peer]["held"]]
        self._table.abort(missing)
        deadline = self._p2p.now() + CONNECT_SHARE * self._p2p.timeout_s
        for peer in sorted(missing):
            if error := self._connect(peer, deadline):
                self._fail(peer, error)
                self._table.abort([peer])  # the communicator's first transfer may occupy the device

    def _connect(self, peer: int, deadline: float) -> str:
        """Copy rendezvous entries in lockstep, so that both ends stop at the same step. Returns the error, if any."""
        key = self._keys[peer]
        pairs = self._table.held
        for step in count():
            self._check_for_stall()
            mine: dict[str, Any] = {"connected": False, "entries": {}, "error": ""}
            try:
                if key not in pairs:
                    pairs[key] = self._table.make_pair(int(self._p2p.pipeline > peer))
                mine.update(connected=pairs[key].is_connected(), entries=pairs[key].new_entries())
            except RuntimeError as error:
                mine["error"] = self._describe(peer, first_line(error))
            if not mine["error"] and not mine["connected"] and self._p2p.now() > deadline:
                mine["error"] = self._describe(peer, f"no connection after {CONNECT_SHARE * self._p2p.timeout_s:g} s")
            theirs = self._swap_messages({peer: mine}, CONNECT + step % 2)[peer]
            if mine["error"] or theirs["error"] or (mine["connected"] and theirs["connected"]):
                return str(mine["error"] or theirs["error"])
            pairs[key].add_entries(theirs["entries"])
            self._p2p.pause(MAX_POLL_S)
        raise AssertionError("unreachable: the loop over count() never ends")

    def transfer(self, buffers: Mapping[int, tuple[Tensor, Tensor]]) -> bool:
        """Swap (outgoing, incoming) bytes with each peer, unless something has failed before. Returns `completed`.

        The host waits here, so that no kernel, which might wait for the whole device, is launched during a transfer.
        """
        pending: dict[int, PairTransfer] = {}
        for peer, (outgoing, incoming) in sorted(buffers.items()):
            if self.completed and (outgoing.numel() or incoming.numel()):
                try:
                    pending[peer] = self._table.held[self._keys[peer]].swap(outgoing, incoming)
                    self._p2p.count_sent(outgoing.numel(), to=peer)
                except RuntimeError as error:
                    self._fail(peer, self._describe(peer, first_line(error)))
        began = self._p2p.now()
        limit_s = TRANSFER_SHARE * self._p2p.timeout_s
        while self.completed:
            self._check_for_stall()
            pending = {peer: work for peer, work in pending.items() if not self._has_ended(peer, work)}
            if not pending:
                break
            self._tcp_round.check(pending)
            waited_s = self._p2p.now() - began
            if any(self._has_stopped(peer) for peer in pending):
                self.completed = False
            elif waited_s > limit_s:
                self._fail(min(pending), self._describe(min(pending), f"a transfer took over {limit_s:g} s"))
            else:
                self._p2p.pause(min(MAX_POLL_S, max(MIN_POLL_S, waited_s / 16)))
        return self.completed

    def _has_ended(self, peer: int, work: PairTransfer) -> bool:
        try:
            if not work.is_completed():
                return False
            work.wait()  # raises its error, or orders the current stream behind it
        except RuntimeError as error:
            self._fail(peer, self._describe(peer, first_line(error)))
        return True

    def _has_stopped(self, peer: int) -> bool:
        verdict = self._tcp_round.peek(peer, self._first_part + VERDICT)
        return verdict is not None and not _decode(verdict)["completed"]

    def verdict(self, peers: Sequence[int]) -> tuple[set[int], str]:
        """Return the peers whose data counts, and any error that has disabled NCCL between this replica and a peer."""
        self._check_for_stall()
        if not self.completed:
            self._table.abort(peers)
        outcome = {"completed": self.completed, "stalled": self._stalled}
        messages = {peer: {**outcome, "error": self._errors.get(peer, "")} for peer in peers}
        verdicts = self._swap_messages(messages, VERDICT)
        good = {peer for peer in peers if self.completed and verdicts[peer]["completed"]}
        self._table.abort(set(peers) - good)
        stalled = self._stalled or any(verdict["stalled"] for verdict in verdicts.values())
        for peer in peers:  # all peers are alive, so these errors were not caused by a loss
            if error := self._errors.get(peer) or verdicts[peer]["error"]:
                self._table.record_failure(self._keys[peer], error, stalled=stalled)
            elif peer in good:
                self._table.record_success(self._keys[peer])
        return good, self._table.problem(self._keys[peer] for peer in peers)

    def _check_for_stall(self) -> None:
        now = self._p2p.now()
        if now - self._polled_at > STALL_SHARE * self._p2p.timeout_s:
            self._stalled = True
        self._polled_at = now

    def _fail(self, peer: int, error: str) -> None:
        self.completed = False
        self._errors[peer] = error

    def _describe(self, peer: int, error: str) -> str:
        return f"NCCL failed between pipelines {self._p2p.pipeline} and {peer} ({error})"

    def _swap_messages(self, messages: Mapping[int, Any], kind: int) -> dict[int, Any]:
        peers = list(messages)
        part = self._first_part + kind
        self._tcp_round.send_pieces({peer: [json.dumps(message).encode()] for peer, message in messages.items()}, part)
        return dict(zip(peers, map(_decode, self._tcp_round.collect_bytes(peers, part)), strict=True))


def _decode(memory: Tensor) -> Any:
    return json.loads(bytes(view_of(memory)))
