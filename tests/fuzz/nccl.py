"""Two-rank communicators on the virtual clock, for the real `NcclCarrier`.

As with NCCL, a transfer hangs while its peer is absent, dead or has aborted, and an aborted transfer leaves garbage.
"""

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from torch import Tensor

from pipeline.simulation.events.engine import Engine, Machine

GARBAGE = 0x7F


@dataclass
class VirtualNccl:
    """State shared by a job's communicators: the clock, the transfer time, and the rank-0 ends by id."""

    engine: Engine
    delay_s: Callable[[], float]
    roots: list[VirtualPair]
    transfers: int = 0  # transfers completed so far


@dataclass
class VirtualTransfer:
    outgoing: Tensor
    incoming: Tensor
    done: bool = False

    def is_completed(self) -> bool:
        return self.done

    def wait(self) -> None:
        return None


class VirtualPair:
    """Stands in for `replicas.nccl.pair.PairCommunicator`."""

    def __init__(self, nccl: VirtualNccl, machine: Machine, rank: int) -> None:
        self._nccl = nccl
        self._machine = machine
        self._aborted = False
        self._other: VirtualPair | None = None
        self._unmatched: deque[VirtualTransfer] = deque()
        self._entries = {"id": str(len(nccl.roots))} if rank == 0 else {}
        if rank == 0:
            nccl.roots.append(self)

    def is_connected(self) -> bool:
        return self._other is not None

    def new_entries(self) -> Mapping[str, str]:
        entries = self._entries
        self._entries = {}
        return entries

    def add_entries(self, entries: Mapping[str, str]) -> None:
        if entries:
            self._other = self._nccl.roots[int(entries["id"])]
            self._other._other = self

    def swap(self, outgoing: Tensor, incoming: Tensor) -> VirtualTransfer:
        other = self._other
        mine = VirtualTransfer(outgoing, incoming.fill_(GARBAGE))
        assert other is not None and not self._aborted, "a communicator that is not connected, or aborted, was used"
        if not other._unmatched:
            self._unmatched.append(mine)
            return mine
        theirs = other._unmatched.popleft()

        def arrive(into: VirtualTransfer, sent: VirtualTransfer) -> None:
            if all(end._machine.alive and not end._aborted for end in (self, other)):
                into.incoming.copy_(sent.outgoing)
                into.done = True
                self._nccl.transfers += 1

        engine = self._nccl.engine
        engine.at(engine.now + self._nccl.delay_s(), lambda: arrive(mine, theirs))
        engine.at(engine.now + self._nccl.delay_s(), lambda: arrive(theirs, mine))
        return mine

    def begin_abort(self) -> None:
        self._aborted = True

    def finish_abort(self) -> None:
        return None
